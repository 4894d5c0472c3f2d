"""A conversation in a model's own format: its turns, thoughts and calls, on the way in and out."""
