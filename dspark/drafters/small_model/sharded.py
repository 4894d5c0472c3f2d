"""Runs a draft model with tensor parallelism. Each rank holds a part of the heads, MLP and vocabulary.

Only rank 0, the *leader*, samples. It broadcasts each call of the model as a `_Plan`, which all ranks execute, and
merges their logits. A *slot* is one sequence in the KV cache. Each rank keeps its shard of a saved recurrent state
under a number (`name`), until the leader has dropped its handle to that state.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast
from weakref import WeakValueDictionary

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark.drafters.small_model.contexts import DraftingModel
from dspark.models.segments import ForwardResult, RecurrentTarget, Segment
from dspark.parallel.group import RankGroup
from dspark.sampling.draft_shards import merge_best
from dspark.sampling.target_shards import VocabularyShards


class _Plan(Struct, tag=True, array_like=True):
    pass


class _NewCache(_Plan):
    slots: int
    length: int


class _CopyRows(_Plan):
    source: int
    slot: int
    count: int


class _SaveState(_Plan):
    """Asks each rank to save its shard of a state under `name`, after it has dropped the states that are `gone`."""

    slot: int
    position: int
    name: int
    gone: list[int]


class _RestoreState(_Plan):
    name: int
    slot: int


class _Forward(_Plan):
    segments: list[Segment]
    logit_rows: list[int]


_AnyPlan = _NewCache | _CopyRows | _SaveState | _RestoreState | _Forward


@dataclass(frozen=True)
class _StateHandle:
    """The leader's handle to a state that all ranks have saved."""

    name: int


class ShardedModel:
    """A tensor-parallel `DraftingModel` with one KV cache, where `share` is this rank's shard.

    The leader calls the model's methods, and every other rank calls `follow`.
    """

    def __init__(self, group: RankGroup, share: DraftingModel, vocab_size: int) -> None:
        self._group = group
        self._share = share
        self._shards = VocabularyShards.even(vocab_size, group.size)
        self._cache: Any = None
        self._states: dict[int, Any] = {}
        self._live_handles: WeakValueDictionary[int, _StateHandle] = WeakValueDictionary()
        self._logits = np.empty((0, vocab_size), np.float32)
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following():
            for plan in self._group.plans(Decoder(_AnyPlan)):
                self._run(plan)

    def new_cache(self, slots: int, length: int) -> None:
        self._lead(_NewCache(slots, length))

    def copy_kv(self, cache: None, source: int, slot: int, count: int) -> None:
        self._lead(_CopyRows(source, slot, count))

    def save_state(self, cache: None, slot: int, position: int) -> _StateHandle:
        state = _StateHandle(max(self._states, default=0) + 1)
        self._lead(
            _SaveState(slot, position, state.name, [name for name in self._states if name not in self._live_handles])
        )
        self._live_handles[state.name] = state
        return state

    def restore_state(self, cache: None, state: _StateHandle, slot: int) -> None:
        self._lead(_RestoreState(state.name, slot))

    def forward(
        self, cache: None, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult:
        assert logit_rows is not None
        self._lead(_Forward(list(segments), list(logit_rows)))
        return ForwardResult(self._logits[: len(logit_rows)], np.empty((0, 0), np.uint16))

    def _lead(self, plan: _AnyPlan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _AnyPlan) -> None:
        match plan:
            case _NewCache(slots, length):
                self._cache = self._share.new_cache(slots, length)
            case _CopyRows(source, slot, count):
                self._share.copy_kv(self._cache, source, slot, count)
            case _SaveState(slot, position, name, gone):
                self._states = {
                    state_number: state for state_number, state in self._states.items() if state_number not in gone
                }
                self._states[name] = cast(RecurrentTarget, self._share).save_state(self._cache, slot, position)
            case _RestoreState(name, slot):
                cast(RecurrentTarget, self._share).restore_state(self._cache, self._states[name], slot)
            case _Forward(segments, logit_rows):
                shard_logits = self._share.forward(self._cache, segments, logit_rows=logit_rows).logits
                if len(logit_rows) > len(self._logits):
                    self._logits = np.empty((len(logit_rows), self._logits.shape[1]), np.float32)
                # The confidence reads a whole row.
                for shard_row, merged_row in zip(shard_logits, self._logits, strict=False):
                    merge_best(self._group, self._shards, shard_row, 0, -1, merged_row)
