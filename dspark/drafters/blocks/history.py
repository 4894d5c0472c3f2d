"""The tokens of one request as the worker knows them, indexed so that a repetition can be continued.

Texts repeat themselves: names, list items, phrases of the question, loops of a small model at temperature 0. A
drafter of two layers learns that badly, a table does it for nothing: where the last tokens stood before, what followed
them is a likely next token. `drafter` adds it to the draft logits, as the Markov head adds its bigram bias; the row
that is drawn from and sent is formed after that, so exactness is not touched.

Invariants: the index is a function of the committed text alone (what later decisions may see); positions that the
worker was never told (rounds without it) are gaps, and no match crosses one; memory is bounded by the text's length.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

UNKNOWN = -1
LONGEST = 3
"""Tokens of the longest match; the shortest has two: after a single token almost anything may follow."""
INDEXED = 32768
"""The number of last tokens whose n-grams are indexed. A whole text may come at once, and must not delay a round."""


class TokenHistory:
    """The committed tokens, and the latest continuation of every 2-gram and 3-gram.

    N-grams are indexed on demand: a drafter that searches `tokens` itself never pays for it.
    """

    def __init__(self) -> None:
        self.tokens = array("q")
        self._following: dict[tuple[int, ...], int] = {}
        self._indexed = 0

    def record(self, position: int, tokens: Sequence[int]) -> None:
        """Tokens at `position`, `position` + 1, ...; what is known already stays, what lies between is a gap."""
        if len(tokens):
            self.tokens.extend([UNKNOWN] * (position - len(self.tokens)))
            self.tokens.extend(tokens[len(self.tokens) - position :])

    def index(self) -> None:
        """Index the n-grams that have been recorded since the last call."""
        tokens = self.tokens
        for position in range(max(self._indexed, len(tokens) - INDEXED), len(tokens)):
            for length in range(2, min(LONGEST, position) + 1):
                run = tuple(tokens[position - length : position])
                if UNKNOWN not in (*run, tokens[position]):
                    self._following[run] = position
        self._indexed = len(tokens)

    def tail(self, position: int) -> list[int]:
        """The tokens just before `position`, at most as many as a match needs."""
        return self.tokens[max(0, position - LONGEST + 1) : position].tolist()

    def last(self, count: int) -> array[int]:
        """The end of the text, in a form that numpy copies at once."""
        return self.tokens[-count:]

    def continuation(self, text: Sequence[int]) -> tuple[int, int] | None:
        """What followed the last tokens of `text` where they stood before, and how many of them matched.

        The longest match, its latest place.
        """
        self.index()
        for length in range(LONGEST, 1, -1):
            if len(text) >= length:
                position = self._following.get(tuple(text[-length:]))
                if position is not None and position >= len(self.tokens) - INDEXED:
                    return self.tokens[position], length
        return None
