"""Builds a tiny byte-level BPE tokenizer for random models, with a given order of bytes and given merges."""

from collections.abc import Sequence

from tokenizers import Tokenizer, decoders, models, pre_tokenizers


def pair_tokenizer(letters: Sequence[str], pairs: Sequence[tuple[str, str]]) -> Tokenizer:
    """Return a tokenizer whose first ids are `letters` (bytes in BPE's alphabet), followed by the merged `pairs`."""
    vocabulary = {text: token for token, text in enumerate([*letters, *map("".join, pairs)])}
    tokenizer = Tokenizer(models.BPE(vocabulary, list(pairs)))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer
