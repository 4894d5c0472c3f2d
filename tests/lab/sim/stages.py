"""Pipeline stages: the production `Pipeline`, its relay and links, and the followers' loop, around toy layers.

Each group cuts the layers anew. Besides what `ranks` checks, rank 0 must blame a pipeline stage that a fault has hit.

A stage must get exactly the rows that are due, and no request may fail when a stage is lost.

In three worlds of seventeen, the ranks are pipeline stages. A world whose number modulo 17 is 7 has two, one with 13
has three, and one with 16 has four. So `dspark sim --seed 1 --world 16 --rounds 1000`, with the faults of ranks as its
`--kinds`, runs four stages under frequent faults.
"""

from itertools import pairwise
from random import Random
from typing import Any, cast

from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark_spark.stages.follower import follow
from dspark_spark.stages.pipeline import Pipeline
from tests.lab.sim.ranks import Ranks
from tests.lab.sim.toy_stage import GroupRecord, ToyStageEngine

MICRO_BATCH_US = (50, 2000)
"""The range of a pipeline stage's time for a micro-batch. It varies, so that the stages wait for each other in turn."""


class PipelineStages(Ranks):
    """Groups in which each rank has a range of layers. `rng` draws the cuts and times, and `Ranks` takes the rest."""

    answers_are_messages = True

    def __init__(self, *arguments: Any, rng: Random) -> None:
        super().__init__(*arguments)
        self._rng = rng
        self._record = GroupRecord(number=0)
        self._hurt_ranks: set[int] = set()

    def form(self) -> Target:
        self._record = GroupRecord(self._record.number + 1)
        self._hurt_ranks = set()
        return super().form()

    def _lead(self, group: RankGroup) -> Target:
        layer_count = self._target.config.layers
        cuts = sorted(self._rng.sample(range(1, layer_count), group.size - 1))
        self._trace.emit("cuts", self._name, *cuts)
        layers = [range(start, stop) for start, stop in pairwise([0, *cuts, layer_count])]
        return Pipeline(group).load(self._make_engine(0), self._options.context_max, layers)

    def _follow(self, group: RankGroup) -> None:
        follow(group, self._make_engine(group.rank))

    def _make_engine(self, rank: int) -> PackedEngine:
        target = self._target.copy_for_rank(rank, lambda: self._has_ended)
        engine = ToyStageEngine(target, self._record, self._options, self._ledger, lambda: self._compute(rank))
        return cast(PackedEngine, engine)

    def _compute(self, rank: int) -> None:
        """Take a pipeline stage's time for one micro-batch."""
        duration_s = self._rng.randint(*MICRO_BATCH_US) / 1e6
        if rank == 0:
            self._system.sleep(duration_s)
            return
        follower = self.followers[rank - 1]
        follower.system.sleep(duration_s)
        follower.delay_pass()

    def _check_end(self, group: RankGroup, reason: str) -> None:
        """Check also whom rank 0 blames. It may learn of the end late, so a rank that was hurt by then counts too."""
        super()._check_end(group, reason)
        self._hurt_ranks.update(follower.rank for follower in self.followers if follower.is_hurt)
        blamed_rank = group.heartbeats.rank_at_fault
        if group.rank == 0 and blamed_rank not in self._hurt_ranks:
            detail = f"rank 0 blames rank {blamed_rank}, but faults have hit {sorted(self._hurt_ranks)}: {reason}"
            self._ledger.violate("unexplained", detail)
