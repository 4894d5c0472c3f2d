"""Converts `logit_bias`, whose keys are ids as strings, and `bad_words`, which are texts, to token ids."""

from collections.abc import Mapping, Sequence

from dspark_spark.requests.errors import bad_request, clip
from dspark_spark.requests.prompts import Ids
from dspark_spark.requests.tokenizer import ServingTokenizer


def bias_by_id(tokenizer: ServingTokenizer, bias: Mapping[str, float]) -> dict[int, float]:
    """Return `logit_bias` with integer keys. Raises ApiError 400 for a key that is not a token id."""
    max_id = tokenizer.vocab_size - 1
    by_id: dict[int, float] = {}
    for key, value in bias.items():
        token = int(key) if key.isascii() and key.isdecimal() and len(key) <= len(str(max_id)) else -1
        # Leading zeros are refused, since "07" and "7" would give one id two values.
        if not 0 <= token <= max_id or str(token) != key:
            clipped_key = clip(key)
            message = f'logit_bias: {clipped_key!r} is no token id; they go from "0" to "{max_id}"'
            raise bad_request(message, f"logit_bias.{clipped_key}")
        by_id[token] = value
    return by_id


def word_sequences(tokenizer: ServingTokenizer, words: Sequence[str]) -> tuple[Ids, ...]:
    """Return the distinct token sequences to ban: each word without and with a leading space. Raises ApiError 400."""
    sequences: dict[Ids, None] = {}
    for index, word in enumerate(words):
        stripped_word = word.lstrip(" ") or word
        for text in (stripped_word, f" {stripped_word}"):
            ids = tuple(tokenizer.encode(text, False))
            if not ids:
                path = f"bad_words[{index}]"
                raise bad_request(f"{path}: the word has no tokens; remove it", path)
            sequences[ids] = None
    return tuple(sequences)
