"""Chooses between the local drafter of `dspark serve` and drafters on other machines."""
