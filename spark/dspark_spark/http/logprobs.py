"""Formats the engine's logprobs for the chat and completions APIs, and matches them to the parsed text.

A chat's `logprobs` cover only its content, and not its reasoning. So `PlacedLogprobs` tracks each token's character
offset, and holds its logprob back until the output parser knows which part the token belongs to.
"""

import codecs
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dspark_spark.engine.api import TokenLogprob
from dspark_spark.http.chunks import PromptLogprobs, RankedLogprob, TextLogprobs, TokenEntry, TopEntry
from dspark_spark.requests.tokenizer import ServingTokenizer


class TextOffsets:
    """Counts the characters before each token of one text."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._count = 0

    def take(self, piece: bytes) -> int:
        before = self._count
        self._count += len(self._decoder.decode(piece))
        return before

    @property
    def end(self) -> int:
        """The number of characters so far, including an incomplete one."""
        pending_bytes = self._decoder.getstate()[0]
        return self._count + 1 if pending_bytes else self._count


class PlacedLogprobs:
    """One choice's logprobs, each kept until the parser knows which part of the answer its token's text is in."""

    def __init__(self, tokenizer: ServingTokenizer, shown: Mapping[int, bytes]) -> None:
        self._tokenizer = tokenizer
        self._shown = shown
        self._offsets = TextOffsets()
        self._waiting: deque[tuple[int, int, TokenLogprob]] = deque()

    def add(self, entries: Sequence[TokenLogprob]) -> None:
        for entry in entries:
            piece = self._shown.get(entry.token_id) or self._tokenizer.decode_bytes((entry.token_id,))
            start = self._offsets.take(piece)
            # A token without text, such as EOS, goes with the character that would come next.
            self._waiting.append((start, max(start + 1, self._offsets.end), entry))

    def take(self, start: int, end: float = math.inf) -> list[TokenLogprob]:
        """Remove and return the logprobs whose tokens overlap the characters `start` to `end`. Drop earlier ones."""
        taken = []
        while self._waiting and self._waiting[0][0] < end:
            _, token_end, entry = self._waiting.popleft()
            if token_end > start:
                taken.append(entry)
        return taken


@dataclass(frozen=True, slots=True)
class LogprobShapes:
    """Formats logprobs for each route. With `as_ids`, tokens are named like "token_id:7", which is unambiguous."""

    tokenizer: ServingTokenizer
    as_ids: bool = False

    def chat(self, entries: Sequence[TokenLogprob]) -> list[TokenEntry]:
        return [
            TokenEntry(*self._named(one.token_id), one.logprob, [TopEntry(*self._named(i), p) for i, p in one.top])
            for one in entries
        ]

    def text(
        self, ids: Sequence[int], entries: Sequence[TokenLogprob | None], top: int, offsets: list[int]
    ) -> TextLogprobs:
        """An entry is None for the first token of an echo. The taken token is always among the `top_logprobs`."""
        return TextLogprobs(
            text_offset=offsets,
            tokens=[self._named(token)[0] for token in ids],
            token_logprobs=[None if one is None else one.logprob for one in entries],
            top_logprobs=[None if one is None else self._by_name(one, top) for one in entries],
        )

    def prompt(self, entries: Sequence[TokenLogprob], top: int) -> PromptLogprobs:
        """vLLM's shape: for each position the prompt's own token, then the likeliest, by id."""
        positions: PromptLogprobs = [None]
        for one in entries:
            ranked = {one.token_id: (one.logprob, one.rank)}
            ranked |= {token: (logprob, rank) for rank, (token, logprob) in enumerate(one.top[:top], 1)}
            positions.append({str(i): RankedLogprob(*values, self._named(i)[0]) for i, values in ranked.items()})
        return positions

    def _by_name(self, one: TokenLogprob, top: int) -> dict[str, float]:
        return {self._named(token)[0]: logprob for token, logprob in (*one.top[:top], (one.token_id, one.logprob))}

    def _named(self, token: int) -> tuple[str, list[int]]:
        """The token's name and bytes. Parts of characters are named by their bytes, so that no two look alike."""
        piece = self.tokenizer.decode_bytes((token,))
        try:
            name = piece.decode() or self.tokenizer.special_texts.get(token)
        except UnicodeDecodeError:
            name = "bytes:" + "".join(f"\\x{byte:02x}" for byte in piece)
        return name if name and not self.as_ids else f"token_id:{token}", list(piece)
