"""Computes the next round's draft logits in advance, for rejection sampling where `sampled_guesses` cannot be used.

The work runs while the target verifies the current round. A *guess* is a possible result (*outcome*) of that
verification. Greedy drafts would be accepted less often than sampled drafts, so only the logits are kept, and the next
round samples from them. The passes after its first random draw still run then. Nothing here reads a random number.
"""

from copy import deepcopy

from dspark.drafters.kind import DraftOutput
from dspark_workers.ahead.greedy_guesses import GreedyGuesses
from dspark_workers.ahead.guesses import Tokens
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import ChainSampler, ProposalBuilder

NEARLY_CERTAIN_CONFIDENCE = 0.8
"""The confidence from which a round is expected to take the likeliest token without a draw."""


class LogitGuesses(GreedyGuesses):
    """Extends each guess greedily while its drafts are nearly certain, and keeps the drafter's output at each token."""

    def __init__(self, sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> None:
        super().__init__(sampler, sent, cut_rates)
        self._predictions.clear()  # the logits of the drafts that were sent are gone
        self._outputs: dict[Tokens, DraftOutput] = {}

    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        if outcome in self._outputs:
            anchor_index = len(outcome) - 1
            draft.prepared_outputs = {
                text[anchor_index:]: output for text, output in self._outputs.items() if text[: len(outcome)] == outcome
            }

    def _record_output(self, text: Tokens, output: DraftOutput | None) -> None:
        super()._record_output(text, output)
        drafted = self._predictions[text]
        if output is None or drafted is None:
            return
        # The next pass overwrites the drafter's arrays.
        self._outputs[text] = deepcopy(output)
        if drafted.confidence < NEARLY_CERTAIN_CONFIDENCE:
            self._predictions[text] = None  # the round is expected to sample here, so the guess is not extended
