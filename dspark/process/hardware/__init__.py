"""This host's cores and GPUs, and whether a GPU has failed."""
