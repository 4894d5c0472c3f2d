"""The served verification on vocabulary shards, as Tiers 0 and 1 run it, and wrong ways to choose a shard.

Purpose: ``group_verification`` must find the distribution of the whole row.

Invariants: ranks are threads of this process; a mutant replaces how the shard, or the token in it, is chosen.

It never serves.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np

from dspark.sampling.collectives import SamplingRankGroup
from dspark.sampling.group_verification import ShardedRound, TicketsAt, verify_rounds
from dspark.sampling.logit_edits import BlockStates, EditState
from dspark.sampling.philox import Domain
from dspark.sampling.processors import SamplingPolicy
from dspark.sampling.row import Float32s, Int64s
from dspark.sampling.target_shards import LogitShard, Query, VocabularyShards
from dspark.sampling.tickets import TOTAL, accepts
from dspark.sampling.verify import Draws, LastTokenKind, RoundVerdict, verify_ratio
from tests.lab.local_group import LocalGroup
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.toys import Case, Toy, joint_distribution

Rank = Callable[[VocabularyShards, Case, Draws], RoundVerdict]
"""Rank 0's verdict on a case whose target rows are split."""
Locate = Callable[[Sequence[int], int], tuple[int, int]]
Totals = Callable[[list[int]], list[int]]


class LogitsOnThreads:
    """The ``ShardedLogits`` of whole ``rows``, whose ranks are threads. Queries are encoded as on a link.

    Tier 0 repeats the same queries for thousands of random numbers, so ``answers`` remembers the answer to each history
    of queries. Objects with the same rows and shards may share it.
    """

    def __init__(
        self,
        rows: Sequence[Float32s],
        shards: VocabularyShards,
        total: int = TOTAL,
        answers: dict[tuple[bytes, ...], list[Any]] | None = None,
    ) -> None:
        self.vocab = shards.vocab
        self.fetched_rows: list[int] = []
        self._rows = rows
        self._shards = shards
        self._total = total
        self._answers = {} if answers is None else answers
        self._history: tuple[bytes, ...] = ()

    def ask(self, queries: Sequence[Query]) -> list[Any]:
        self._history += (msgspec.msgpack.encode(queries),)
        if self._history not in self._answers:
            self._answers[self._history] = LocalGroup(len(self._shards.bounds) - 1).run(self._replay)[0]
        return self._answers[self._history]

    def fetch_row(self, row: int) -> Float32s:
        self.fetched_rows.append(row)
        return self._rows[row]

    def _replay(self, group: SamplingRankGroup) -> list[Any]:
        local = self._shards.of(group.rank)
        parts = [row[local.start : local.stop] for row in self._rows]
        shard = LogitShard(group, [self._shards] * len(parts), parts.__getitem__, self._total)
        answers = [shard.answer(msgspec.msgpack.decode(queries, type=list[Query])) for queries in self._history]
        return answers[-1]


def sharded_tickets(logits: LogitsOnThreads, policy: SamplingPolicy, state: EditState | None = None) -> Int64s | None:
    """Return the tickets of the first row that a rule sees which reads every token, or None if the row has none."""
    seen = []

    def look(tickets_at: TicketsAt) -> RoundVerdict:
        seen.append(tickets_at(0))
        return RoundVerdict(0, 0, LastTokenKind.BONUS)

    verify_rounds(logits, [ShardedRound(0, policy, BlockStates(state, ()), (), [np.arange(logits.vocab)], look)])
    return seen[-1] if seen else None


@lru_cache(maxsize=64)
def _answers_for(
    toy: Toy, shards: VocabularyShards, prefix: Prefix, tokens: Prefix
) -> dict[tuple[bytes, ...], list[Any]]:
    return {}


def production_rank(shards: VocabularyShards, case: Case, draws: Draws) -> RoundVerdict:
    """Run the code that serves. On a small grid, a truncated row must have a single survivor."""
    toy = case.toy
    rows = [toy.target_logits(case.prefix + case.tokens[:index]) for index in range(len(case.tokens) + 1)]
    logits = LogitsOnThreads(rows, shards, case.grid.total, _answers_for(toy, shards, case.prefix, case.tokens))

    def rule(tickets_at: TicketsAt) -> RoundVerdict:
        def on_grid(index: int) -> Int64s:
            return tickets_at(index) // (TOTAL // case.grid.total if toy.policy.truncates else 1)

        return verify_ratio(on_grid, case.rows, case.tokens, case.anchor_position, draws, case.grid)

    supports = [row.ids for row in case.rows]
    round_ = ShardedRound(0, toy.policy, BlockStates(None, case.tokens), case.tokens, supports, rule)
    (verdict,) = verify_rounds(logits, [round_])
    if verdict is None:
        raise RuntimeError("the ranks reached no verdict")
    return verdict


def sharded_distribution(
    toy: Toy, bounds: tuple[int, ...], depth: int, length: int, rank: Rank
) -> SequenceDistribution:
    """Return the joint distribution that rank 0 finds."""
    return joint_distribution(toy, depth, length, lambda case, draws: rank(VocabularyShards(bounds), case, draws))


def _everything(totals: list[int]) -> list[int]:
    return totals


def _locate(totals: Sequence[int], chosen: int) -> tuple[int, int]:
    """Return the shard that holds unit ``chosen`` of the mass, and the unit within that shard."""
    rest = chosen
    for rank, total in enumerate(totals):
        if rest < total:
            return rank, rest
        rest -= total
    raise ValueError(f"unit {chosen} is outside a mass of {sum(totals)}")


@dataclass(frozen=True)
class ShardParts:
    """A round that draws first a shard and then a token in it, as the served one does with spans.

    ``locate`` finds the shard of a unit of mass, and ``residual_totals`` says which shards' residuals count.
    """

    locate: Locate = _locate
    residual_totals: Totals = _everything

    def __call__(self, shards: VocabularyShards, case: Case, draws: Draws) -> RoundVerdict:
        for index, (row, token) in enumerate(zip(case.rows, case.tokens, strict=True)):
            position = case.anchor_position + 1 + index
            tickets = case.tickets_at(index)
            if not accepts(draws.draw64(Domain.ACCEPTANCE, position), row.count(token), tickets[token], case.grid):
                counts = np.array([row.count(other) for other in range(shards.vocab)], dtype=np.int64)
                masses = np.maximum(tickets - counts * case.grid.scale, 0)
                coin = draws.draw64(Domain.CORRECTION, position)
                return RoundVerdict(
                    index, self._pick(shards, masses, self.residual_totals, coin, case), LastTokenKind.CORRECTION
                )
        depth = len(case.tokens)
        coin = draws.draw64(Domain.BONUS, case.anchor_position + 1 + depth)
        return RoundVerdict(
            depth, self._pick(shards, case.tickets_at(depth), _everything, coin, case), LastTokenKind.BONUS
        )

    def _pick(self, shards: VocabularyShards, masses: Int64s, count: Totals, coin: int, case: Case) -> int:
        parts = [masses[start:stop] for start, stop in pairwise(shards.bounds)]
        totals = count([int(part.sum()) for part in parts])
        owner, rest = self.locate(totals, coin * sum(totals) // case.grid.coin)
        place = int(parts[owner].cumsum().searchsorted(rest, side="right"))
        return min(shards.of(owner).start + place, shards.vocab - 1)


def _first_with_mass(totals: list[int]) -> list[int]:
    """The residual of the first shard that has any; the others' is forgotten."""
    first = next(rank for rank, total in enumerate(totals) if total)
    return [total if rank == first else 0 for rank, total in enumerate(totals)]


def _by_float(totals: Sequence[int], chosen: int) -> tuple[int, int]:
    """The shard from FP64 sums; its own unit, kept inside it."""
    reached = 0
    for rank, total in enumerate(totals):
        if float(chosen) < float(reached + total):
            return rank, max(chosen - reached, 0)
        reached += total
    return len(totals) - 1, totals[-1] - 1


def _not_strict(totals: Sequence[int], chosen: int) -> tuple[int, int]:
    """``<=`` where ``<`` belongs: a shard without mass takes unit 0."""
    rest = chosen
    for rank, total in enumerate(totals):
        if rest <= total:
            return rank, rest
        rest -= total
    return len(totals) - 1, rest


SHARD_MUTANTS: dict[str, Rank] = {
    "residual on one shard only": ShardParts(residual_totals=_first_with_mass),
    "shard chosen by a float": ShardParts(locate=_by_float),
    "shard without mass can be chosen": ShardParts(locate=_not_strict),
}
SHARD_EQUIVALENTS: dict[str, Rank] = {"sharded round in parts": ShardParts()}
