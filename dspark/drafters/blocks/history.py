"""A request's tokens with an n-gram index, for prompt lookup inside a DSpark or DFlash drafter.

Texts repeat names, list items and phrases of the question, and small models loop at temperature 0. A drafter of two
layers learns to copy badly, while a hash table does it almost for free. `drafter.py` raises the logit of the token that
followed the last n-gram earlier in the text. The draft distribution is formed after that, so the output stays exact.

The index depends only on committed tokens, and its memory is bounded by the text's length. Positions that the worker
never received, because rounds ran without it, hold `UNKNOWN`, and no match crosses them.
"""

from array import array
from collections.abc import Sequence

UNKNOWN = -1
MAX_NGRAM = 3
"""The longest n-gram that is matched. The shortest has two tokens, since almost anything may follow one token."""
MAX_INDEXED_TOKENS = 32768
"""The number of last tokens whose n-grams are indexed. It bounds the time that indexing a long prompt takes."""


class TokenHistory:
    """The committed tokens, and the latest continuation of every 2-gram and 3-gram.

    N-grams are indexed on demand, because a drafter that searches `tokens` itself needs no index.
    """

    def __init__(self) -> None:
        self.tokens = array("q")
        self._continuation_positions: dict[tuple[int, ...], int] = {}
        self._indexed_length = 0

    def record(self, position: int, tokens: Sequence[int]) -> None:
        """Append tokens that start at `position`. Known positions are kept, and skipped ones become `UNKNOWN`."""
        if len(tokens):
            self.tokens.extend([UNKNOWN] * (position - len(self.tokens)))
            self.tokens.extend(tokens[len(self.tokens) - position :])

    def index(self) -> None:
        """Index the n-grams that have been recorded since the last call."""
        tokens = self.tokens
        for position in range(max(self._indexed_length, len(tokens) - MAX_INDEXED_TOKENS), len(tokens)):
            for length in range(2, min(MAX_NGRAM, position) + 1):
                ngram = tuple(tokens[position - length : position])
                if UNKNOWN not in (*ngram, tokens[position]):
                    self._continuation_positions[ngram] = position
        self._indexed_length = len(tokens)

    def tail(self, position: int) -> list[int]:
        """Return the up to `MAX_NGRAM - 1` tokens before `position`."""
        return self.tokens[max(0, position - MAX_NGRAM + 1) : position].tolist()

    def last(self, count: int) -> array[int]:
        """Return the last `count` tokens, as an array that numpy can copy without a loop."""
        return self.tokens[-count:]

    def continuation(self, text: Sequence[int]) -> tuple[int, int] | None:
        """Return the token that followed the most recent longest match of the end of `text`, and the match's length."""
        self.index()
        for length in range(MAX_NGRAM, 1, -1):
            if len(text) >= length:
                position = self._continuation_positions.get(tuple(text[-length:]))
                if position is not None and position >= len(self.tokens) - MAX_INDEXED_TOKENS:
                    return self.tokens[position], length
        return None
