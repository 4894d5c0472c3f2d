"""Makes a group of tensor-parallel ranks look like one `Target` model to the engine, which runs only on rank 0.

Rank 0 *leads*: it turns each call into a *plan*, a message that all ranks execute on their *share* (shard) of the
model. The other ranks *follow*. `sampler` says which ranks compute which logits, as `TensorParallelRank` explains.
"""

import hashlib
import math
from collections.abc import Callable, Sequence
from copy import replace
from typing import cast

import numpy as np
from msgspec.msgpack import Decoder

from dspark.models.config import DecoderConfig
from dspark.models.description import ModelDescription
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.shares import RankShare
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, Logits, SavingTarget, Segment, Target
from dspark.parallel.group import RankGroup
from dspark.sampling.row import Int64s
from dspark.sampling.target_shards import ShardError, VocabularyShards
from dspark.targets.checkpoints import Checkpoint, CheckpointError
from dspark_spark.ranks import plans, reloading, stored_shares
from dspark_spark.ranks.cache_leader import CacheHandle, CacheLeader
from dspark_spark.ranks.judging import GroupLogits
from dspark_spark.ranks.plan_checks import PlanChecker, PlanError
from dspark_spark.ranks.rank import REPLICATED, VOCABULARY, TensorParallelRank, end_group_on_invalid_data

Loader = Callable[[int, RankShare], Target]
"""A function that loads a rank's share of the model. Its first argument is the maximum number of positions."""


def lead(group: RankGroup, config: DecoderConfig, sampler: str, load: Loader, positions: int) -> Target:
    """Load the target on rank 0, and return it once all ranks have loaded and computed one token's logits."""
    target = GroupTarget(*load_as_leader(group, config, sampler, load, positions))
    target.forward(target.new_cache(slots=1, length=1), [Segment(slot=0, start=0, tokens=[0])])
    return target


def load_as_leader(
    group: RankGroup, config: DecoderConfig, sampler: str, load: Loader, positions: int
) -> tuple[TensorParallelRank, ModelDescription, reloading.PartLoader]:
    """Make all ranks load their shares, and return the arguments of a `GroupTarget`."""
    with group.together(plans.Load(positions)), end_group_on_invalid_data(group):
        return _load(group, config, sampler, load, positions)


def follow(
    group: RankGroup,
    config: DecoderConfig,
    sampler: str,
    load: Loader,
    max_bytes: float = math.inf,
    reloading_engine: ModelEngine | None = None,
    run_gpu_plan: Callable[[TensorParallelRank, plans.GpuPlan], None] | None = None,
) -> None:
    """Load the target on a rank other than 0, and run rank 0's plans until it stops. Raises GroupBrokenError.

    `max_bytes` limits the memory that rank 0 may take here besides the weights. Only with the `reloading_engine`,
    which is the one behind `load`, may rank 0 name a checkpoint on this machine for new weights. A rank of the
    engine `cuda` gives `run_gpu_plan`.
    """
    with group.following(), end_group_on_invalid_data(group):
        load_plan = next(group.plans(Decoder(plans.Load)), None)
        if load_plan is None:
            return
        rank, _, load_share = _load(group, config, sampler, load, load_plan.max_positions)
        checker = PlanChecker(rank.model.description, config.vocab_size, max_bytes)
        for plan in group.plans(Decoder(plans.Plan)):
            checker.admit(plan)
            if isinstance(plan, plans.ReloadWeights):
                reloading.reload_on_rank(group, plan, reloading_engine, rank.model, load_share)
                continue
            try:
                if run_gpu_plan is not None and isinstance(plan, plans.GpuPlan):
                    run_gpu_plan(rank, plan)
                else:
                    _run_plan(rank, plan)
            except ShardError:
                raise
            except ValueError as error:  # only the model knows some rules, such as how far a state can roll back
                raise PlanError(f"rank 0 has sent a plan that the model refuses: {error}") from error


def _run_plan(rank: TensorParallelRank, plan: plans.Plan) -> None:
    match plan:
        case plans.Forward():
            rank.forward(plan)
        case plans.Answer(queries):
            rank.answer(queries)
        case plans.Fetch(rows):
            rank.fetch(rows)
        case plans.Collect(name):
            stored_shares.collect(rank.group, rank.saved[name])
        case plans.Distribute():
            rank.restore_stored(plan)
        case plans.GatherExchangeTimes():
            rank.gather_exchange_times()
        case _:
            rank.change_cache(cast(plans.CachePlan, plan))


def _load(
    group: RankGroup, config: DecoderConfig, sampler: str, load: Loader, positions: int
) -> tuple[TensorParallelRank, ModelDescription, reloading.PartLoader]:
    """Load this rank's share, and wait for the others.

    Return the rank, the description of the whole group, and the function that loads the same share of a checkpoint.
    """
    share = RankShare.of(config, group, whole_head=sampler != VOCABULARY, compact=group.compact, weights=group.weights)
    model = load(positions, share)
    group.start()
    description = _describe_group(group, config, share, model.description)
    rank = TensorParallelRank(group, model, VocabularyShards(tuple(share.vocab_bounds)), sampler)
    return rank, description, lambda engine: engine.load(positions, share)


def _describe_group(
    group: RankGroup, config: DecoderConfig, share: RankShare, local_description: ModelDescription
) -> ModelDescription:
    """Return the description of the whole group, with the sizes of all ranks' KV entries added up.

    Its `layout`, the fingerprint that stored prefixes must match, covers all that decides the bits on any rank.
    """
    arithmetic = (local_description.layout, group.backend, share.compact, share.weights, share.heads, share.mlp)
    digest = int.from_bytes(hashlib.blake2b(repr(arithmetic).encode(), digest_size=7).digest())  # it fits an int64
    local_facts = np.array([local_description.position_bytes, local_description.saved_state_bytes, digest], np.int64)
    facts_of_ranks: Int64s = group.all_gather(local_facts)
    position_bytes, state_bytes, digests = facts_of_ranks.T.tolist()
    # Every rank holds at least one head of each kind, so no two shares differ by a larger factor than the head count.
    max_ratio = max(config.heads, config.delta_net.value_heads if config.delta_net else 0)
    for sizes in (position_bytes, state_bytes):
        if not 0 <= min(sizes) <= max(sizes) <= max_ratio * sizes[group.rank]:
            raise ShardError("another rank has announced an impossible size of its KV cache")
    return replace(
        local_description,
        vocab_size=config.vocab_size,
        position_bytes=sum(position_bytes),
        saved_state_bytes=sum(state_bytes),
        layout=f"{local_description.layout}; ranks {digests}" if local_description.layout else "",
        has_group_layout=True,
    )


class GroupTarget(CacheLeader):
    """The `Target` that rank 0's engine uses. Every method raises GroupBrokenError once a rank has failed."""

    def __init__(
        self, rank: TensorParallelRank, description: ModelDescription, load_share: reloading.PartLoader
    ) -> None:
        super().__init__(rank.group, rank, description)
        self._rank = rank
        self._load_share = load_share

    def reload_weights(self, checkpoint: Checkpoint) -> None:
        """Give all ranks the checkpoint's weights, or else none of them. Raises CheckpointError."""
        plan = plans.ReloadWeights(str(checkpoint.folder), checkpoint.weights_digest)
        with self._rank.leading(plan):
            refusal = reloading.reload_on_rank(self._group, plan, checkpoint.engine, self._rank.model, self._load_share)
        if refusal:
            raise CheckpointError(refusal)

    def report_waits(self, on_wait: Callable[[], None]) -> None:
        """Call `on_wait` whenever an exchange between ranks advances, since its total time has no limit."""
        group = self._group
        group.on_torch_collective = on_wait
        group.on_excused_wait = on_wait
        for connection in group.connections:
            connection.on_receive = on_wait

    def outlast_silence_while(self, is_idle: Callable[[], bool]) -> None:
        """Wait beyond the step deadline for an unresponsive machine, as long as `is_idle` returns True."""
        self._group.is_idle = is_idle

    def gather_exchange_times(self) -> list[float]:
        """Return the seconds that each rank has spent exchanging data. This is for two ranks over TCP."""
        with self._rank.leading(plans.GatherExchangeTimes()):
            return self._rank.gather_exchange_times()

    def saved_bytes(self, cache: CacheHandle, count: int) -> int:
        """Return the size of `count` offloaded KV entries, summed over all ranks."""
        model = cast(SavingTarget, self._rank.model)
        local_bytes = model.saved_bytes(self._rank.caches[cache.name], count)
        return local_bytes * self.description.position_bytes // max(1, model.description.position_bytes)

    def forward(
        self,
        cache: CacheHandle,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """Run a pass on all ranks. The logits stay on their ranks as `GroupLogits`, unless rank 0 computes them all."""
        rows = range(sum(len(segment.tokens) for segment in segments)) if logit_rows is None else logit_rows
        plan = plans.Forward(cache.name, list(segments), list(rows))
        with self._rank.leading(plan):
            result = self._rank.forward(plan, tap_layers)
        if self._rank.sampler == REPLICATED:
            return result
        return ForwardResult(cast(Logits, GroupLogits(self._rank, range(len(rows)))), result.taps)

    def collect(self, name: int, max_share_bytes: int, *, is_state: bool) -> Saved:
        with self._rank.leading(plans.Collect(name)):
            return stored_shares.collect(self._group, self._rank.saved[name], max_share_bytes)

    def _restore_stored(self, plan: plans.RestoreRows | plans.RestoreState, stored: Saved) -> bool:
        shares = stored_shares.split_shares(stored, self._group.size)
        distribute = plans.Distribute(plan, [[array.nbytes for array in share] for share in shares])
        with self._rank.leading(distribute):
            return self._rank.restore_stored(distribute, shares)

    def _change(self, plan: plans.CachePlan) -> None:
        with self._rank.leading(plan):
            self._rank.change_cache(plan)
