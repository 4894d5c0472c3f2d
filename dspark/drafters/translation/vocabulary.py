"""A tokenizer seen as bytes: the tokens that spell any bytes in the middle of a text, and those that begin alike."""

from __future__ import annotations

import re
from bisect import bisect_left
from functools import cached_property, lru_cache
from itertools import accumulate

from dspark.models.text.tokenizer import ChatTokenizer

REMEMBERED_WORDS = 1 << 15
_BROKEN = re.compile("([\udc80-\udcff]+)")
"""Bytes that are no whole character, as `surrogateescape` gives them."""
_COMMONEST = 1000
"""BPE numbers its tokens by how common they are, so by Zipf's law a token has a share of 1 / (id + this)."""


class Vocabulary:
    """size: the ids that the model has, which may be more or fewer than the tokenizer's.

    pieces: the bytes of each id; none for control tokens and padding. controls: the text of each control token.
    """

    def __init__(self, tokenizer: ChatTokenizer, size: int) -> None:
        self.tokenizer = tokenizer
        self.pieces = tokenizer.pieces[:size] + [b""] * (size - tokenizer.vocab_size)
        self.controls = {token: text for token, text in tokenizer.special_texts.items() if token < size}
        # Of two tokens with the same bytes the later is the usual one: SentencePiece's single bytes come first.
        self.ids = {piece: token for token, piece in enumerate(self.pieces) if piece}
        self._longest = max(map(len, self.ids))
        self.spell = lru_cache(REMEMBERED_WORDS)(self._spell)
        self.first = lru_cache(REMEMBERED_WORDS)(self._first)

    def _spell(self, data: bytes) -> tuple[int, ...]:
        """Tokens of exactly these bytes, and no control token. A byte that no token has is left out."""
        tokens: list[int] = []
        for stretch in _BROKEN.split(data.decode(errors="surrogateescape")):
            part = stretch.encode(errors="surrogateescape")
            if part:
                tokens += (not _BROKEN.match(stretch) and self._encoded(stretch, part)) or self._longest_matches(part)
        return tuple(tokens)

    def spell_unfinished(self, data: bytes) -> tuple[int, ...]:
        """Some tokenizers spell line breaks and tabs apart before a word, and as one token where the text ends."""
        if data.endswith((b"\n", b"\t")) and self.pieces[(tokens := self.spell(data + b"a"))[-1]] == b"a":
            return tokens[:-1]
        return self.spell(data)

    def _encoded(self, text: str, data: bytes) -> list[int]:
        """As the model saw such text in training; empty where the tokenizer changes it, or finds a control token.

        SentencePiece puts a space before a text, which a line break in front keeps away from it.
        """
        for lead in ("", "\n"):
            tokens = self.tokenizer.encode(lead + text)
            left = data
            for at in reversed(range(len(tokens))):
                piece = self.pieces[tokens[at]] if tokens[at] < len(self.pieces) else b""
                if not (piece and left.endswith(piece)):
                    break
                if not (left := left.removesuffix(piece)):
                    return tokens[at:]
        return []

    def _longest_matches(self, data: bytes) -> list[int]:
        tokens = []
        at = 0
        while at < len(data):
            token = self._first(data[at : at + self._longest])
            tokens += [] if token is None else [token]
            at += 1 if token is None else len(self.pieces[token])
        return tokens

    def _first(self, data: bytes) -> int | None:
        """The longest token that these bytes begin with."""
        return next((self.ids[data[:end]] for end in range(len(data), 0, -1) if data[:end] in self.ids), None)

    def longer_share(self, data: bytes) -> float:
        """A rough chance that a token which begins with these bytes has more; 0 if none has."""
        ordered, sums = self._ordered
        first = bisect_left(ordered, data)
        end = bisect_left(ordered, data + b"\xff" * self._longest, first)
        if first == end:
            return 0.0
        return (sums[end] - sums[first + (ordered[first] == data)]) / (sums[end] - sums[first])

    @cached_property
    def _ordered(self) -> tuple[list[bytes], list[float]]:
        ordered = sorted(self.ids)
        return ordered, list(accumulate((1 / (self.ids[piece] + _COMMONEST) for piece in ordered), initial=0.0))
