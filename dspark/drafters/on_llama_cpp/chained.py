"""The drafters that take a pass for each draft and keep rows of their own: MTP heads and EAGLE-3.

Both pair the target's taps at p with the token at p + 1, so both are an `MtpNetwork` under an `MtpDrafter`.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np

from dspark.drafters.kind import Chain
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.drafters.mtp.network import HeadRows, Hidden
from dspark.models.engines.llama_cpp.library import DraftContext, Rows
from dspark.models.segments import Logits, Taps

_NO_STATES = np.empty((0, 0), np.float32)


class _Network:
    """A line of the cache is a sequence of the context. shares: a prefix of another's rows needs no copy."""

    _shift = 0
    """The rows before a line's first."""

    def __init__(self, context: DraftContext, *, shares: bool = True) -> None:
        self._context = context
        self._shares = shares
        self._wanted = 0

    def new_cache(self, slots: int, length: int) -> None:
        """It is the context's."""

    def free_slot(self, cache: None, slot: int, keep: int = 0) -> None:
        self._context.cut(slot, keep and keep + self._shift)

    def copy_rows(self, cache: None, source: int, slot: int, count: int) -> None:
        self._context.cut(slot)
        if self._shares:
            self._context.share(source, slot, 0, count + self._shift)
        else:
            self._context.restore(self._context.save(source), slot)
            self._context.cut(slot, count + self._shift)

    def logits(self, ids: Sequence[range]) -> Logits:
        """Its drafter has no shortlist."""
        return self._context.logits(self._wanted)

    def _run(self, parts: Sequence[Rows], states: Hidden, *, wanted: bool, is_silent: bool = False) -> Hidden:
        """In place of what the lines have from there on. is_silent: as if the last rows were wanted, without outputs.

        Those get a pass of their own, since most graphs give the states of a pass's first rows, whichever are wanted.
        """
        context = self._context
        self._wanted = len(parts) * (wanted and not is_silent)
        for part in parts:
            context.cut(part.sequence, part.start)
        if not wanted:
            context.take_in(parts, states)
            return _NO_STATES
        if len(states) > len(parts):
            lasts = np.cumsum([len(part.tokens) for part in parts]) - 1
            context.take_in([part._replace(tokens=part.tokens[:-1]) for part in parts], np.delete(states, lasts, 0))
            states = states[lasts]
        outputs = () if is_silent else (0,)
        context.run_with(
            [Rows(one[0], one.start + len(one.tokens) - 1, one.tokens[-1:], outputs) for one in parts], states
        )
        return _NO_STATES if is_silent else context.states(len(parts))


class HeadNetwork(_Network):
    """As in llama.cpp's own server, a line begins with a row of the text's first token and a state of zeros.

    heads: where there are several, each gives one draft, and needs its own keys and values of all rows before that.
    """

    _shift = 1

    def __init__(self, context: DraftContext, heads: int, *, shares: bool) -> None:
        super().__init__(context, shares=shares)
        self._heads = heads
        self._drafts: dict[int, list[tuple[int, Hidden]]] = {}  # by line, the rows behind its anchor

    def forward(self, cache: None, segments: Sequence[HeadRows], before: Hidden, wanted: Sequence[int]) -> Hidden:
        parts = [Rows(one.slot, one.start + 1, one.tokens) for one in segments]
        if draft := segments[0].draft:
            return self._run(*self._with_drafts(parts, before, draft), wanted=True)
        if opened := [at for at, one in enumerate(segments) if not one.start]:
            firsts = np.cumsum([0, *(len(one.tokens) for one in segments)])
            before = np.insert(before, firsts[opened], 0, axis=0)
            for at in opened:
                parts[at] = Rows(segments[at].slot, 0, [segments[at].opening, *segments[at].tokens])
        for head in reversed(range(self._heads)):  # all in the same passes, so that a row has one cell for all of them
            self._context.use_head(head)
            hidden = self._run(parts, before, wanted=bool(wanted), is_silent=head > 0)
        return hidden

    def _with_drafts(self, parts: list[Rows], before: Hidden, draft: int) -> tuple[list[Rows], Hidden]:
        if self._heads == 1:
            return parts, before
        self._context.use_head(draft)
        for part, state in zip(parts, before, strict=True):
            self._drafts.setdefault(part.sequence, [])[draft - 1 :] = [(part.tokens[0], state)]
        rows = [self._drafts[part.sequence] for part in parts]
        parts = [
            Rows(one[0], one.start + 1 - draft, [row[0] for row in own]) for one, own in zip(parts, rows, strict=True)
        ]
        return parts, np.stack([state for own in rows for _, state in own])


class EagleNetwork(_Network):
    """An encoder makes one state of a position's three taps. spare: a sequence without rows, for its passes."""

    def __init__(self, context: DraftContext, spare: int) -> None:
        super().__init__(context)
        self._spare = spare

    def forward(self, cache: None, segments: Sequence[HeadRows], before: Hidden, wanted: Sequence[int]) -> Hidden:
        step = self._context.rows
        if not segments[0].draft:
            before = np.concatenate([self._encoded(before[at : at + step]) for at in range(0, len(before), step)])
        return self._run([Rows(one.slot, one.start, one.tokens) for one in segments], before, wanted=bool(wanted))

    def _encoded(self, taps: Hidden) -> Hidden:
        self._context.run_with([Rows(self._spare, 0, [-1] * len(taps), range(len(taps)))], taps, encodes=True)
        return self._context.states(len(taps)).copy()


class EagleDrafter(MtpDrafter):
    """Its taps lack the final norm's, so a STEP does not repeat the tokens that a worker knows: such as the anchors."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._ends: dict[int, int] = {}  # of each slot's taps
        self._anchors: dict[int, dict[int, int]] = {}  # by slot, the last one by its position

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, object())  # without that tap the wire names no scope either, so no rows may be shared
        self._ends[slot] = 0
        self._anchors[slot] = {}

    def move(self, slot: int, start: int) -> None:
        self._fill(slot, start)
        anchors = self._anchors[slot]
        super().move(slot, start)
        self._ends[slot] = start
        self._anchors[slot] = anchors

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        super().add_taps(slot, first, taps)
        self._ends[slot] = first + len(taps)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        self._fill(slot, first)
        super().add_tokens(slot, first, tokens)

    def begin(self, chains: Sequence[Chain]) -> None:
        for chain in chains:
            self._fill(chain.slot, end := self._ends[chain.slot])
            self._anchors[chain.slot] = {end: chain.tokens[0]}
        super().begin(chains)

    def _fill(self, slot: int, end: int) -> None:
        """A token that it has missed, as it may without credit, only makes the drafts worse."""
        request = self._requests[slot]
        if (known := request.start + request.told) < end:
            super().add_tokens(slot, known, [self._anchors[slot].get(at, 0) for at in range(known, end)])
