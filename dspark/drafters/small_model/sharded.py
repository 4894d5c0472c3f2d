"""Runs a draft model with tensor parallelism. Each rank holds a part of the heads, MLP and vocabulary.

Only rank 0, the *leader*, samples. It broadcasts each call of the model as a `_Plan`, which all ranks execute, and
merges their logits. A *slot* is one sequence in the KV cache. Each rank keeps its shard of a saved recurrent state
under a `state_id`, until the leader has dropped its handle to that state.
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
from dspark.sampling.draft_shards import merge_top_k
from dspark.sampling.target_shards import VocabularyShards


class _Plan(Struct, tag=True, array_like=True):
    """A broadcast call. Each subclass holds the arguments of one method."""


class _NewCache(_Plan):
    slots: int
    length: int


class _CopyRows(_Plan):
    source: int
    slot: int
    count: int


class _SaveState(_Plan):
    """Asks each rank to delete the states in `dropped_ids`, and to save its shard of a new state as `state_id`."""

    slot: int
    position: int
    state_id: int
    dropped_ids: list[int]


class _RestoreState(_Plan):
    state_id: int
    slot: int


class _Forward(_Plan):
    segments: list[Segment]
    logit_rows: list[int]


_AnyPlan = _NewCache | _CopyRows | _SaveState | _RestoreState | _Forward


@dataclass(frozen=True)
class _StateHandle:
    """The leader's handle to a state that all ranks have saved."""

    state_id: int


class ShardedModel:
    """A tensor-parallel `DraftingModel` with one KV cache, where `local_model` is this rank's shard.

    The leader calls the model's methods, and every other rank calls `follow`.
    """

    def __init__(self, group: RankGroup, local_model: DraftingModel, vocab_size: int) -> None:
        self._group = group
        self._local_model = local_model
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
        self._run_on_all_ranks(_NewCache(slots, length))

    def copy_kv(self, cache: None, source: int, slot: int, count: int) -> None:
        self._run_on_all_ranks(_CopyRows(source, slot, count))

    def save_state(self, cache: None, slot: int, position: int) -> _StateHandle:
        state = _StateHandle(max(self._states, default=0) + 1)
        dropped_ids = [state_id for state_id in self._states if state_id not in self._live_handles]
        self._run_on_all_ranks(_SaveState(slot, position, state.state_id, dropped_ids))
        self._live_handles[state.state_id] = state
        return state

    def restore_state(self, cache: None, state: _StateHandle, slot: int) -> None:
        self._run_on_all_ranks(_RestoreState(state.state_id, slot))

    def forward(
        self, cache: None, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult:
        assert logit_rows is not None
        self._run_on_all_ranks(_Forward(list(segments), list(logit_rows)))
        return ForwardResult(self._logits[: len(logit_rows)], np.empty((0, 0), np.uint16))

    def _run_on_all_ranks(self, plan: _AnyPlan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _AnyPlan) -> None:
        match plan:
            case _NewCache(slots, length):
                self._cache = self._local_model.new_cache(slots, length)
            case _CopyRows(source, slot, count):
                self._local_model.copy_kv(self._cache, source, slot, count)
            case _SaveState(slot, position, state_id, dropped_ids):
                self._states = {key: state for key, state in self._states.items() if key not in dropped_ids}
                self._states[state_id] = cast(RecurrentTarget, self._local_model).save_state(
                    self._cache, slot, position
                )
            case _RestoreState(state_id, slot):
                cast(RecurrentTarget, self._local_model).restore_state(self._cache, self._states[state_id], slot)
            case _Forward(segments, logit_rows):
                shard_logits = self._local_model.forward(self._cache, segments, logit_rows=logit_rows).logits
                if len(logit_rows) > len(self._logits):
                    self._logits = np.empty((len(logit_rows), self._logits.shape[1]), np.float32)
                # The confidence needs a softmax over the whole row, so gather all logits (0), with no extra id (-1).
                for shard_row, merged_row in zip(shard_logits, self._logits, strict=False):
                    merge_top_k(self._group, self._shards, shard_row, 0, -1, merged_row)
