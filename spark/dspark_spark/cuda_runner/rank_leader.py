"""Rank 0 of a tensor-parallel group on the engine `cuda`. `rank_follower` has the other ranks.

Every rank holds a share of each layer and of the paged KV cache, and runs each pass in CUDA graphs of its own, with
the collectives inside. Only rank 0 runs the LM head, the sampler and a local drafter, and only it talks to workers.
So no logits travel, and the other ranks know neither requests nor verdicts: a proposal that rank 0 has discarded never
reaches them. The price is that the head is not divided, which adds 8 % to the bytes that rank 0 of two reads for
Qwen3-8B, and less for a larger model. A divided head would need its rows gathered, or a second sampler.

Invariants:

- Each rank numbers its own pages. Rank 0 needs the most, since only it reserves some for a drafter.
- All ranks capture the graph of a pass in the same step, which is the first with its padded size.
- Rank 0 reads a result only after checking the group, because an aborted collective gives garbage and no error.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np

from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.on_cuda.gpu_ranks import GpuRanks
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark.startup.memory_use import CacheShape
from dspark_spark.cuda_runner.device_round import DeviceRound
from dspark_spark.cuda_runner.runner import CudaRunner
from dspark_spark.engine.step import EngineStep
from dspark_spark.ranks import plans
from dspark_spark.ranks.cache_leader import CacheHandle
from dspark_spark.ranks.group_target import GroupTarget, load_as_leader
from dspark_spark.ranks.rank import REPLICATED

logger = logging.getLogger(__name__)


def lead(group: RankGroup, engine: ModelEngine, positions: int) -> PagedGroupTarget:
    """Load the target on all ranks, for `positions` in each slot. The others must run `rank_follower.follow`."""
    return PagedGroupTarget(*load_as_leader(group, engine.source.config, REPLICATED, engine.load, positions))


class PagedGroupTarget(GroupTarget):
    """A group whose ranks each have a `PagedTarget`."""

    @property
    def group(self) -> RankGroup:
        return self._group

    @property
    def local_target(self) -> PagedTarget:
        return cast(PagedTarget, self._rank.model)

    def find_local_cache(self, cache: CacheHandle) -> PagedKVCache:
        return cast(PagedKVCache, self._rank.caches[cache.name])

    def saved_bytes(self, cache: CacheHandle, count: int) -> int:
        """Return the size of `count` offloaded KV entries on all ranks. Rank 0's include those of a local drafter."""
        local = self.local_target
        other_position_bytes = self.description.position_bytes - local.description.position_bytes
        return local.saved_bytes(self.find_local_cache(cache), count) + count * other_position_bytes

    def fit_pool(self, planned: CacheShape, max_prefill_tokens: int) -> int:
        """Return how many tokens of the `planned` KV pool all ranks have room for. Raises UserError if too few.

        Rank 0 has planned from its own GPU, and another may have less memory.
        """
        with self._rank.leading(plans.FitPool(*planned, max_prefill_tokens)):
            tokens_by_rank = self._group.all_gather(np.array([planned.kv_cache_tokens], np.int64)).ravel()
        pool_tokens = int(tokens_by_rank.min())
        shortage = f"{self._group.heartbeats.name(int(tokens_by_rank.argmin()))} has VRAM for {pool_tokens:,} tokens"
        if pool_tokens < planned.max_context:
            raise UserError(
                f"{shortage} of the KV cache, and one request may take {planned.max_context:,}: lower --max-context "
                "or --slots, end what else uses that GPU, or make it rank 0"
            )
        if pool_tokens < planned.kv_cache_tokens:
            logger.warning("the KV cache is smaller than planned, because %s", shortage)
        return pool_tokens


class RankRunner(CudaRunner):
    """The runner of a `PagedGroupTarget`. Any error while it computes ends the group, as the ranks are out of step."""

    def __init__(self, *arguments: Any) -> None:
        # The other ranks would have to learn on their devices how many drafts the round in flight has accepted.
        super().__init__(*arguments, can_overlap=False)

    def attach_target(self, model: Target, kv_cache: CacheHandle) -> None:
        target = cast(PagedGroupTarget, model)
        self._group = target.group
        self._cache_name = kv_cache.name
        super().attach_target(target.local_target, target.find_local_cache(kv_cache))

    def _make_round(self, decoder: PagedDecoder, *arguments: Any, **options: Any) -> DeviceRound:
        assert decoder.ranks is not None
        options["uses_graphs"] &= decoder.ranks.can_capture
        plan = plans.BeginRounds(self._cache_name, options["max_pass_tokens"], options["uses_graphs"])
        with self._group.together(plan):
            return _LeadingRound(self._group, decoder, *arguments, **options)

    def _time_pass(self, text: Sequence[int], token_count: int) -> float:
        with self._group.together(awaits_gpus=True):
            return super()._time_pass(text, token_count)

    def launch(self, step: EngineStep, has_arrivals: Callable[[], bool]) -> None:
        with self._group.together(awaits_gpus=True):
            super().launch(step, has_arrivals)

    def wait(self, step: EngineStep) -> None:
        with self._group.together(awaits_gpus=True):
            super().wait(step)


class _LeadingRound(DeviceRound):
    """A round whose pass the other ranks compute too."""

    def __init__(self, group: RankGroup, decoder: PagedDecoder, *arguments: Any, **options: Any) -> None:
        super().__init__(decoder, *arguments, **options)
        self._group = group

    def stage_pass(self, segments: SegmentArrays, token_count: int, *arguments: Any, **options: Any) -> None:
        with self._group.together(plans.Round(list(segments.source), token_count)):
            super().stage_pass(segments, token_count, *arguments, **options)

    def forward(self) -> None:
        with self._graphs.mode("lockstep"):
            self._run(("share_ids", self._padded_tokens), self._share_ids, self._padded_tokens)
            super().forward()

    def _share_ids(self) -> None:
        """Send the pass's token ids, since only this GPU knows the drafts that it has drawn."""
        cast(GpuRanks, self._decoder.ranks).broadcast(self._batch.ids[: self._padded_tokens])
