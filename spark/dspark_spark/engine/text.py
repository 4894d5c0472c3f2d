"""Turns committed token ids into text: detokenizing, stop strings, stop tokens, EOS and `max_tokens`.

A speculative step commits several tokens at once, and a stop may be at any of them. `TextStream` examines them one by
one, and says how many of them to keep. Text is *released* when it may be sent to the client.

Invariants:

- The released text, the kept ids and the finish reason do not depend on how the tokens were grouped into pushes.
- No release ends inside a UTF-8 sequence.
- No part of a stop string is released, unless the request asks for that.
"""

import codecs
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from dspark_spark.engine.api import SamplingParams
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH, FINISH_STOP


class ByteTokenizer(Protocol):
    """The part of a tokenizer that detokenising needs."""

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        """Return the concatenated bytes of the tokens. Special tokens have none."""


class EngineTokenizer(ByteTokenizer, Protocol):
    """The part of a tokenizer that the engine needs."""

    eos_ids: tuple[int, ...]

    def encode(self, text: str) -> list[int]: ...


class IncrementalDetokenizer:
    """Decodes token ids into whole characters.

    A byte-level token may hold part of a character. Its bytes wait until the character is complete. Bytes that can
    never become a character turn into U+FFFD, exactly as ``bytes.decode("utf-8", "replace")`` of the whole would do.

    `shown` maps the special tokens that must appear in the text to their bytes. Other special tokens have no text.
    """

    def __init__(self, tokenizer: ByteTokenizer, shown: Mapping[int, bytes] | None = None) -> None:
        self._shown = shown or {}
        self._tokenizer = tokenizer
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")

    def push(self, token_id: int) -> str:
        """Return the text that this token completes, which may be empty."""
        return self._decoder.decode(self._shown.get(token_id) or self._tokenizer.decode_bytes((token_id,)))

    def push_all(self, token_ids: Sequence[int]) -> str:
        if self._shown:
            return "".join(map(self.push, token_ids))
        return self._decoder.decode(self._tokenizer.decode_bytes(token_ids))

    def flush(self) -> str:
        """Return U+FFFD if the bytes of an unfinished character are left, or else ""."""
        tail = self._decoder.decode(b"", final=True)
        self._decoder.reset()
        return tail


class StopMatcher:
    """Knuth-Morris-Pratt automaton of one stop string, fed one character at a time."""

    __slots__ = ("_fallback", "matched", "stop")

    def __init__(self, stop: str) -> None:
        self.stop = stop
        self.matched = 0
        """Length of the longest prefix of `stop` that the text so far ends with."""
        self._fallback = _fallback_lengths(stop)

    def step(self, char: str) -> bool:
        """Take one character, and return whether it completes the stop string. After that, do not call it again."""
        while self.matched and self.stop[self.matched] != char:
            self.matched = self._fallback[self.matched]
        if self.stop[self.matched] == char:
            self.matched += 1
        return self.matched == len(self.stop)


def _fallback_lengths(stop: str) -> list[int]:
    """Return the length of the longest proper suffix of each prefix of `stop` that is itself a prefix."""
    fallback = [0] * (len(stop) + 1)
    length = 0
    for index in range(1, len(stop)):
        while length and stop[index] != stop[length]:
            length = fallback[length]
        if stop[index] == stop[length]:
            length += 1
        fallback[index + 1] = length
    return fallback


class StopScanner:
    """Holds text back while it could be the beginning of a stop string.

    The stop string that is complete first wins, and among those that end at the same character, the longest. This rule
    does not depend on how the text is cut into pieces. Work is linear in the text, times the number of stop strings.
    """

    def __init__(self, stops: Iterable[str], include: bool = False) -> None:
        """Set up the scanner. With `include`, the matched stop string is released too.

        Raises ValueError for an empty stop string, which would match everywhere.
        """
        self._releases_match = include
        longest_first = sorted(stops, key=len, reverse=True)
        if "" in longest_first:
            raise ValueError("stop: a stop string must not be empty; remove it")
        self._matchers = [StopMatcher(stop) for stop in longest_first]
        self._held_text = ""

    def push(self, text: str) -> tuple[str, str | None]:
        """Return (text to release, matched stop string or None). After a match, do not call it again."""
        if not self._matchers:
            return text, None
        pending_text = self._held_text + text
        for end, char in enumerate(text, start=len(self._held_text) + 1):
            stop = self._step(char)
            if stop is not None:
                self._held_text = ""
                return pending_text[: end if self._releases_match else end - len(stop)], stop
        if self._releases_match:
            return text, None
        cut = len(pending_text) - max(matcher.matched for matcher in self._matchers)
        self._held_text = pending_text[cut:]
        return pending_text[:cut], None

    def flush(self) -> str:
        """Return the text that is held back, and start anew. Call it where no stop string can continue."""
        held = self._held_text
        self._held_text = ""
        for matcher in self._matchers:
            matcher.matched = 0
        return held

    def _step(self, char: str) -> str | None:
        """Give every matcher this character, and return the longest stop string that it completes."""
        complete = [matcher.stop for matcher in self._matchers if matcher.step(char)]
        return complete[0] if complete else None


class PushedText(NamedTuple):
    """The result of pushing tokens into a `TextStream`."""

    kept_count: int
    """The number of pushed tokens up to the end of the text. The caller drops the others."""
    text: str
    finish_reason: str | None = None
    stop_reason: str | int | None = None
    """The stop string or stop token id that matched. It is None for EOS and for FINISH_LENGTH."""


class TextStream:
    """The text side of one request, from its first committed token to its end.

    Each token is checked in this order: EOS (unless `ignore_eos`), stop token id, stop string, `max_tokens`.
    So a stop wins over `max_tokens` when the same token brings both.

    The token that ends the text counts as generated. The text of EOS or of a stop token is not released, and a stop
    string is cut off. `include_stop_str_in_output` releases all three, though a special token has text only if it
    is among the `shown_tokens`.
    """

    def __init__(
        self, tokenizer: ByteTokenizer, params: SamplingParams, eos_ids: Iterable[int], already: int = 0
    ) -> None:
        """Start a stream. For a stream that is rebuilt, `already` is the number of tokens counted so far."""
        self.tokenizer = tokenizer
        self._detokenizer = IncrementalDetokenizer(tokenizer, params.shown_tokens)
        self._scanner = StopScanner(params.stop, params.include_stop_str_in_output)
        self._stop_scope = params.stop_scope() if params.stop and params.stop_scope else None
        self._shows_stop = params.include_stop_str_in_output
        self._eos_ids = frozenset() if params.ignore_eos else frozenset(eos_ids)
        self._stop_ids = frozenset(params.stop_token_ids)
        self._ending_ids = self._eos_ids | self._stop_ids
        self._has_stops = bool(params.stop)
        self._max_tokens = params.max_tokens
        self.token_count = already
        """Tokens that count so far."""
        self.finished = False
        self._deferred_ids: list[int] = []

    @property
    def remaining(self) -> int:
        """Tokens that the budget still allows; a draft needs no more positions than this."""
        return self._max_tokens - self.token_count

    def try_defer(self, token_ids: Sequence[int]) -> bool:
        """Count these tokens without decoding them, if none can end the text. Return whether that was so.

        Their text then comes from `decode_deferred`, or with the next release.
        """
        count = self.token_count + len(token_ids)
        if self.finished or self._has_stops or count >= self._max_tokens or not self._ending_ids.isdisjoint(token_ids):
            return False
        self.token_count = count
        self._deferred_ids += token_ids
        return True

    def decode_deferred(self) -> str:
        deferred_ids = self._deferred_ids
        self._deferred_ids = []
        return self._detokenizer.push_all(deferred_ids) if deferred_ids else ""

    def push(self, token_ids: Sequence[int]) -> PushedText:
        """Take the tokens of one round, in order. Raises RuntimeError once the text has ended."""
        if self.finished:
            raise RuntimeError("push after the end of the text; drop the request from the batch when it finishes")
        if not self._max_tokens:
            self.finished = True
            return PushedText(0, "", FINISH_LENGTH)
        if self.try_defer(token_ids):
            return PushedText(len(token_ids), self.decode_deferred())
        released = [self.decode_deferred()]
        for kept_count, token_id in enumerate(token_ids, start=1):
            token_result = self._take(token_id)
            released.append(token_result.text)
            if token_result.finish_reason is not None:
                self.finished = True
                return PushedText(kept_count, "".join(released), token_result.finish_reason, token_result.stop_reason)
        return PushedText(len(token_ids), "".join(released))

    def flush(self) -> str:
        """Return the text still held back after an abort or error, or "" after an end that `push` saw."""
        if self.finished:
            return ""
        self.finished = True
        return self._end(self.decode_deferred(), FINISH_LENGTH, None).text

    def _take(self, token_id: int) -> PushedText:
        """Count and decode one token, and check whether it ends the text."""
        self.token_count += 1
        if token_id in self._eos_ids:
            # EOS is checked first, so no stop string matches in its text.
            ended = self._end("", FINISH_STOP, None)
            is_shown = self._shows_stop and ended.stop_reason is None
            eos_text = self._detokenizer.push(token_id) + self._detokenizer.flush() if is_shown else ""
            return ended._replace(text=ended.text + eos_text)
        if token_id in self._stop_ids and not self._shows_stop:
            return self._end("", FINISH_STOP, token_id)
        text, matched_stop = self._scan(self._detokenizer.push(token_id), is_last=False)
        if matched_stop is not None:
            return PushedText(1, text, FINISH_STOP, matched_stop)
        if token_id in self._stop_ids:
            return self._end(text, FINISH_STOP, token_id)
        if self.token_count >= self._max_tokens:
            return self._end(text, FINISH_LENGTH, None)
        return PushedText(1, text)

    def _scan(self, text: str, is_last: bool) -> tuple[str, str | None]:
        """Scan text as `StopScanner.push` does, but match only within the spans in which stop strings count."""
        if self._stop_scope is None:
            return self._scanner.push(text)
        released = ""
        for span_text, stops_apply in self._stop_scope(text, is_last):
            released_part, matched_stop = (
                self._scanner.push(span_text) if stops_apply else (self._scanner.flush() + span_text, None)
            )
            released += released_part
            if matched_stop is not None:
                return released, matched_stop
        return released, None

    def _end(self, text: str, reason: str, stop_reason: int | None) -> PushedText:
        """End the text and release what waits; an unfinished character may itself complete a stop string."""
        tail, matched_stop = self._scan(self._detokenizer.flush(), is_last=True)
        if matched_stop is not None:
            return PushedText(1, text + tail, FINISH_STOP, matched_stop)
        return PushedText(1, text + tail + self._scanner.flush(), reason, stop_reason)
