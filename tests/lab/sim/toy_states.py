"""Any target with a recurrent state on top, which is a digest of all tokens that it has taken in.

It computes nothing from that state. It compares it with the slot's rows, and so finds every breach of the contract.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, cast

import numpy as np

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.rollback import RollbackTracker
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, SavingTarget, Segment, Target


@dataclass(slots=True)
class _Slot:
    """One slot of the cache.

    `rows` has the correct state after each position. `state` is the committed state, or None once that is lost.
    `inputs` has the tokens after it.
    """

    rows: list[int] = field(default_factory=list)
    state: int | None = 0
    inputs: list[int] = field(default_factory=list)


@dataclass(slots=True)
class _Cache:
    inner: Any
    slots: list[_Slot]
    tracker: RollbackTracker


def _refuse(breach: str) -> None:
    raise ValueError(breach)


def _digest(state: int, token: int) -> int:
    return hash((state, token))


class StrictStates:
    """A `RecurrentTarget` and `SavingTarget` that calls `complain` for each breach of their contract.

    `copies` counts the states that were saved and restored.
    """

    def __init__(
        self,
        inner: Target,
        state_bytes: int,
        rollback: int = MAX_REPLAY_TOKENS,
        complain: Callable[[str], None] = _refuse,
    ) -> None:
        self.description = replace(
            inner.description,
            slot_bytes=state_bytes,
            saved_state_bytes=state_bytes,
            rollback=rollback,
            saves_states=True,
        )
        self.copies: Counter[str] = Counter()
        self._inner = cast(SavingTarget, inner)
        self._rollback = rollback
        self._complain = complain

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> _Cache:
        inner = self._inner.new_cache(slots, length, pool)
        return _Cache(inner, [_Slot() for _ in range(slots)], RollbackTracker(slots, self._rollback))

    def copy_kv(self, cache: _Cache, source: int, slot: int, count: int, start: int = 0) -> None:
        self._inner.copy_kv(cache.inner, source, slot, count, start)
        self._fill(cache, slot, start, cache.slots[source].rows[start:count])

    def saved_bytes(self, cache: _Cache, count: int) -> int:
        return self._inner.saved_bytes(cache.inner, count)

    def save_kv(self, cache: _Cache, slot: int, count: int, start: int = 0) -> Saved:
        digests = saved.encode_header(*cache.slots[slot].rows[start:count])
        return [digests, *self._inner.save_kv(cache.inner, slot, count, start)]

    def restore_kv(self, cache: _Cache, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        self._inner.restore_kv(cache.inner, copy[1:], slot, count, start)
        self._fill(cache, slot, start, np.frombuffer(copy[0], "<i8", count - start).tolist())

    def free_slot(self, cache: _Cache, slot: int, keep: int = 0) -> None:
        self._inner.free_slot(cache.inner, slot, keep)
        del cache.slots[slot].rows[keep:]
        if not cache.tracker.truncate(slot, keep):
            self._fill(cache, slot, keep, [])

    def save_state(self, cache: _Cache, slot: int, position: int) -> Saved:
        self.copies["saved"] += 1
        return [saved.encode_header(position, self._checked(cache, slot, position))]

    def restore_state(self, cache: _Cache, state: Saved, slot: int) -> None:
        self.copies["restored"] += 1
        position, digest = saved.decode_header(state, 2, 1)
        cache.slots[slot] = _Slot(cache.slots[slot].rows[:position], digest)
        cache.tracker.reset(slot, position, position)

    def forward(
        self,
        cache: _Cache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        befores = []
        for segment in segments:
            digest = self._checked(cache, segment.slot, segment.start)
            slot = cache.slots[segment.slot]
            if not cache.tracker.allows(segment.slot, segment.start):  # it has complained, and must go on somehow
                self.restore_state(cache, [saved.encode_header(segment.start, digest)], segment.slot)
                slot = cache.slots[segment.slot]
            befores.append(slot.state if segment.start else 0)
            slot.state = None  # unless the pass succeeds
            del slot.rows[segment.start :]
            for token in segment.tokens:
                digest = _digest(digest, token)
                slot.rows.append(digest)
        advances = cache.tracker.plan(segments)
        result = self._inner.forward(cache.inner, segments, tap_layers=tap_layers, logit_rows=logit_rows)
        for segment, (state_position, rollback_floor), before in zip(segments, advances, befores, strict=True):
            slot = cache.slots[segment.slot]
            inputs = [*slot.inputs[: max(0, segment.start - state_position)], *segment.tokens]
            committed_count = rollback_floor - state_position
            slot.state = reduce(_digest, inputs[:committed_count], before or 0)
            slot.inputs = inputs[committed_count:]
        cache.tracker.commit(segments, advances)
        return result

    def _fill(self, cache: _Cache, slot: int, start: int, rows: list[int]) -> None:
        cache.slots[slot] = _Slot(cache.slots[slot].rows[:start] + rows, None)
        cache.tracker.reset(slot)

    def _checked(self, cache: _Cache, number: int, position: int) -> int:
        """Return the slot's state after `position` tokens, and complain if it is missing or wrong."""
        slot = cache.slots[number]
        if not position:
            return 0
        if slot.state is None or not cache.tracker.allows(number, position):
            self._complain(f"slot {number} has no state for position {position}")
            return 0
        digest = reduce(
            _digest, slot.inputs[: max(0, position - cache.tracker.state_position(number, position))], slot.state
        )
        if slot.rows[position - 1 : position] != [digest]:
            self._complain(f"the state of slot {number} is not that of its first {position} rows")
        return digest
