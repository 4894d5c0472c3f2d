"""Reads the bytes of model files: directories and GGUFs."""
