"""From target logits to committed tokens: judge a proposal, or sample without one.

Greedy requests compare argmaxes, the others integer rows; no float crosses a decision. Rows are edited and processed
one by one, as far as the judgement gets: token by token to the first rejection, as a block to the last draft.
A row that defines no distribution raises, which ends that request alone.
"""

from __future__ import annotations

import math
from collections.abc import Sequence as Tokens

from dspark.models.segments import Logits
from dspark.sampling.block_verification import verify_block
from dspark.sampling.dyadic import Int64s
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.processors import LogitsError, NothingLeftError, greedy_token, target_row
from dspark.sampling.tickets import one_hot_tickets
from dspark.sampling.verify import sample_target_only, verify_greedy, verify_match, verify_ratio
from dspark.startup.speculative import RejectionMethod
from dspark_proto import Lane
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence


class TargetRows:
    """The target's rows behind the committed tokens and 0, 1 .. drafts. logits: [depth + 1, vocab].

    dead_end: the first row behind a draft in which the request's edits allow nothing. That must not fail the request
    yet: the draft may be rejected, or may end the text. Any fixed row can stand in, as long as no token comes from it.
    """

    def __init__(self, sequence: Sequence, logits: Logits, drafts: Tokens[int]) -> None:
        self._policy = sequence.policy
        self._logits = logits
        self._states = BlockStates(sequence.edit_state(), drafts)
        self._drafts = drafts
        self.dead_end = len(drafts) + 1

    def tickets_at(self, index: int) -> Int64s:
        """Row `index` as tickets. Raises LogitsError."""
        try:
            if index < self.dead_end:
                return target_row(self._logits[index], self._policy, self._states.at(index))
        except (NothingLeftError, GrammarError) as error:
            self._end_at(index, error)
        return one_hot_tickets(self._logits[index].size, 0)

    def best(self) -> list[int]:
        """Edited argmax of each row, up to the first that is not the draft behind it. Raises LogitsError."""
        chosen: list[int] = []
        for index, draft in enumerate([*self._drafts, None]):
            try:
                chosen.append(greedy_token(self._logits[index], self._states.at(index)))
            except (NothingLeftError, GrammarError) as error:
                self._end_at(index, error)
                break
            if chosen[-1] != draft:
                break
        return chosen

    def _end_at(self, index: int, error: Exception) -> None:
        if index == 0:
            raise error
        self.dead_end = index


def judge(sequence: Sequence, logits: Logits, proposal: Proposal, method: RejectionMethod = "block") -> tuple[int, int]:
    """Drafts accepted, and the token after them. logits: [depth + 1, vocab].

    method: the rule of the ratio lane; the others have one each.

    Raises LogitsError, and ResidualIdentityError when p or q do not add up.
    """
    drafts = proposal.tokens
    if sequence.greedy:
        best = argmax(logits, drafts) if sequence.edits is None else TargetRows(sequence, logits, drafts).best()
        verdict = verify_greedy(best, drafts[: len(best) - 1])
        return verdict.accepted, verdict.token
    rows = TargetRows(sequence, logits, drafts)
    if sequence.lane is Lane.MATCH:
        verdict = verify_match(rows.tickets_at, drafts, sequence.anchor_position, sequence.keys())
    else:
        verify = verify_block if method == "block" else verify_ratio
        verdict = verify(rows.tickets_at, proposal.rows, drafts, sequence.anchor_position, sequence.keys())
    if verdict.accepted >= rows.dead_end:
        return rows.dead_end - 1, drafts[rows.dead_end - 1]
    return verdict.accepted, verdict.token


def sample(sequence: Sequence, logits: Logits) -> int:
    """The next token from the target alone. logits: [1, vocab]. Raises LogitsError."""
    if sequence.greedy:
        return argmax(logits)[0] if sequence.edits is None else TargetRows(sequence, logits, ()).best()[0]
    tickets = TargetRows(sequence, logits, ()).tickets_at(0)
    return sample_target_only(tickets, len(sequence.tokens), sequence.keys())


def argmax(logits: Logits, drafts: Tokens[int] = ()) -> list[int]:
    """Argmax of each unedited row, lowest id on ties, up to the first that is not the draft after it.

    Raises LogitsError when one of these rows has no finite maximum.
    """
    chosen: list[int] = []
    for index, draft in enumerate([*drafts, None]):
        token = int(logits[index].argmax())  # numpy takes a NaN for the maximum
        if not math.isfinite(logits.item(index, token)):
            raise LogitsError("the target's logits are not finite")
        chosen.append(token)
        if token != draft:
            break
    return chosen
