"""Distributed verification: each rank verifies a step's drafts on its logits, and all compare verdicts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from dspark.parallel.group import RankGroup
from dspark.sampling import request_shards, target_shards
from dspark.sampling.collectives import Alone, Group
from dspark.sampling.dyadic import Float32s, Int64s, Row
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.processors import LogitsError, target_row
from dspark.sampling.target_shards import Shards
from dspark.sampling.tickets import ResidualIdentityError
from dspark.sampling.verify import Verdict, verify_greedy
from dspark_spark.ranks.plans import Case
from dspark_spark.ranks.rank import REQUESTS, Rank


def judge(rank: Rank, cases: Sequence[Case], states: Sequence[BlockStates] = ()) -> list[Verdict | None]:
    """Return a verdict for each case, or None where its logits define no distribution.

    `states` holds the states of the cases' logit processors, and is given only on rank 0.
    """
    verdicts: list[Verdict | None] = [None] * len(cases)
    rank.expect(case.first_row + index for case in cases for index in range(len(case.drafts) + 1))
    owned = [index for index, case in enumerate(cases) if rank.sampler == REQUESTS and not case.is_edited]
    if owned:
        slots = [cases[index].slot for index in owned]
        outcomes = request_shards.verify_requests(
            rank.group, slots, lambda place: _verify_locally(rank, cases[owned[place]])
        )
        for index, outcome in zip(owned, outcomes, strict=True):
            verdicts[index] = outcome if isinstance(outcome, Verdict) else None
    for index, case in enumerate(cases):
        if index not in owned:
            with suppress(LogitsError, ResidualIdentityError):  # all ranks raise these at the same place
                verdicts[index] = _verify_sharded(rank, case, states[index] if states else None)
    rank.group.agree(np.array([(v.accepted, v.token) if v else (-1, -1) for v in verdicts]), "verdict")
    return verdicts


def _verify_locally(rank: Rank, case: Case) -> Verdict:
    def tickets_at(index: int) -> Int64s:
        return target_row(rank.part(case.first_row + index)[1], case.policy)

    return _by_rule(Alone(), Shards((0, rank.vocab)), tickets_at, case)


def _verify_sharded(rank: Rank, case: Case, states: BlockStates | None) -> Verdict:
    group = rank.group

    def edits(index: int) -> _Edits | None:
        return _Edits(group, states, index) if case.is_edited else None

    def tickets_at(index: int) -> Int64s:
        return target_shards.target_part(group, *rank.part(case.first_row + index), case.policy, edits(index))

    if case.rule != "greedy":
        return _by_rule(group, rank.part(case.first_row)[0], tickets_at, case)
    best: list[int] = []
    while best == case.drafts[: len(best)]:
        best.append(target_shards.greedy_token(group, *rank.part(case.first_row + len(best)), edits(len(best))))
    return verify_greedy(best, case.drafts[: len(best) - 1])


def _by_rule(group: Group, shards: Shards, tickets_at: Callable[[int], Int64s], case: Case) -> Verdict:
    if case.rule == "match":
        return target_shards.verify_match(group, shards, tickets_at, case.drafts, case.anchor_position, case.keys)
    rows = [Row(np.frombuffer(ids, np.int32), np.frombuffer(counts, np.int64)) for ids, counts in case.q]
    verify = target_shards.verify_block if case.rule == "block" else target_shards.verify_ratio
    return verify(group, shards, tickets_at, rows, case.drafts, case.anchor_position, case.keys)


@dataclass(frozen=True, slots=True)
class _Edits:
    """The edits of one row. Only rank 0 has the text and the grammar: it gets the few logits that have a bias or a
    penalty, and answers with their new values and one bit for each banned id.
    """

    group: RankGroup
    states: BlockStates | None
    index: int

    def edit(self, logits: Float32s) -> Float32s:
        """Apply the edits to `logits`, which span the vocabulary and are zero at the ids of other ranks."""
        group = self.group
        state = None
        edited = None
        with suppress(GrammarError):
            state = self.states.at(self.index) if self.states else None
        ids = state.edited_ids() if state else np.empty(0, np.int64)
        if count := int(group.broadcast(np.array([ids.size]), 0)[0]):
            ids = group.broadcast(ids if state else np.zeros(count, np.int64), 0)
            logits[ids] = group.all_gather(logits[ids]).sum(axis=0)
        with suppress(GrammarError):
            edited = state.edit(logits) if state else None
        if edited is None:  # on rank 0 the grammar has failed: with every id banned, all ranks give up together
            edited = np.full_like(logits, -np.inf)
        answer = group.broadcast(np.concatenate((edited[ids].view(np.uint8), np.packbits(edited == -np.inf))), 0)
        if group.rank == 0:
            return edited
        logits[ids] = answer[: 4 * count].view(np.float32)
        np.putmask(logits, np.unpackbits(answer[4 * count :], count=logits.size).view(np.bool_), -np.inf)
        return logits
