"""A draft model with another tokenizer than its target: it reads and writes bytes, and sends the target's tokens."""
