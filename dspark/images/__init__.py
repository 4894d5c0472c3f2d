"""Turns the image files of a request into embeddings that a target takes in place of tokens."""
