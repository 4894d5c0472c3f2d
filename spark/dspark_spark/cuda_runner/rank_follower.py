"""A rank above 0 of a tensor-parallel group on the engine `cuda`. `rank_leader` explains how the work is divided."""

from collections.abc import Callable
from copy import replace
from functools import partial
from typing import cast

import numpy as np
import torch

from dspark.models.engines.on_cuda.engine import CudaEngine
from dspark.models.engines.on_cuda.gpu_ranks import GpuRanks
from dspark.models.engines.on_cuda.mirror import JointUpload
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS, pad_count
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.parallel.group import RankGroup
from dspark.startup import memory
from dspark.startup.memory_use import CacheShape
from dspark.startup.paged_plan import fit_follower_pool
from dspark_spark.ranks import group_target, plans
from dspark_spark.ranks.rank import REPLICATED, TensorParallelRank


def follow(group: RankGroup, engine: CudaEngine) -> None:
    """Load this rank's share, and run rank 0's plans until it stops. Raises GroupBrokenError."""
    follower = _Follower(group, engine)
    with torch.cuda.device(engine.options.device):
        group_target.follow(
            group, engine.source.config, REPLICATED, engine.load, reloading_engine=engine, run_gpu_plan=follower.run
        )


class _Follower:
    """Executes the plans that only the engine `cuda` has."""

    def __init__(self, group: RankGroup, engine: CudaEngine) -> None:
        self._group = group
        self._device = engine.options.device
        self._footprint = engine.rank_footprint(group.rank)

    @torch.inference_mode()
    def run(self, rank: TensorParallelRank, plan: plans.GpuPlan) -> None:
        group = self._group
        match plan:
            case plans.FitPool():
                group.all_gather(np.array([self._count_pool_tokens(plan)], np.int64))
                group.heartbeats.expect_within(group.load_silence_s)  # rank 0 now loads its drafter and its sampler
            case plans.BeginRounds():
                group.heartbeats.expect_within(group.step_deadline_s)
                self._cache_name = plan.cache
                self._passes = _Passes(cast(PagedTarget, rank.model).decoder, plan)
            case plans.Round():
                self._passes.run(rank.caches[self._cache_name], plan)
                # There is nothing to do until rank 0 has sampled, and a failed GPU is thus reported by its own rank.
                torch.cuda.synchronize()
                group.check()

    def _count_pool_tokens(self, plan: plans.FitPool) -> int:
        torch.cuda.empty_cache()
        footprint = replace(self._footprint, micro_batch_tokens=plan.max_prefill_tokens)
        free = memory.memory_for([footprint], self._device)
        total_bytes = memory.free_memory(self._device, total=True)
        return fit_follower_pool(footprint, CacheShape(plan.slots, plan.length, plan.pool), free, total_bytes)


class _Passes:
    """The buffers and graphs for the passes of `decoder` over one KV cache. Their collectives match rank 0's."""

    def __init__(self, decoder: PagedDecoder, plan: plans.BeginRounds) -> None:
        network = decoder.network
        self._decoder = decoder
        self._uses_graphs = plan.uses_graphs
        self._graphs = StepGraphs(network.device)
        self._inputs = JointUpload(network.device)
        self._batch = decoder.new_batch(plan.max_pass_tokens)
        self._ngram_embeddings: torch.Tensor | None = None
        if (look_up := decoder.ngram_lookup) and look_up.is_on_disk:
            sizes = plan.max_pass_tokens, look_up.config.width
            self._ngram_embeddings = torch.zeros(sizes, dtype=network.dtype, device=network.device)

    def run(self, cache: PagedKVCache, plan: plans.Round) -> None:
        token_count = pad_count(plan.token_count)
        segments = SegmentArrays.reserving(cache, plan.segments)
        with self._inputs.open():
            self._batch.stage(cache, segments, token_count)
        self._run_part("share_ids", self._receive_ids, token_count)
        if (look_up := self._decoder.ngram_lookup) and self._ngram_embeddings is not None:
            windows = self._decoder.find_ngram_windows(cache, self._batch.read(token_count))
            self._ngram_embeddings[:token_count] = look_up(windows)
        self._run_part("forward", partial(self._forward, cache), token_count)

    def _receive_ids(self, token_count: int) -> None:
        ids = self._batch.ids[:token_count]
        ids.copy_(cast(GpuRanks, self._decoder.ranks).broadcast(ids))

    def _forward(self, cache: PagedKVCache, token_count: int) -> None:
        embeddings = None if self._ngram_embeddings is None else self._ngram_embeddings[:token_count]
        self._decoder.run(cache, self._batch.read(token_count), (), embeddings)

    def _run_part(self, name: str, part: Callable[[int], None], token_count: int) -> None:
        if not self._uses_graphs or token_count > MAX_GRAPH_TOKENS:
            part(token_count)
            return
        with self._graphs.mode("lockstep"):
            self._graphs.run_or_capture((name, token_count), partial(part, token_count))
