"""Runs a DSpark or DFlash drafter on several CPU ranks with tensor parallelism.

Each rank holds some attention heads, a part of the MLP and a range of the draft vocabulary. Only rank 0, the leader,
talks to the verifier and samples. It broadcasts each call of the network as a `_Plan`, which all ranks execute. For
each draft position it sends the tokens so far, and merges every rank's top logits, with ties going to the lowest id.

A *slot* holds one request's context, which is hidden states of the target (*taps*). A *block* is the draft positions
that one pass computes after the anchor. `network.py` describes the methods.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.network import Block, BlockNetwork, DrafterKvCache
from dspark.parallel.group import RankGroup
from dspark.sampling.draft_shards import merge_top_k
from dspark.sampling.target_shards import VocabularyShards


class _Plan(Struct, tag=True, array_like=True):
    """A broadcast call. Each subclass holds the arguments of one method."""


class _NewContexts(_Plan):
    slots: int
    length: int


class _Extend(_Plan):
    slot: int
    first: int
    taps: memoryview


class _Blocks(_Plan):
    places: list[tuple[int, int, int]]  # each request's slot, context length and anchor
    depths: list[int]


class _Step(_Plan):
    """Asks for the `top_k` largest logits after the tokens `previous`, and for the logit of `extra_draft_id`."""

    block_index: int
    previous: list[int]
    top_k: int
    extra_draft_id: int


_AnyPlan = _NewContexts | _Extend | _Blocks | _Step


class ShardedNetwork:
    """A tensor-parallel `BlockNetwork` and its `DrafterKvCache`. `local_network` is this rank's shard.

    The leader calls the network's methods, and every other rank calls `follow`. An exception within a plan ends the
    group, so a verifier's input is checked beforehand.
    """

    def __init__(self, group: RankGroup, local_network: BlockNetwork, config: BlockSizes) -> None:
        self.config = config
        self._group = group
        self._local_network = local_network
        self._shards = VocabularyShards.even(config.draft_vocab_size, group.size)
        self._logits = np.empty(config.draft_vocab_size, np.float32)
        self._contexts: DrafterKvCache
        self._blocks: Sequence[Block] = ()
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following():
            for plan in self._group.plans(Decoder(_AnyPlan)):
                self._run(plan)

    def new_contexts(self, slots: int, length: int) -> DrafterKvCache:
        self._run_on_all_ranks(_NewContexts(slots, length))
        return self

    def extend(self, slot: int, first: int, taps: np.ndarray) -> None:
        if not len(taps) or taps.nbytes != 2 * self.config.tap_width * len(taps):
            raise ValueError(f"taps {taps.shape} are not rows of {self.config.tap_width} values in bf16")
        self._run_on_all_ranks(_Extend(slot, first, np.ascontiguousarray(taps).data.cast("B")))

    def catch_up(self) -> None:
        """Do nothing, which saves a broadcast. Each rank computes its buffered taps in a later `extend` or `blocks`."""

    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> list[Block]:
        """Run the pass on all ranks. Return (block index, hidden states) for each request: the logits stay sharded."""
        if not all(0 <= anchor < self.config.vocab_size for _, _, anchor in places):
            raise ValueError("a token id is outside the vocabulary")
        self._run_on_all_ranks(_Blocks(list(places), list(depths)))
        return [(block_index, hidden) for block_index, (_, hidden) in enumerate(self._blocks)]

    def draft_logits(
        self, block: Block, previous: Sequence[int], top_k: int = 0, extra_draft_id: int = -1
    ) -> np.ndarray:
        """Return the logits. Unless `top_k` is 0, all but each rank's `top_k` largest and `extra_draft_id` are -inf."""
        block_index, _ = block
        self._run_on_all_ranks(_Step(block_index, list(previous), top_k, extra_draft_id))
        return self._logits

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        return self._local_network.confidence_logit(hidden, previous)

    def _run_on_all_ranks(self, plan: _AnyPlan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _AnyPlan) -> None:
        match plan:
            case _NewContexts(slots, length):
                self._contexts = self._local_network.new_contexts(slots, length)
            case _Extend(slot, first, taps):
                rows = np.require(np.frombuffer(taps, np.uint16), requirements="A")  # The message may be unaligned.
                self._contexts.extend(slot, first, rows.reshape(-1, self.config.tap_width))
            case _Blocks(places, depths):
                self._blocks = self._contexts.blocks(places, depths)
            case _Step(block_index, previous, top_k, extra_draft_id):
                shard_logits = self._local_network.draft_logits(self._blocks[block_index], previous)
                merge_top_k(self._group, self._shards, shard_logits, top_k, extra_draft_id, self._logits)
