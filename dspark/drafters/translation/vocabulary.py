"""A byte-level view of a tokenizer, for drafting with a model whose tokenizer differs from the target's.

Translation needs two things that tokenizers lack: to encode (*spell*) any bytes from the middle of a text, even a part
of a character, and to find tokens by their prefix. A token's *piece* is its bytes.
"""

import re
from bisect import bisect_left
from functools import cached_property, lru_cache

import numpy as np
from numpy.typing import NDArray

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.targets.token_table import TokenTable

_CACHED_WORDS = 1 << 15
_INVALID_UTF8 = re.compile("([\udc80-\udcff]+)")
"""Matches the bytes of incomplete characters, after decoding with `surrogateescape`."""
_ZIPF_OFFSET = 1000
"""BPE numbers its tokens by how common they are, so by Zipf's law a token has a share of 1 / (id + this)."""


class TranslationVocabulary:
    """The tokens of a model with `size` ids, which may be more or fewer than its tokenizer has.

    `pieces` holds the bytes of each id, and is empty for control tokens and padding. `controls` holds the text of each
    control token. For a target, a `TokenTable` that can encode may replace the tokenizer.

    `ids` maps a piece to its token. `encode_bytes` and `longest_prefix_token` are cached forms of the private methods.
    """

    def __init__(self, tokenizer: ChatTokenizer | TokenTable, size: int) -> None:
        self.tokenizer = tokenizer
        self.pieces = tokenizer.pieces[:size] + [b""] * (size - len(tokenizer.pieces))
        self.controls = {token: text for token, text in tokenizer.special_texts.items() if token < size}
        if isinstance(tokenizer, TokenTable) and len(tokenizer.pieces) <= size:
            self.ids = tokenizer.ids
        else:
            # Of two tokens with the same bytes the later is the usual one: SentencePiece's single bytes come first.
            self.ids = {piece: token for token, piece in enumerate(self.pieces) if piece}
        self._max_piece_bytes = max(map(len, self.ids))
        self.encode_bytes = lru_cache(_CACHED_WORDS)(self._spell)
        self.longest_prefix_token = lru_cache(_CACHED_WORDS)(self._longest_prefix_token)

    def _spell(self, data: bytes) -> tuple[int, ...]:
        """Encode exactly these bytes, without control tokens. A byte that no token has is left out."""
        tokens: list[int] = []
        for stretch in _INVALID_UTF8.split(data.decode(errors="surrogateescape")):
            part = stretch.encode(errors="surrogateescape")
            if part:
                encoded = None if _INVALID_UTF8.match(stretch) else self._encode(stretch, part)
                tokens += encoded or self._longest_matches(part)
        return tuple(tokens)

    def spell_unfinished(self, data: bytes) -> tuple[int, ...]:
        """Encode bytes that more text will follow.

        Some tokenizers split line breaks and tabs before a word, but merge them at the end of a text.
        """
        if data.endswith((b"\n", b"\t")) and self.pieces[(tokens := self.encode_bytes(data + b"a"))[-1]] == b"a":
            return tokens[:-1]
        return self.encode_bytes(data)

    def _encode(self, text: str, data: bytes) -> list[int]:
        """Encode `text` as the model saw it in training. Return [] if that alters it, or gives a control token.

        SentencePiece puts a space before a text. The second attempt prevents that with a leading line break.
        """
        for prefix in ("", "\n"):
            tokens = self.tokenizer.encode(prefix + text)
            unmatched_bytes = data
            for index in reversed(range(len(tokens))):
                piece = self.pieces[tokens[index]] if tokens[index] < len(self.pieces) else b""
                if not (piece and unmatched_bytes.endswith(piece)):
                    break
                if not (unmatched_bytes := unmatched_bytes.removesuffix(piece)):
                    return tokens[index:]
        return []

    def _longest_matches(self, data: bytes) -> list[int]:
        tokens = []
        offset = 0
        while offset < len(data):
            token = self._longest_prefix_token(data[offset : offset + self._max_piece_bytes])
            if token is None:
                offset += 1
            else:
                tokens.append(token)
                offset += len(self.pieces[token])
        return tokens

    def _longest_prefix_token(self, data: bytes) -> int | None:
        """Return the longest token that these bytes begin with, or None."""
        return next((self.ids[data[:end]] for end in range(len(data), 0, -1) if data[:end] in self.ids), None)

    def longer_token_probability(self, data: bytes) -> float:
        """Estimate the probability that a token which begins with `data` is longer than it. Return 0 if none is."""
        sorted_pieces, cumulative_shares = self._sorted_pieces
        first = bisect_left(sorted_pieces, data)
        end = bisect_left(sorted_pieces, data + b"\xff" * self._max_piece_bytes, first)
        if first == end:
            return 0.0
        first_longer = first + 1 if sorted_pieces[first] == data else first
        longer_share = cumulative_shares[end] - cumulative_shares[first_longer]
        return float(longer_share / (cumulative_shares[end] - cumulative_shares[first]))

    @cached_property
    def _sorted_pieces(self) -> tuple[list[bytes], NDArray[np.float64]]:
        """The pieces in lexicographic order, and the total share of the tokens before each."""
        tokens = sorted(self.ids.values(), key=self.pieces.__getitem__)
        shares = 1 / (np.array(tokens) + _ZIPF_OFFSET)
        return [self.pieces[token] for token in tokens], np.concatenate([[0.0], shares.cumsum()])
