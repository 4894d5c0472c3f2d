"""Verifies draft tokens against logits that are sharded over tensor-parallel ranks, without gathering them.

A *row* is the logits of one position, and a `RequestRows` is a request with its draft tokens and its first row. Greedy
requests are mostly decided by the argmaxes that the forward pass returns. For the others, rank 0 sends small queries to
all ranks (see `dspark.sampling.group_verification`). *Tickets* are the target's probabilities as integers.
"""

from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from typing import Any, cast

from dspark.models.segments import Logits
from dspark.sampling.block_verification import verify_block
from dspark.sampling.grammar import GrammarError
from dspark.sampling.group_verification import ShardedRound, TicketsAt, verify_rounds
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.target_shards import Query
from dspark.sampling.verify import RoundVerdict, verify_greedy, verify_match, verify_ratio
from dspark.startup.speculative import RejectionMethod
from dspark_proto import Lane
from dspark_spark.engine.split_logits import RequestRows, SplitLogits
from dspark_spark.ranks.plans import Answer, Fetch
from dspark_spark.ranks.rank import TensorParallelRank


@dataclass(frozen=True)
class GroupLogits(SplitLogits):
    """A view of some `rows` of the last pass. It also implements `ShardedLogits`, whose rows are those of the pass."""

    rank: TensorParallelRank
    rows: range

    @property
    def vocab(self) -> int:
        return self.rank.vocab

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int | slice) -> SplitLogits | Logits:
        if isinstance(index, slice):
            return replace(self, rows=self.rows[index])
        return self.fetch_row(self.rows[index])

    def __array__(self, dtype: object = None, copy: bool | None = None) -> Logits:
        return self._fetch(list(self.rows))

    def ask(self, queries: Sequence[Query]) -> list[Any]:
        with self.rank.leading(Answer(list(queries))):
            return self.rank.answer(queries)

    def fetch_row(self, row: int) -> Logits:
        return cast(Logits, self._fetch([row])[0])

    def verify(self, rounds: Sequence[RequestRows], method: RejectionMethod) -> dict[int, RoundVerdict | None]:
        verdicts: dict[int, RoundVerdict | None] = {}
        undecided_rounds: dict[int, ShardedRound] = {}
        for sequence, proposal, row in rounds:
            with suppress(GrammarError):  # without a verdict, the engine verifies on whole rows and reports the error
                round_ = _describe_round((sequence, proposal, self.rows[row]), method)
                argmax_ids = self.rank.best[round_.first_row :][: len(round_.drafts) + 1]
                if -1 in argmax_ids:  # a row without a finite maximum gets no verdict either
                    continue
                if sequence.greedy and (verdict := _verify_by_argmax(round_, argmax_ids)):
                    verdicts[sequence.slot] = verdict
                else:
                    undecided_rounds[sequence.slot] = round_
        if undecided_rounds:
            verdicts.update(zip(undecided_rounds, verify_rounds(self, list(undecided_rounds.values())), strict=True))
        return verdicts

    def _fetch(self, rows: list[int]) -> Logits:
        with self.rank.leading(Fetch(rows)):
            return self.rank.fetch(rows)


def _verify_by_argmax(round_: ShardedRound, argmax_ids: list[int]) -> RoundVerdict | None:
    """Verify a greedy round by the unedited argmaxes. Return None if a penalty, bias or ban may change one of them."""
    verdict = verify_greedy(argmax_ids, round_.drafts)
    for index in range(verdict.accepted + 1):
        state = round_.states.at(index)
        if state is not None and (not state.only_bans or state.bans(argmax_ids[index])):
            return None
    return verdict


def _describe_round(round_: RequestRows, method: RejectionMethod) -> ShardedRound:
    """Return what `verify_rounds` needs of a round, including the rule of the request's acceptance mode."""
    sequence, proposal, first_row = round_
    drafts = proposal.tokens if proposal else []
    uses_ratio = not sequence.greedy and sequence.lane is not Lane.MATCH  # rejection sampling
    draft_rows = proposal.rows if proposal and uses_ratio else []

    def rule(tickets_at: TicketsAt) -> RoundVerdict:
        if proposal is None or not uses_ratio:
            # Without drafts this is a plain sample of the target, and on one-hot rows it is the greedy rule.
            return verify_match(tickets_at, drafts, sequence.anchor_position, sequence.keys())
        verify = verify_block if method == "block" else verify_ratio
        return verify(tickets_at, draft_rows, drafts, sequence.anchor_position, sequence.keys())

    states = BlockStates(sequence.edit_state(), drafts)
    return ShardedRound(first_row, sequence.policy, states, drafts, [row.ids for row in draft_rows], rule)
