"""Turns the target's logits into committed tokens, by verifying a proposal or by sampling without one.

A *proposal* is a request's draft tokens for one step. The request's acceptance mode (`Lane`) selects the rule: *greedy*
compares argmaxes, *ratio* is rejection sampling, and *match* accepts a draft if it equals the target's own sample.
Rejection sampling works token by token, or on all drafts jointly (block verification). Distributions are integers
(*tickets*), so no float enters an acceptance test.

A request's *edits* are its penalties, biases, bans and grammar mask. They are applied one position at a time, and only
as far as verification gets. Logits that define no distribution raise an error, which ends only their request.
"""

import math
from collections import abc

from dspark.models.segments import Logits
from dspark.sampling.block_verification import verify_block
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.processors import LogitsError, NothingLeftError, greedy_token, target_row
from dspark.sampling.row import Int64s
from dspark.sampling.tickets import ResidualIdentityError, one_hot_tickets
from dspark.sampling.verify import sample_target_only, verify_greedy, verify_match, verify_ratio
from dspark.startup.speculative import RejectionMethod
from dspark_proto import Lane
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence

REQUEST_ERRORS = (LogitsError, GrammarError, ResidualIdentityError)
"""The errors of sampling that end only their own request."""


class TargetRows:
    """The target's distributions after the committed tokens and 0, 1, ... drafts. `logits` is [depth + 1, vocab].

    `dead_end` is the first index after a draft at which the request's edits allow no token, or else depth + 1. That
    must not fail the request yet, since the draft may be rejected, or may end the text. `tickets_at` returns a
    placeholder from there on, and no token of a placeholder is committed.
    """

    def __init__(self, sequence: Sequence, logits: Logits, drafts: abc.Sequence[int]) -> None:
        self._policy = sequence.policy
        self._logits = logits
        self._states = BlockStates(sequence.edit_state(), drafts)
        self._drafts = drafts
        self.dead_end = len(drafts) + 1

    def tickets_at(self, index: int) -> Int64s:
        """Return the distribution after `index` drafts, in integers. Raises LogitsError."""
        try:
            if index < self.dead_end:
                return target_row(self._logits[index], self._policy, self._states.at(index))
        except (NothingLeftError, GrammarError) as error:
            self._mark_dead_end(index, error)
        return one_hot_tickets(self._logits[index].size, 0)

    def edited_argmaxes(self) -> list[int]:
        """Return the edited argmax of each position, until one differs from its draft. Raises LogitsError."""
        argmax_tokens: list[int] = []
        for index, draft in enumerate([*self._drafts, None]):
            try:
                argmax_tokens.append(greedy_token(self._logits[index], self._states.at(index)))
            except (NothingLeftError, GrammarError) as error:
                self._mark_dead_end(index, error)
                break
            if argmax_tokens[-1] != draft:
                break
        return argmax_tokens

    def _mark_dead_end(self, index: int, error: Exception) -> None:
        if index == 0:
            raise error
        self.dead_end = index


def judge(sequence: Sequence, logits: Logits, proposal: Proposal | None, method: RejectionMethod) -> tuple[int, int]:
    """Return the number of accepted drafts and the token after them, with or without a proposal."""
    if proposal is None:
        return 0, sample(sequence, logits)
    return verify_proposal(sequence, logits, proposal, method)


def verify_proposal(
    sequence: Sequence, logits: Logits, proposal: Proposal, method: RejectionMethod = "block"
) -> tuple[int, int]:
    """Verify a proposal. Return the number of accepted drafts, and the token after them.

    `logits` is [depth + 1, vocab]. `method` selects the rule of the ratio mode, while the other modes have a fixed
    rule. Raises LogitsError, and ResidualIdentityError if a distribution has the wrong total.
    """
    drafts = proposal.tokens
    if sequence.greedy:
        if sequence.edits is None:
            argmax_tokens = argmax(logits, drafts)
        else:
            argmax_tokens = TargetRows(sequence, logits, drafts).edited_argmaxes()
        verdict = verify_greedy(argmax_tokens, drafts[: len(argmax_tokens) - 1])
        return verdict.accepted, verdict.token
    rows = TargetRows(sequence, logits, drafts)
    if sequence.lane is Lane.MATCH:
        verdict = verify_match(rows.tickets_at, drafts, sequence.anchor_position, sequence.keys())
    else:
        verify = verify_block if method == "block" else verify_ratio
        verdict = verify(rows.tickets_at, proposal.rows, drafts, sequence.anchor_position, sequence.keys())
    if verdict.accepted >= rows.dead_end:  # the round ends with the last draft before the placeholders
        return rows.dead_end - 1, drafts[rows.dead_end - 1]
    return verdict.accepted, verdict.token


def sample(sequence: Sequence, logits: Logits) -> int:
    """Sample the next token from the target alone. `logits` is [1, vocab]. Raises LogitsError."""
    if sequence.greedy:
        return argmax(logits)[0] if sequence.edits is None else TargetRows(sequence, logits, ()).edited_argmaxes()[0]
    tickets = TargetRows(sequence, logits, ()).tickets_at(0)
    return sample_target_only(tickets, len(sequence.tokens), sequence.keys())


def argmax(logits: Logits, drafts: abc.Sequence[int] = ()) -> list[int]:
    """Return the unedited argmax of each position, until one differs from its draft. The lowest id wins a tie.

    Raises LogitsError when one of these rows has no finite maximum.
    """
    argmax_tokens: list[int] = []
    for index, draft in enumerate([*drafts, None]):
        token = int(logits[index].argmax())  # numpy's argmax returns a NaN's index
        if not math.isfinite(logits.item(index, token)):
            raise LogitsError("the target's logits are not finite")
        argmax_tokens.append(token)
        if token != draft:
            break
    return argmax_tokens
