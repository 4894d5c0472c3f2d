"""How `dspark serve` chooses between its own drafter and those of other machines."""
