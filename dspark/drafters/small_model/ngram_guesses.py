"""An n-gram model that guesses a draft model's next tokens, so that one of its passes can give several drafts.

The draft model's pass also scores the guessed tokens, and each right guess saves a pass. Prompt lookup (`lookup.py`)
guesses little in a chat. But a draft model continues drafting only while it is confident, which is mostly within common
phrases. So this model counts what followed the last tokens in a corpus of answers, and mixes those counts with prompt
lookup. Its probabilities also tell how many guesses are worth a further token in the pass.

The corpus is the 2 million tokens of answers that ship with the DSpark drafter of SmolLM2-360M, so it serves only draft
models with SmolLM2's tokenizer. It is read-only, and holds nothing of any request. Its index takes 16 MB, and about 0.1
s to build. In English chats, the guesses save the 135M about a quarter of its passes.

A request that uses rejection sampling and needs no translation gets only prompt lookup, since its guessing must end at
the first sampled token. For other requests, these guesses make drafts cheaper, so `--stop-below` has a lower default in
their rounds, unless the worker also drafts for them between rounds.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property
from math import ceil
from operator import itemgetter

import numpy as np
from numpy.typing import NDArray

from dspark.drafters.small_model.lookup import guess_continuation

TOKEN_BITS = 16
CONTEXT_BITS = (16, 14, 10, 8)
"""The low bits that a key keeps of each context token, latest first. A false match only makes a guess worse."""
MAX_COUNTED_MATCHES = 32
"""The most matches of one context that are counted. They are evenly spaced among all its matches."""
BACKOFF_COUNT = 2
"""The pseudo-count, per distinct next token, that is reserved for the shorter context, as in Witten-Bell smoothing."""
LOOKUP_WEIGHTS = (0.15, 0.45, 0.7)
"""The share of the probability that prompt lookup's token gets after a match of one, two or three tokens."""
MIN_PROBABILITIES = (0.05, 0.2, 0.3)
"""The minimum joint probability of a guess of one, two and three tokens. Each further token costs the pass more."""
_TOKEN_MASK = (1 << TOKEN_BITS) - 1


class NgramGuesser:
    """Guesses from the corpus that `read_corpus` returns: token ids below 65,535, with a negative id between texts.

    The corpus is read and indexed for the first guess, so that neither a start nor a first token waits for it.
    """

    def __init__(self, read_corpus: Callable[[], NDArray[np.int32]]) -> None:
        self._read_corpus = read_corpus

    def guess_continuation(self, text: list[int]) -> list[int]:
        """Return the likeliest tokens after `text`, as far as they are likely enough."""
        guess: list[int] = []
        probability = 1.0
        for min_probability in MIN_PROBABILITIES:
            if probability < min_probability:  # no token could raise it, so save the search
                break
            token, token_probability = self._predict(text + guess)
            probability *= token_probability
            if probability < min_probability:
                break
            guess.append(token)
        return guess

    def _predict(self, text: list[int]) -> tuple[int, float]:
        """Return the likeliest next token and its probability, which is 0 if nothing matches.

        Prompt lookup takes its share of the probability first, and then each context from the longest down.
        """
        probabilities: dict[int, float] = {}
        remaining_probability = 1.0
        if lookup_guess := guess_continuation(text):  # its length is the length of the match
            probabilities[lookup_guess[0]] = LOOKUP_WEIGHTS[len(lookup_guess) - 1]
            remaining_probability -= probabilities[lookup_guess[0]]
        for matches in self._find_matches(text):
            next_tokens = (matches & _TOKEN_MASK).tolist()
            counts = Counter(next_tokens)
            backoff = BACKOFF_COUNT * len(counts)
            probability_per_count = remaining_probability / (len(next_tokens) + backoff)
            for token, count in counts.items():
                probabilities[token] = probabilities.get(token, 0.0) + probability_per_count * count
            remaining_probability = probability_per_count * backoff
            if remaining_probability < max(probabilities.values()):  # shorter contexts would seldom change the choice
                break
        return max(probabilities.items(), key=itemgetter(1), default=(0, 0.0))

    def _find_matches(self, text: list[int]) -> Iterator[NDArray[np.uint64]]:
        """Yield a sample of the keys that match each suffix of `text`, from the longest suffix that has any."""
        bounds = []
        prefix = 0
        free_bits = 64
        for token, bits in zip(reversed(text), CONTEXT_BITS, strict=False):
            free_bits -= bits
            prefix |= (token % (1 << bits)) << free_bits
            # No key equals the upper bound, since no token has all bits set.
            bounds.append((prefix, prefix + (1 << free_bits) - 1))
        for start, end in reversed(self._keys.searchsorted(np.array(bounds, np.uint64)).tolist()):
            if start < end:
                yield self._keys[start : end : ceil((end - start) / MAX_COUNTED_MATCHES)]

    @cached_property
    def _keys(self) -> NDArray[np.uint64]:
        """One key for each token of the corpus, which packs its context and then the token itself.

        The keys are sorted, so the matches of a context of any length are a contiguous range.
        """
        corpus = self._read_corpus()
        tokens = corpus.astype(np.uint16)
        keys = np.zeros(len(corpus), np.uint64)
        for lag, bits in enumerate(CONTEXT_BITS, start=1):
            keys <<= bits
            keys[lag:] |= tokens[:-lag] & ((1 << bits) - 1)
        keys <<= TOKEN_BITS
        keys |= tokens
        keys = keys[corpus >= 0]
        keys.sort()
        return keys
