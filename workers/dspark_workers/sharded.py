"""One drafter on several ranks. The leader speaks the wire, makes the rows and draws; peers only compute.

Each rank holds some heads, some of the MLP and a range of the draft vocabulary. For every Markov step the leader sends
the tokens that it has chosen so far, and gets the best logits of each rank.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias, cast

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.parallel.group import RankGroup
from dspark.sampling.draft_shards import merge_best
from dspark.sampling.target_shards import Shards
from dspark_workers.drafter import Contexts, Drafter, SteeredDrafter

Base: TypeAlias = tuple[int, int]
"""Stands for a row of base logits, which stays on the ranks: its block, and its place there."""


class _Plan(Struct, tag=True, array_like=True):
    pass


class _NewContexts(_Plan):
    slots: int
    length: int


class _Extend(_Plan):
    slot: int
    first: int
    taps: memoryview


class _Blocks(_Plan):
    places: list[tuple[int, int, int]]
    depths: list[int]


class _Step(_Plan):
    base: Base
    previous: list[int]
    count: int
    also: int


_AnyPlan: TypeAlias = _NewContexts | _Extend | _Blocks | _Step


class ShardedDrafter:
    """On the leader a `Drafter` and its `Contexts`; a peer calls `follow`. share: this rank's part of the network.

    An exception within a plan ends the group, so what a verifier has sent is checked before.
    """

    def __init__(self, group: RankGroup, share: Drafter, config: DrafterConfig) -> None:
        self.config, self._group, self._share = config, group, share
        self._shards = Shards.even(config.draft_vocab_size, group.size)
        self._logits = np.empty(config.draft_vocab_size, np.float32)
        self._contexts: Contexts
        self._blocks: Sequence[tuple[Any, Any]] = ()
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following():
            for plan in self._group.plans(Decoder(_AnyPlan)):
                self._run(plan)

    def new_contexts(self, slots: int, length: int) -> Contexts:
        self._lead(_NewContexts(slots, length))
        return self

    def extend(self, slot: int, first: int, taps: np.ndarray) -> None:
        if not len(taps) or taps.nbytes != 2 * self.config.tap_width * len(taps):
            raise ValueError(f"taps {taps.shape} are not rows of {self.config.tap_width} values in bf16")
        self._lead(_Extend(slot, first, np.ascontiguousarray(taps).data.cast("B")))

    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> list[tuple[list[Base], Any]]:
        if not all(0 <= anchor < self.config.vocab_size for _, _, anchor in places):
            raise ValueError("a token id is outside the vocabulary")
        self._lead(_Blocks(list(places), list(depths)))
        return [([(n, j) for j in range(len(hidden))], hidden) for n, (_, hidden) in enumerate(self._blocks)]

    def best_logits(self, base: Base, previous: list[int], count: int, also: int) -> np.ndarray:
        """See `draft_shards.merge_best`. previous: the anchor, and the drafts before this one."""
        self._lead(_Step(base, previous, count, also))
        return self._logits

    def step_logits(self, base: Base, previous: int) -> np.ndarray:
        return self.best_logits(base, [previous], 0, -1)

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        return self._share.confidence_logit(hidden, previous)

    def _lead(self, plan: _AnyPlan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _AnyPlan) -> None:
        match plan:
            case _NewContexts(slots, length):
                self._contexts = self._share.new_contexts(slots, length)
            case _Extend(slot, first, taps):
                rows = np.require(np.frombuffer(taps, np.uint16), requirements="A")  # a message aligns nothing
                self._contexts.extend(slot, first, rows.reshape(-1, self.config.tap_width))
            case _Blocks(places, depths):
                self._blocks = self._contexts.blocks(places, depths)
            case _Step((block, j), previous, count, also):
                base, hidden = self._blocks[block]
                if self.config.markov_head == "vanilla":
                    own = self._share.step_logits(base[j], previous[-1])
                else:
                    own = cast(SteeredDrafter, self._share).steered_logits(base[j], hidden[: j + 1], previous)
                merge_best(self._group, self._shards, own, count, also, self._logits)
