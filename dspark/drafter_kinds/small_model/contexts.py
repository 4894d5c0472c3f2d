"""The texts of a draft model's slots, and which of their keys and values its cache has.

A line of the cache holds the keys and values of some list of tokens, whether those are committed, drafted or only
guessed. Nothing is rolled back: a pass begins where the line and the wanted text part. A line keeps its tokens after
its request has ended, and a new context of the same scope starts from the longest prefix that any line has.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from dspark.models.segments import ForwardResult, Segment

_AT_ONCE = 64


class Model(Protocol):
    """The part of a `Target` that drafting takes."""

    def new_cache(self, slots: int, length: int) -> Any: ...

    def copy_rows(self, cache: Any, source: int, slot: int, count: int) -> None: ...

    def forward(
        self, cache: Any, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult: ...


@dataclass(slots=True, eq=False)
class _Line:
    number: int
    scope: Hashable = None
    tokens: list[int] = field(default_factory=list)


@dataclass(slots=True)
class _Context:
    """line: None until something is computed. agreed: so many tokens are known to be the same in text and line."""

    scope: Hashable
    text: list[int] = field(default_factory=list)
    line: _Line | None = None
    agreed: int = 0


class ModelContexts:
    """`slots` contexts; with what follows it each has at most `room` positions. spare: lines that no context gets.

    rollback, copies_prefixes: of the model's `Description`.
    """

    def __init__(
        self,
        model: Model,
        slots: int,
        room: int,
        spare: int = 0,
        *,
        rollback: int | None = None,
        copies_prefixes: bool = True,
    ) -> None:
        self.room, self.rollback, self._copies_prefixes = room, room if rollback is None else rollback, copies_prefixes
        self._model, self.cache = model, model.new_cache(slots + spare, room)
        self._lines = [_Line(number) for number in range(slots)]
        self._free = list(self._lines)  # the one that has been free for longest comes first
        self._contexts: dict[int, _Context] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        self.close(slot)
        self._contexts[slot] = _Context(scope)

    def close(self, slot: int) -> None:
        context = self._contexts.pop(slot, None)
        if context is not None and context.line is not None:
            self._free.append(context.line)

    def text(self, slot: int) -> list[int]:
        """The committed tokens; the caller appends to them."""
        return self._contexts[slot].text

    def rewritten(self, slot: int) -> None:
        """The caller has changed the text before its end."""
        self._contexts[slot].agreed = 0

    def backlog(self, slot: int) -> int:
        """Committed tokens that no line has."""
        context = self._contexts[slot]
        if context.line is None:
            return len(context.text) - self._longest_prefix(context)[1]
        context.agreed = _common(context.line.tokens, context.text, context.agreed)
        return len(context.text) - context.agreed

    def compute(self, slot: int, count: int) -> None:
        """Take in the next `count` tokens of the backlog."""
        context = self._contexts[slot]
        line = self._line(context)
        start = context.agreed = self._reachable(line, _common(line.tokens, context.text, context.agreed))
        self._run([Segment(line.number, start, context.text[start : start + count])], [])

    def logits(self, tails: Sequence[tuple[int, Sequence[int]]], counts: Sequence[int] = ()) -> ForwardResult:
        """One pass, with logits for each (slot, tokens after its text): after the last token, or the last `counts`."""
        segments, ends, rows = [], list[int](), 0
        for (slot, tail), count in zip(tails, counts or [1] * len(tails), strict=True):
            context = self._contexts[slot]
            line = self._line(context)
            agreed = min(context.agreed, len(context.text) + len(tail) - count)
            wanted = [*context.text[agreed:], *tail]
            same = min(_common(line.tokens[agreed:], wanted), len(wanted) - count)  # the last ones give the logits
            if self._reachable(line, agreed + same) < agreed + same:
                agreed, same, wanted = 0, 0, [*context.text, *tail]
            context.agreed = min(agreed + same, len(context.text))
            segments.append(Segment(line.number, agreed + same, wanted[same:]))
            rows += len(wanted) - same
            ends += range(rows - count, rows)
        return self._run(segments, ends)

    def rewind(self, slots: Sequence[int]) -> list[int]:
        """For passes that the caller runs itself: the numbers of lines that hold each text but for its last token."""
        contexts = [self._contexts[slot] for slot in slots]
        lines, segments = list(map(self._line, contexts)), []
        for context, line in zip(contexts, lines, strict=True):
            end = max(len(context.text) - 1, 0)
            start = context.agreed = min(_common(line.tokens, context.text, context.agreed), end)
            del line.tokens[start:]
            if start < end:
                segments.append(Segment(line.number, start, context.text[start:end]))
        if segments:
            self._run(segments, [])
        return [line.number for line in lines]

    def claim(self, slot: int, tokens: Sequence[int]) -> None:
        """Such passes have computed the rest of the text, and these tokens after it."""
        context = self._contexts[slot]
        line = self._line(context)
        line.tokens += [*context.text[len(line.tokens) :], *tokens]

    def _reachable(self, line: _Line, start: int) -> int:
        """A model that cannot take back so much of a line computes it anew."""
        return start if len(line.tokens) - start <= self.rollback else 0

    def _run(self, segments: Sequence[Segment], logit_rows: list[int]) -> ForwardResult:
        """A line claims new tokens only once the pass has succeeded."""
        for segment in segments:
            del self._lines[segment.slot].tokens[segment.start :]
        result = self._model.forward(self.cache, segments, logit_rows=logit_rows)
        for segment in segments:
            self._lines[segment.slot].tokens += segment.tokens
        return result

    def _line(self, context: _Context) -> _Line:
        """A free line that the text continues is taken over; from any other the prefix is copied."""
        if context.line is None:
            source, count = self._longest_prefix(context)
            continues = count and source in self._free and 2 * count >= len(source.tokens)
            line = source if continues else self._free[0]
            if line is not source or not count:
                line.scope, line.tokens = context.scope, []
                if count:
                    self._model.copy_rows(self.cache, source.number, line.number, count)
                    line.tokens = context.text[:count]
            self._free.remove(line)
            context.line, context.agreed = line, count
        return context.line

    def _longest_prefix(self, context: _Context) -> tuple[_Line, int]:
        if not self._copies_prefixes:
            return self._lines[0], 0
        found = (
            (line, _common(line.tokens, context.text) if line.scope == context.scope else 0) for line in self._lines
        )
        return max(found, key=lambda one: one[1])


def _common(first: list[int], second: list[int], start: int = 0) -> int:
    """Where two lists part that are equal before `start`."""
    end = min(len(first), len(second))
    while start + _AT_ONCE <= end and first[start : start + _AT_ONCE] == second[start : start + _AT_ONCE]:
        start += _AT_ONCE
    while start < end and first[start] == second[start]:
        start += 1
    return start
