"""Formats the engine's logprobs for the chat and completions APIs, and matches them to the parsed text.

A chat's `logprobs` cover only its content, and not its reasoning. So `LogprobBuffer` tracks each token's character
offset, and holds its logprob back until the output parser knows which part the token belongs to.
"""

import codecs
import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from dspark_spark.engine.api import TokenLogprob
from dspark_spark.http.chunks import PromptLogprobs, RankedLogprob, TextLogprobs, TokenEntry, TopEntry
from dspark_spark.requests.tokenizer import ServingTokenizer


class TextOffsets:
    """Counts the characters before each token of one text."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._char_count = 0

    def take(self, token_bytes: bytes) -> int:
        """Advance by a token's bytes, and return the character offset at which the token starts."""
        start_offset = self._char_count
        self._char_count += len(self._decoder.decode(token_bytes))
        return start_offset

    @property
    def end(self) -> int:
        """The number of characters so far, including an incomplete one."""
        pending_bytes = self._decoder.getstate()[0]
        return self._char_count + 1 if pending_bytes else self._char_count


class LogprobBuffer:
    """Buffers one choice's logprobs with the character range of each token.

    `visible_specials` has the bytes of the special tokens that the output parser sees as text, by token id.
    """

    def __init__(self, tokenizer: ServingTokenizer, visible_specials: Mapping[int, bytes]) -> None:
        self._tokenizer = tokenizer
        self._visible_specials = visible_specials
        self._offsets = TextOffsets()
        self._waiting: deque[tuple[int, int, TokenLogprob]] = deque()  # (start offset, end offset, logprob)

    def add(self, entries: Sequence[TokenLogprob]) -> None:
        for entry in entries:
            token_bytes = self._visible_specials.get(entry.token_id) or self._tokenizer.decode_bytes((entry.token_id,))
            start = self._offsets.take(token_bytes)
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


class LogprobFormatter(Struct, frozen=True):
    """Formats logprobs for each route. With `as_ids`, tokens are named like "token_id:7", which is unambiguous."""

    tokenizer: ServingTokenizer
    as_ids: bool = False

    def chat(self, entries: Sequence[TokenLogprob]) -> list[TokenEntry]:
        return [
            TokenEntry(
                *self._name_and_bytes(entry.token_id),
                entry.logprob,
                [TopEntry(*self._name_and_bytes(token), logprob) for token, logprob in entry.top],
            )
            for entry in entries
        ]

    def text(
        self, ids: Sequence[int], entries: Sequence[TokenLogprob | None], top_count: int, offsets: list[int]
    ) -> TextLogprobs:
        """Format logprobs for /v1/completions. The sampled token is always among the `top_logprobs`.

        An entry is None for the first token of an echoed prompt, which has no logprob.
        """
        tokens = []
        top_logprobs: list[dict[str, float] | None] = []
        for token, entry in zip(ids, entries, strict=True):
            logprob_by_id = {} if entry is None else dict((*entry.top[:top_count], (token, entry.logprob)))
            names = self._name_uniquely(logprob_by_id or (token,))
            tokens.append(names[token])
            top_logprobs.append({names[i]: logprob for i, logprob in logprob_by_id.items()} or None)
        return TextLogprobs(
            text_offset=offsets,
            tokens=tokens,
            token_logprobs=[None if entry is None else entry.logprob for entry in entries],
            top_logprobs=top_logprobs,
        )

    def prompt(self, entries: Sequence[TokenLogprob], top_count: int) -> PromptLogprobs:
        """Format `prompt_logprobs` as vLLM does: at each position, the prompt's token and then the likeliest tokens."""
        positions: PromptLogprobs = [None]
        for entry in entries:
            ranked = {entry.token_id: (entry.logprob, entry.rank)}
            ranked |= {token: (logprob, rank) for rank, (token, logprob) in enumerate(entry.top[:top_count], 1)}
            positions.append(
                {str(i): RankedLogprob(*values, self._name_and_bytes(i)[0]) for i, values in ranked.items()}
            )
        return positions

    def _name_uniquely(self, ids: Iterable[int]) -> dict[int, str]:
        """Name the tokens of one position. Of several with the same text, all but the last are named by their ids.

        A vocabulary with byte fallback lists `<0x41>` before the piece `A`, so the piece keeps the text.
        """
        id_by_name: dict[str, int] = {}
        for token in sorted(ids, reverse=True):
            name = self._name_and_bytes(token)[0]
            id_by_name[f"token_id:{token}" if name in id_by_name else name] = token
        return {token: name for name, token in id_by_name.items()}

    def _name_and_bytes(self, token: int) -> tuple[str, list[int]]:
        """Return a token's name and bytes. A part of a character is named by its bytes, so that names are unique."""
        token_bytes = self.tokenizer.decode_bytes((token,))
        try:
            name = token_bytes.decode() or self.tokenizer.special_texts.get(token)
        except UnicodeDecodeError:
            name = "bytes:" + "".join(f"\\x{byte:02x}" for byte in token_bytes)
        if self.as_ids or not name:
            name = f"token_id:{token}"
        return name, list(token_bytes)
