"""The texts of a draft model's slots, and which of their keys and values its cache has.

A line of the cache holds the keys and values of some list of tokens, whether those are committed, drafted or only
guessed. Nothing is rolled back: a pass begins where the line and the wanted text part. A line keeps its tokens after
its request has ended, and a new context of the same scope starts from the longest prefix that any line has.

A model with a recurrent state can begin a pass only near the end of a line, or where it has saved a state. Its passes
promise no more than the committed text, so that a whole round can be taken back, and it saves states at `message_ends`.
So does a model that keeps only windows, once a line has outgrown their ring.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, cast

from dspark.models.message_ends import message_ends
from dspark.models.segments import ForwardResult, RecurrentTarget, Segment
from dspark.models.settling import Settling
from dspark.process.device_health import if_memory_allows

LINE_STATES = 3
"""The most states that a line saves."""
_AT_ONCE = 64
_BEYOND_TEXT = 64
"""More than a line has of drafts and guesses."""


class Model(Protocol):
    """The part of a `Target` that drafting takes."""

    def new_cache(self, slots: int, length: int) -> Any: ...

    def copy_rows(self, cache: Any, source: int, slot: int, count: int) -> None: ...

    def forward(
        self, cache: Any, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult: ...


class PoolingModel(Model, Protocol):
    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Any: ...

    def free_slot(self, cache: Any, slot: int, keep: int = 0) -> None: ...


@dataclass(slots=True, eq=False)
class _Line:
    """states: by position, the one that was wanted longest ago first. Lines with the same prefix share them.

    written: the positions that take memory.
    """

    number: int
    scope: Hashable = None
    tokens: list[int] = field(default_factory=list)
    states: dict[int, Any] = field(default_factory=dict)
    written: int = 0


@dataclass(slots=True)
class _Context:
    """line: None until something is computed. agreed: so many tokens are known to be the same in text and line.

    marks: ascending, where states are wanted if the text is as long as `marked`.
    """

    scope: Hashable
    text: list[int] = field(default_factory=list)
    line: _Line | None = None
    agreed: int = 0
    marks: list[int] = field(default_factory=list)
    marked: int = 0


class ModelContexts:
    """`slots` contexts; with what follows it each has at most `room` positions. spare: lines that no context gets.

    rollback, window, copies_prefixes: of its `Description`. eos_ids: they end messages; None unless it `saves_states`.
    pool: see `Loading`; the model must then be a `PoolingModel`. Lines without a context keep only what that leaves.
    """

    def __init__(
        self,
        model: Model,
        slots: int,
        room: int,
        spare: int = 0,
        *,
        rollback: int | None = None,
        window: int = 0,
        copies_prefixes: bool = True,
        eos_ids: Collection[int] | None = None,
        pool: int | None = None,
    ) -> None:
        self.room = room
        self.rollback = room if rollback is None else rollback
        self._copies_prefixes = copies_prefixes
        self._model = model
        self._pool = pool
        if pool is None:
            self.cache = model.new_cache(slots + spare, room)
        else:
            self.cache = cast(PoolingModel, model).new_cache(slots + spare, room, pool + slots * _BEYOND_TEXT)
        self._settling = None if rollback is None else Settling(slots, rollback, window)
        self._window = window
        self._eos_ids = None if eos_ids is None else frozenset(eos_ids)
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
        self._contexts[slot].agreed = self._contexts[slot].marked = 0

    def backlog(self, slot: int) -> int:
        """Committed tokens that are still to be computed."""
        context = self._contexts[slot]
        if context.line is None:
            return len(context.text) - self._longest_prefix(context)[1]
        context.agreed = _common(context.line.tokens, context.text, context.agreed)
        return len(context.text) - self._reachable(context.line, context.agreed)

    def take_line(self, slot: int) -> int:
        """Give the context its line now, before another can. Returns how many of its tokens need no computing."""
        self._line(self._contexts[slot])
        return len(self.text(slot)) - self.backlog(slot)

    def compute(self, slot: int, count: int) -> None:
        """Take in the next `count` tokens of the backlog."""
        context = self._contexts[slot]
        line = self._line(context)
        start = context.agreed = self._go_back(line, _common(line.tokens, context.text, context.agreed))
        end = min([start + count, *self._marks(context, line, start)[:1]])
        self._run([_segment(context, line, start, context.text[start:end])], [])
        if context.marks[:1] == [end]:
            self._save_state(line, context.marks.pop(0))

    def logits(self, tails: Sequence[tuple[int, Sequence[int]]], counts: Sequence[int] = ()) -> ForwardResult:
        """One pass, with logits for each (slot, tokens after its text): after the last token, or the last `counts`."""
        segments = []
        ends = list[int]()
        rows = 0
        for (slot, tail), count in zip(tails, counts or [1] * len(tails), strict=True):
            context = self._contexts[slot]
            line = self._line(context)
            while self._eos_ids is not None and self._marks(context, line, len(context.text) - self.backlog(slot)):
                self.compute(slot, len(context.text))
            agreed = min(context.agreed, len(context.text) + len(tail) - count)
            wanted = [*context.text[agreed:], *tail]
            same = min(_common(line.tokens[agreed:], wanted), len(wanted) - count)  # the last ones give the logits
            if (start := self._go_back(line, agreed + same)) < agreed + same:
                agreed = 0
                same = start
                wanted = [*context.text, *tail]
            context.agreed = min(agreed + same, len(context.text))
            segments.append(_segment(context, line, agreed + same, wanted[same:]))
            rows += len(wanted) - same
            ends += range(rows - count, rows)
        return self._run(segments, ends)

    def rewind(self, slots: Sequence[int]) -> list[int]:
        """For passes that the caller runs itself: the numbers of lines that hold each text but for its last token."""
        contexts = [self._contexts[slot] for slot in slots]
        lines = list(map(self._line, contexts))
        segments = []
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
        """A model that cannot take back so much of a line goes on from a saved state, or computes the line anew."""
        return start if self._settling is None or self._settling.allows(line.number, start) else _saved(line, start)

    def _go_back(self, line: _Line, position: int) -> int:
        """Make the line ready for a pass from `_reachable` on, or from 0 where its state cannot be restored."""
        if self._settling is None or self._settling.allows(line.number, position):
            return position
        self._settling.place(line.number)
        start = _saved(line, position)
        model = cast(RecurrentTarget, self._model)
        if start and not if_memory_allows(model.restore_state, self.cache, line.states[start], line.number):
            start = 0
            line.states = {}
        self._settling.restored(line.number, start)
        return start

    def _marks(self, context: _Context, line: _Line, start: int) -> list[int]:
        """Those behind `start`. They are chosen for a new text, and again whenever a further message has ended."""
        if self._eos_ids is None:
            return []
        if not context.marked or not self._eos_ids.isdisjoint(context.text[context.marked :]):
            context.marks = message_ends(context.text, self._eos_ids)
            line.states |= {mark: line.states.pop(mark) for mark in context.marks if mark in line.states}
        context.marked, context.marks = len(context.text), [mark for mark in context.marks if mark > start]
        return context.marks

    def _save_state(self, line: _Line, position: int) -> None:
        while len(line.states) >= LINE_STATES:
            del line.states[next(iter(line.states))]
        state = if_memory_allows(cast(RecurrentTarget, self._model).save_state, self.cache, line.number, position)
        if state is not None:
            line.states[position] = state

    def _run(self, segments: Sequence[Segment], logit_rows: list[int]) -> ForwardResult:
        """A line claims new tokens only once the pass has succeeded."""
        for segment in segments:
            del self._lines[segment.slot].tokens[segment.start :]
        if self._pool is not None:
            self._make_room({self._lines[one.slot]: one.start + len(one.tokens) for one in segments})
        if self._settling is None:
            result = self._model.forward(self.cache, segments, logit_rows=logit_rows)
        else:
            result = self._run_on_states(self._settling, segments, logit_rows)
        for segment in segments:
            self._lines[segment.slot].tokens += segment.tokens
        return result

    def _make_room(self, ends: dict[_Line, int]) -> None:
        """For these lines to grow. Free lines go first, and then what the others have left of earlier texts."""
        for line, end in ends.items():
            line.written = max(line.written, end)
        lack = sum(line.written for line in self._lines) - (self._pool or 0)
        for line in (*self._free, *self._lines) if lack > 0 else ():
            is_free = line in self._free and line not in ends
            keep = 0 if is_free else len(line.tokens)
            if lack > 0 and (spare := line.written - max(keep, ends.get(line, 0))) > (0 if is_free else _BEYOND_TEXT):
                cast(PoolingModel, self._model).free_slot(self.cache, line.number, keep)
                lack = lack - spare
                line.written = line.written - spare
                if is_free:
                    line.tokens = []
                    line.states = {}
                if is_free and self._settling is not None:
                    self._settling.place(line.number)

    def _run_on_states(self, settling: Settling, segments: Sequence[Segment], logit_rows: list[int]) -> ForwardResult:
        advances = settling.plan(segments)
        for segment in segments:
            line = self._lines[segment.slot]
            line.states = {at: state for at, state in line.states.items() if at <= segment.start}
            settling.place(segment.slot)  # a pass that fails leaves no state
        result = self._model.forward(self.cache, segments, logit_rows=logit_rows)
        settling.passed(segments, advances)
        return result

    def _line(self, context: _Context) -> _Line:
        """A free line that the text continues is taken over; from any other the prefix is copied."""
        if context.line is None:
            source, count = self._longest_prefix(context)
            continues = count and source in self._free and 2 * count >= len(source.tokens)
            line = source if continues else self._free[0]
            if line is not source or not count:
                if self._window and count > _saved(source, count):
                    self._save_state(source, count)
                count = count if self._settling is None else _saved(source, count)
                line.scope = context.scope
                line.tokens = []
                line.states = {}
                if self._settling is not None:
                    self._settling.place(line.number)
                if count and self._pool is not None:
                    self._make_room({source: 0, line: count})
                if count and if_memory_allows(self._model.copy_rows, self.cache, source.number, line.number, count):
                    line.tokens = context.text[:count]
                    line.states = {at: state for at, state in source.states.items() if at <= count}
                count = len(line.tokens)
            self._free.remove(line)
            context.line = line
            context.agreed = count
        return context.line

    def _longest_prefix(self, context: _Context) -> tuple[_Line, int]:
        if not self._copies_prefixes:
            return self._lines[0], 0
        return max(((line, self._usable(line, context)) for line in self._lines), key=lambda one: one[1])

    def _usable(self, line: _Line, context: _Context) -> int:
        """The state at the end of a line serves only the context that takes the line over, unless it is a window."""
        count = _common(line.tokens, context.text) if line.scope == context.scope else 0
        if self._settling is None:
            return count
        return self._reachable(line, count) if line in self._free or self._window else _saved(line, count)


def _segment(context: _Context, line: _Line, start: int, tokens: Sequence[int]) -> Segment:
    """The text's last token is not firm: a drafter with other tokens may ask for the logits behind it."""
    return Segment(line.number, start, tokens, max(0, min(len(context.text) - 1, start + len(tokens))))


def _saved(line: _Line, count: int) -> int:
    """The last position up to `count` that has a saved state."""
    return max((at for at in line.states if at <= count), default=0)


def _common(first: list[int], second: list[int], start: int = 0) -> int:
    """Where two lists part that are equal before `start`."""
    end = min(len(first), len(second))
    while start + _AT_ONCE <= end and first[start : start + _AT_ONCE] == second[start : start + _AT_ONCE]:
        start += _AT_ONCE
    while start < end and first[start] == second[start]:
        start += 1
    return start
