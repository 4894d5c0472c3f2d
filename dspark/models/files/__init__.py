"""Reads model files, from Hugging Face directories and GGUFs. Engines see them through `target_source.py`."""
