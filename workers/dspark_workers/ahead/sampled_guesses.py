"""Samples the next round's drafts in advance, while the target still verifies, for a request under rejection sampling.

A *guess* is a possible result of the current verification. It is a *hit* if the verifier's next request (STEP) brings
that result, and otherwise a *miss*.

Sampled drafts are accepted more often than the likeliest tokens. But they use the next round's random numbers (its
*keys*), and neither that round's depth nor its time may depend on the keys. Otherwise some drafts would be verified
more often than others, which would bias the output. So:

- The plan is complete before the first draw. It says which guesses advance in which pass, and so how deep each gets.
- The passes of the plan take the same work whatever is drawn: one new token for each of their guesses.
- A hit always gets its planned depth. If its STEP comes early, the reply waits for the remaining passes of that guess.
- A miss gets nothing from here, even if its text was drawn as part of another guess. The guesses live in a token tree,
  so they leave nothing in the KV cache that would shorten its passes either.
"""

from collections import deque
from copy import replace
from heapq import nlargest
from math import inf

from dspark.drafters.kind import HostDrafter, tree_drafter_of
from dspark_workers.ahead.guesses import FIRST_PASS_VALUE, MIN_SAVED_PASSES, Guess, Guesses, Tokens
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import USUAL_CONFIDENCE, ChainSampler, ProposalBuilder

MAX_PLANNED_PASSES = 16
"""The limit on a plan's length, and so on the wait of a STEP that comes much earlier than those before it."""


def can_draw_ahead(drafter: HostDrafter, sent: ProposalBuilder) -> bool:
    """Return whether `SampledGuesses` can prepare the round after `sent`.

    The drafter must run token trees, in passes whose time does not depend on their tokens (`has_constant_pass_time`).
    Some verifiers number a round by its position. A later round could then reuse the random numbers of a wrong guess.
    """
    is_numbered_by_position = sent.keys.round == sent.anchor_position
    has_fixed_work = drafter.has_constant_pass_time and tree_drafter_of(drafter) is not None
    return has_fixed_work and not sent.chain.policy.is_one_hot and not is_numbered_by_position


class SampledGuesses(Guesses):
    """Plans a depth for each likely outcome, and then draws those chains side by side."""

    def __init__(self, sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> None:
        super().__init__(sampler, sent, cut_rates)
        tree_drafter = tree_drafter_of(sampler.drafter)
        assert tree_drafter is not None
        self._tree_drafter = tree_drafter
        self._needs_full_depth = not sampler.drafter.stop_below  # a threshold of 0 means that chains never end early
        self._is_planned = False
        self._batches: deque[list[Tokens]] = deque()  # the outcomes that advance in each remaining pass
        self._proposal_by_outcome: dict[Tokens, ProposalBuilder] = {}

    def estimate_saved_passes(self) -> float:
        if not self._is_planned:
            return FIRST_PASS_VALUE
        return inf if self._batches else 0.0  # planned passes always run, since the plan has allowed for their time

    def advance(self, fitting_passes: int) -> None:
        if self._is_planned:
            self._draw_batch()
        else:
            self._plan(min(fitting_passes - 1, MAX_PLANNED_PASSES))

    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        guessed_proposal = self._proposal_by_outcome.get(outcome)
        if guessed_proposal is None or guessed_proposal.keys != draft.keys:
            return
        if self._needs_full_depth and guessed_proposal.chain.depth < draft.chain.depth:
            return
        # The other guesses stay in these passes, because another shape of the tree would round the logits differently.
        while any(outcome in batch for batch in self._batches):
            self._draw_batch()
        draft.error = guessed_proposal.error
        if guessed_proposal.history:  # the tree may have had no room for it
            draft.prepared = guessed_proposal.history[: draft.chain.depth]
            draft.max_drafts = len(draft.prepared)

    def _plan(self, passes: int) -> None:
        """Spend each pass on the guesses whose next drafts are worth most, if every draft has the usual confidence."""
        self._is_planned = True
        bonus = self._predict_bonus_token()
        # Without the sent drafts in the KV cache, a guess could build on tokens that another guess drew.
        if bonus is None:
            return
        if self._needs_full_depth and passes < self.sent.chain.depth:
            return
        guesses = list(self._list_guesses(bonus))
        for _ in range(passes):
            worthwhile = filter(self._estimate_next_draft_value, guesses)
            batch = nlargest(self._tree_drafter.branches_per_pass, worthwhile, key=self._estimate_next_draft_value)
            if not batch or self._estimate_next_draft_value(batch[0]) < MIN_SAVED_PASSES:
                break
            for guess in batch:
                guess.depth += 1
                guess.survival *= USUAL_CONFIDENCE
            self._batches.append([guess.outcome for guess in batch])
        self._proposal_by_outcome = {guess.outcome: self._begin_round(guess) for guess in guesses if guess.depth}

    def _begin_round(self, guess: Guess) -> ProposalBuilder:
        """Return an empty proposal for the round after `guess`. A verifier that skips a round number causes a miss."""
        chain = replace(self._make_chain(guess.outcome), depth=guess.depth, work_is_fixed=True)
        keys = replace(self.sent.keys, round=(self.sent.keys.round + 1) % 2**32)
        return ProposalBuilder(chain, self.sent.anchor_position + len(guess.outcome) - 1, keys, answer=self.sent.answer)

    def _draw_batch(self) -> None:
        drafts = [self._proposal_by_outcome[outcome] for outcome in self._batches.popleft()]
        if drafts := [draft for draft in drafts if draft.needs_tokens]:
            for index, output in self._tree_drafter.branch_logits([draft.chain for draft in drafts]):
                self._sampler.draw_next(drafts[index], output)
