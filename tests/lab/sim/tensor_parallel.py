"""Two tensor-parallel ranks: the production plans, collectives and sharded sampler, around the toy target."""

from dspark.models.engines.shares import RankShare
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark_spark.ranks import group_target
from tests.lab.sim.ranks import Ranks
from tests.lab.sim.toy_target import add_states


class TensorParallelRanks(Ranks):
    """Groups in which each rank has a share of every layer."""

    answers_are_messages = False

    def _lead(self, group: RankGroup) -> Target:
        options = self._options
        group.connect("tcp", "cpu")
        return group_target.lead(group, self._target.config, options.sampler, self._load, options.context_max)

    def _follow(self, group: RankGroup) -> None:
        group.connect("tcp", "cpu")
        group_target.follow(group, self._target.config, self._options.sampler, self._load)

    def _load(self, _positions: int, share: RankShare) -> Target:
        part = self._target.share(share, self._compute, lambda: self._has_ended)
        return add_states(part, self._options, self._ledger)

    def _compute(self, rank: int) -> None:
        if rank:
            self.followers[rank - 1].delay_pass()
