"""Drafts the next round greedily for the likeliest outcomes, while the target still verifies the current round.

An *outcome* is the accepted prefix of the drafts, followed by the verifier's own token, and a *guess* is an outcome
that is being prepared for. A chain's *survival* is the probability that all its drafts are accepted. Drafting normally
stops once that is below `stop_below`. The *value* of a draft is the number of forward passes that it is expected to
save in the next round.

Nothing here reads a random number of the next round. Each prepared draft is sent as a distribution with all its mass on
that token. So a reply is exact under every acceptance rule, however far the work has got when the verifier's next
request (STEP) arrives.
"""

from collections import defaultdict
from collections.abc import Iterator
from math import prod

from dspark.drafters.kind import DraftOutput, tree_drafter_of
from dspark_workers.ahead.guesses import FIRST_PASS_VALUE, MIN_SAVED_PASSES, Guess, Guesses, Tokens
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import ChainSampler, DraftedToken, ProposalBuilder


class GreedyGuesses(Guesses):
    """Grows a tree of predictions, best first. Guesses with a common prefix share that prefix's predictions."""

    def __init__(self, sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> None:
        super().__init__(sampler, sent, cut_rates)
        self._tree_drafter = tree_drafter_of(sampler.drafter)
        # The next draft after each sequence of tokens, or None where the drafter has none. Drafts that were sent but
        # not verified can be sent again. Their distribution (`row`) is dropped, since an earlier round drew them.
        self._predictions: dict[Tokens, DraftedToken | None] = {
            self._sent_tokens[: 1 + depth]: drafted._replace(row=None) for depth, drafted in enumerate(sent.history)
        }
        self._guesses: list[Guess] | None = None
        self._next_batch = {self._sent_tokens: FIRST_PASS_VALUE}  # the inputs of the next pass, with their values

    def estimate_saved_passes(self) -> float:
        return sum(self._next_batch.values())

    def advance(self, fitting_passes: int) -> None:
        """Run one pass. `fitting_passes` is ignored, because greedy drafts are usable after any number of passes."""
        if self._guesses is None:
            bonus = self._predict_bonus_token()
            self._predictions[self._sent_tokens] = bonus
            self._guesses = list(self._list_guesses(bonus))
        else:
            self._predict_after(list(self._next_batch))
        self._next_batch = self._choose_batch(self._guesses)

    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        draft.prepared = list(self._iter_ready_drafts(outcome))[: draft.chain.depth]
        depth = len(draft.prepared)
        if 0 < depth < len(self._verify_probabilities):
            survival = prod(drafted.confidence for drafted in draft.prepared)
            # Further drafts would make the verifier wait, so allow them only if they are likely to be accepted.
            if survival * self._verify_probabilities[depth] < self._sampler.drafter.stop_below:
                draft.max_drafts = depth

    def _iter_ready_drafts(self, tokens: Tokens) -> Iterator[DraftedToken]:
        """Yield the chain of drafts that is ready after `tokens`."""
        while drafted := self._predictions.get(tokens):
            yield drafted
            tokens = (*tokens, drafted.token)

    def _choose_batch(self, guesses: list[Guess]) -> dict[Tokens, float]:
        """Return the token sequences whose next drafts have the highest values, best first, with those values."""
        value_by_text = defaultdict[Tokens, float](float)
        for guess in guesses:
            ready_drafts = list(self._iter_ready_drafts(guess.outcome))
            guess.depth = len(ready_drafts)
            guess.survival = prod(drafted.confidence for drafted in ready_drafts)
            text = (*guess.outcome, *(drafted.token for drafted in ready_drafts))
            if text not in self._predictions and (value := self._estimate_next_draft_value(guess)):
                value_by_text[text] += value
        if max(value_by_text.values(), default=0.0) < MIN_SAVED_PASSES:
            return {}
        batch_size = self._tree_drafter.branches_per_pass if self._tree_drafter else 1
        return dict(sorted(value_by_text.items(), key=lambda item: item[1], reverse=True)[:batch_size])

    def _predict_after(self, texts: list[Tokens]) -> None:
        chains = [self._make_chain(text) for text in texts]
        if self._tree_drafter:
            outputs = self._tree_drafter.branch_logits(chains)
        else:
            outputs = enumerate(self._sampler.drafter.next_logits(chains))
        for index, output in outputs:
            self._record_output(texts[index], output)

    def _record_output(self, text: Tokens, output: DraftOutput | None) -> None:
        self._predictions[text] = self._sampler.take_likeliest(self.sent.answer, self._make_chain(text), output)
