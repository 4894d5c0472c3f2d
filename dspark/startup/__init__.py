"""Turns the name of a model into a target and a drafter that are ready to load."""
