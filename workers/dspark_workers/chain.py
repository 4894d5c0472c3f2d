"""Samples a round's draft tokens one after the other, each from the distribution that is sent to the verifier.

A *chain* is one request's anchor and the drafts after it. Its random number is derived from the request's `Keys`, so
the verifier can repeat the draw. Only rejection sampling (the `ratio` mode) needs the rows. The other modes get a
one-hot row of the drafted token, which is valid whatever distribution the token came from.

A draft's confidence is fixed before the draw, as is whether the chain ends there, because the verifier may stop a round
based on it (`dspark.sampling.stopping_rules`).

In `ratio` mode a late reply is not verified, so the reply's latency must not depend on its draws. All forward passes of
a round are therefore fixed before its first draw. Until then a chain takes the tokens that the drafter is sure of
without drawing, and may end early, as in any mode. The other modes are exact at any timing.

A worker may *work ahead*: it prepares the next round for guessed results of the current one (`dspark_workers.ahead`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf, isnan, tanh
from typing import NamedTuple

import numpy as np
from msgspec import Struct

from dspark.drafters.answers.recall import AnswerInProgress, AnswerRecall
from dspark.drafters.kind import MATCH_SUPPORT, DraftChain, DraftOutput, DraftPolicy, HostDrafter
from dspark.models.segments import Logits
from dspark.native import step_library
from dspark.sampling.apportionment import top_indices
from dspark.sampling.dense import dense_row
from dspark.sampling.dyadic import OneHotRows, draw, greedy_row, sparse_row
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.row import MASS, Int32s, ProposalRow
from dspark_proto import CONFIDENCE_MAX, SupportPolicy

NEARLY_CERTAIN_COUNT = 0.85 * MASS
"""The draft probability, as a count, above which taking the top token is accepted as often as sampling."""
USUAL_CONFIDENCE = 0.75
"""The confidence assumed for the positions after a draw, when a chain's length is fixed in advance."""
ALTERNATIVES_TOP_K = 12
"""The number of top tokens among which working ahead looks for the verifier's correction of a draft."""


class DraftedToken(NamedTuple):
    """One draft, as working ahead keeps it.

    `row` is the distribution that it was drawn from, or None if it was not drawn. `alternatives` maps other tokens to
    the probability that the verifier takes them instead, given that it rejects this one.
    """

    token: int
    row: ProposalRow | None
    confidence_logit: float | None
    alternatives: dict[int, float]

    @property
    def confidence(self) -> float:
        return _confidence_from_logit(self.confidence_logit) / CONFIDENCE_MAX


class WorkerProposal(Struct, frozen=True):
    """Drafted tokens (target ids), the row that each was drawn from, and its confidence in units of 2^-24."""

    tokens: list[int] = []
    rows: Sequence[ProposalRow] = []
    confidences: list[int] = []


@dataclass(slots=True)
class ProposalBuilder:
    """A proposal under construction. It continues `chain`, whose last token is at `anchor_position`.

    The chain ends at `max_drafts`, or once `survival` is below the drafter's `stop_below`. It is then padded.
    """

    chain: DraftChain
    anchor_position: int
    keys: Keys
    max_drafts: float = inf
    answer: AnswerInProgress | None = None  # set if n-gram matches from earlier answers are mixed into the logits
    proposal: WorkerProposal = field(init=False)
    drawn: int = 0  # the number of drafts so far, without padding
    survival: float = 1.0  # the probability that all those drafts are accepted
    error: Exception | None = None  # why drafting failed, such as a NaN confidence or invalid logits
    # The fields below serve working ahead. After a right guess, one of the first two is set.
    prepared: Sequence[DraftedToken] = ()  # finished drafts, with which the proposal begins
    prepared_outputs: Mapping[tuple[int, ...], DraftOutput] = field(default_factory=dict)  # keyed by `chain.tokens`
    history: list[DraftedToken] = field(default_factory=list)  # all drafts, from which the next guesses are made

    def __post_init__(self) -> None:
        tokens: list[int] = []
        self.proposal = WorkerProposal(tokens, OneHotRows(tokens) if self.chain.policy.is_one_hot else [])

    @property
    def needs_tokens(self) -> bool:
        return self.error is None and len(self.proposal.tokens) < self.chain.depth

    def add(self, token: int, row: ProposalRow | None, confidence: int) -> None:
        """Append a draft token. A `row` of None means a distribution with all its mass on `token`."""
        self.chain.tokens.append(token)
        self.proposal.tokens.append(token)
        if isinstance(self.proposal.rows, list):
            self.proposal.rows.append(row or greedy_row(token))
        self.proposal.confidences.append(confidence)

    def random_word(self, index: int) -> int:
        """Return the 24 random bits with which draft number `index` of the chain is sampled."""
        return self.keys.draw24(Domain.PROPOSAL, self.anchor_position + 1 + index)

    def add_drawn(self, token: int, row: ProposalRow | None, confidence_logit: float | None, stop_below: float) -> None:
        """Add a drawn token, and end the chain if it should stop here."""
        confidence = _confidence_from_logit(confidence_logit)
        self.add(token, row, confidence)
        self.drawn += 1
        self.survival *= confidence / CONFIDENCE_MAX
        if self.drawn >= self.max_drafts or (self.survival < stop_below and not self.chain.work_is_fixed):
            self.pad()

    def add_prepared(self, stop_below: float) -> None:
        """Add all prepared drafts. They cost no pass, so only the last can end the chain."""
        for drafted in self.prepared:
            self.history.append(drafted)
            self.add_drawn(drafted.token, drafted.row, drafted.confidence_logit, stop_below=0.0)
        if self.survival < stop_below:
            self.pad()

    def expected_length(self, confidence_logit: float | None, stop_below: float) -> int:
        """Return the chain's length, if the next draft has this confidence and later drafts `USUAL_CONFIDENCE`."""
        length = self.drawn + 1
        survival = self.survival * _confidence_from_logit(confidence_logit) / CONFIDENCE_MAX
        while length < self.chain.depth and survival >= stop_below:
            length += 1
            survival *= USUAL_CONFIDENCE
        return length

    def pad(self) -> None:
        """Pad an ended chain to the `depth` rows that a reply must have. Any token will do, at a confidence of 0."""
        while self.needs_tokens:
            self.add(self.chain.tokens[-1], None, 0)


class ChainSampler:
    """Samples the drafts of a batch. `vocab_size` is the target's. `recall` mixes in remembered answers."""

    def __init__(self, drafter: HostDrafter, vocab_size: int, recall: AnswerRecall | None = None) -> None:
        self._recall = recall
        self.drafter = drafter
        self._ids = drafter.draft_ids
        self._vocab_size = vocab_size

    def sample(self, drafts: Sequence[ProposalBuilder]) -> None:
        """Finish every draft. A single draft's failure is stored in its `error`; a failure of the drafter is raised."""
        self.drafter.begin([draft.chain for draft in drafts])
        for draft in drafts:
            if draft.prepared and draft.error is None:
                draft.add_prepared(self.drafter.stop_below)
            elif draft.prepared_outputs:
                self._use_prepared_outputs(draft)
        self.finish(drafts)
        step_library.park_threads()  # the reply wakes a verifier, which may share these cores

    def _use_prepared_outputs(self, draft: ProposalBuilder) -> None:
        """Draft from prepared logits, but only up to the first random draw: the latency must not depend on that."""
        while draft.needs_tokens and not draft.chain.work_is_fixed:
            output = draft.prepared_outputs.get(tuple(draft.chain.tokens))
            if output is None:
                return
            self.draw_next(draft, output)

    def finish(self, drafts: Sequence[ProposalBuilder]) -> None:
        """Draw all tokens of chains that the drafter has begun."""
        while drafts := [draft for draft in drafts if draft.needs_tokens]:
            self.extend(drafts)

    def extend(self, drafts: Sequence[ProposalBuilder]) -> None:
        """Draw the next token of each draft, after one call of the drafter for all."""
        for draft in drafts:
            is_last = len(draft.proposal.tokens) + 1 == draft.chain.depth
            draft.chain.ends_below = inf if is_last else self.drafter.stop_below / max(draft.survival, 1e-9)
        outputs = self.drafter.next_logits([draft.chain for draft in drafts])
        for draft, output in zip(drafts, outputs, strict=True):
            self.draw_next(draft, output)

    def mix_remembered_answers(
        self, answer: AnswerInProgress | None, chain: DraftChain, output: DraftOutput | None
    ) -> DraftOutput | None:
        """Mix remembered answers into the drafter's prediction. The result is valid until the next call."""
        if self._recall is None or answer is None or output is None:
            return output
        return self._recall.mixed(answer, chain, output, self._ids if output.ids is None else output.ids)

    def take_likeliest(
        self, answer: AnswerInProgress | None, chain: DraftChain, output: DraftOutput | None
    ) -> DraftedToken | None:
        """Return the likeliest token after `chain` as a draft, if there is one. That takes no random number."""
        output = self.mix_remembered_answers(answer, chain, output)
        if output is None or isnan(output.confidence_logit or 0.0):
            return None
        ids = self._ids if output.ids is None else output.ids
        token = output.token if output.logits is None else ids.item(output.logits.argmax())
        return DraftedToken(token, None, output.confidence_logit, _list_alternatives(output.logits, ids, token))

    def draw_next(self, draft: ProposalBuilder, output: DraftOutput | None) -> None:
        """Add a token to `draft` from the drafter's `output` after it, or end it if there is no output."""
        try:
            self._draw(draft, self.mix_remembered_answers(draft.answer, draft.chain, output))
        except Exception as error:  # one failure must not stop the other drafts of the batch
            draft.error = error

    def _draw(self, draft: ProposalBuilder, output: DraftOutput | None) -> None:
        if output is None:
            draft.pad()
            return
        policy = draft.chain.policy
        row = None
        ids = self._ids if output.ids is None else output.ids
        if output.logits is None:
            token = output.token
        elif policy.temperature == 0:
            token = ids.item(output.logits.argmax())
        else:
            row = self._row(output.logits, ids, policy)
            if (
                policy.ids_only
                or draft.chain.work_is_fixed
                or self._try_fix_length(draft, row, output.confidence_logit)
            ):
                token = draw(row, draft.random_word(len(draft.proposal.tokens)))
            else:
                token = row.ids.item(row.counts.argmax())
                row = None
        draft.add_drawn(token, row, output.confidence_logit, self.drafter.stop_below)
        if draft.chain.works_ahead:
            alternatives = _list_alternatives(output.logits, ids, token)
            draft.history.append(DraftedToken(token, row, output.confidence_logit, alternatives))

    def _try_fix_length(self, draft: ProposalBuilder, row: ProposalRow, confidence_logit: float | None) -> bool:
        """Fix the chain's length, which `ratio` mode requires before a random draw. Return whether it was fixed.

        If it was not, the caller takes the likeliest token instead. That happens only before the last draft, and if
        the drafter's latency depends on its tokens, or if the chain may end early and the token is nearly certain.
        """
        drafter = self.drafter
        length = draft.expected_length(confidence_logit, drafter.stop_below)
        is_last_draft = length == draft.drawn + 1
        if not is_last_draft and not drafter.has_constant_pass_time:
            return False
        if not is_last_draft and drafter.stop_below and row.counts.max() >= NEARLY_CERTAIN_COUNT:
            return False
        draft.max_drafts = length
        draft.chain.work_is_fixed = True
        return True

    def _row(self, logits: Logits, ids: Int32s, policy: DraftPolicy) -> ProposalRow:
        """Return the draft distribution for these logits."""
        if policy.ids_only:
            return sparse_row(logits, ids, policy.temperature, MATCH_SUPPORT)
        if policy.support == SupportPolicy.DENSE:
            return dense_row(logits, ids, policy.temperature, self._vocab_size)
        return sparse_row(logits, ids, policy.temperature, policy.support)


def _list_alternatives(logits: Logits | None, ids: Int32s, drafted_token: int) -> dict[int, float]:
    """Return the top tokens other than `drafted_token`, each with its share of their total probability."""
    if logits is None:
        return {}
    indices = top_indices(logits, ALTERNATIVES_TOP_K)
    indices = indices[ids[indices] != drafted_token]
    weights = np.exp(logits[indices] - logits[indices].max(initial=-np.inf))
    return dict(zip(ids[indices].tolist(), (weights / weights.sum()).tolist(), strict=True))


def _confidence_from_logit(confidence_logit: float | None) -> int:
    """Convert log-odds to a probability in units of 1 / `CONFIDENCE_MAX`. None stands for certainty."""
    return CONFIDENCE_MAX if confidence_logit is None else round(CONFIDENCE_MAX * (1 + tanh(confidence_logit / 2)) / 2)
