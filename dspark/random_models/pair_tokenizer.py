"""A tiny tokenizer of bytes and some pairs of them, for a drafter that has other tokens than its target."""

from collections.abc import Sequence

from tokenizers import Tokenizer, decoders, models, pre_tokenizers


def pair_tokenizer(letters: Sequence[str], pairs: Sequence[tuple[str, str]]) -> Tokenizer:
    """The letters, in the alphabet of byte-level BPE, have the first ids, and the pairs the next."""
    vocabulary = {text: token for token, text in enumerate([*letters, *map("".join, pairs)])}
    tokenizer = Tokenizer(models.BPE(vocabulary, list(pairs)))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer
