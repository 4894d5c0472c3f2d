"""Opens a target model by its name, on disk or on the hub: whole, or only the parts that a drafter needs."""
