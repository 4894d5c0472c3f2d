"""Drafting with a separate, small language model, which reads tokens and takes one pass for each draft."""
