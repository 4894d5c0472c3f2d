"""A draft model on several ranks. Each holds some heads, some of the MLP and a range of the vocabulary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark.drafters.small_model.contexts import Model
from dspark.models.segments import ForwardResult, Segment
from dspark.parallel.group import RankGroup
from dspark.sampling.draft_shards import merge_best
from dspark.sampling.target_shards import Shards


class _Plan(Struct, tag=True, array_like=True):
    pass


class _NewCache(_Plan):
    slots: int
    length: int


class _CopyRows(_Plan):
    source: int
    slot: int
    count: int


class _Forward(_Plan):
    segments: list[Segment]
    logit_rows: list[int]


_AnyPlan: TypeAlias = _NewCache | _CopyRows | _Forward


class ShardedModel:
    """On the leader a `Model` with one cache; a peer calls `follow`. share: this rank's part of the model."""

    def __init__(self, group: RankGroup, share: Model, vocab_size: int) -> None:
        self._group, self._share, self._shards = group, share, Shards.even(vocab_size, group.size)
        self._cache: Any = None
        self._logits = np.empty((0, vocab_size), np.float32)
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following():
            for plan in self._group.plans(Decoder(_AnyPlan)):
                self._run(plan)

    def new_cache(self, slots: int, length: int) -> None:
        self._lead(_NewCache(slots, length))

    def copy_rows(self, cache: None, source: int, slot: int, count: int) -> None:
        self._lead(_CopyRows(source, slot, count))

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
                self._share.copy_rows(self._cache, source, slot, count)
            case _Forward(segments, logit_rows):
                parts = self._share.forward(self._cache, segments, logit_rows=logit_rows).logits
                if len(logit_rows) > len(self._logits):
                    self._logits = np.empty((len(logit_rows), self._logits.shape[1]), np.float32)
                for own, whole in zip(parts, self._logits, strict=False):  # the confidence reads a whole row
                    merge_best(self._group, self._shards, own, 0, -1, whole)
