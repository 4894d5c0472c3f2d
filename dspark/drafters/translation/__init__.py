"""Drafting with a model whose tokenizer differs from the target's, by translating tokens through their bytes."""
