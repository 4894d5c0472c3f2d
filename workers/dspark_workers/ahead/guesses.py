"""Lists the likely outcomes of a round of verification, and estimates the gain of preparing drafts for each.

This is the base of *working ahead*: while the target verifies the drafts that were sent, the drafter prepares the next
round, until the verifier asks for it with a STEP. An *outcome* is the anchor, the accepted drafts, and the verifier's
own token. A *guess* is an outcome that is being prepared for.

A chain's *survival* is the probability that all its drafts are accepted. Drafting normally stops once that is below
`stop_below`. The verifier may also *cut* a chain, which means that it verifies only the first drafts.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from copy import replace
from itertools import accumulate
from operator import mul

from msgspec import Struct

from dspark.drafters.kind import DraftChain
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import ChainSampler, DraftedToken, ProposalBuilder

MIN_SAVED_PASSES = 0.025
"""The passes that a pass's best draft must be expected to save. Further passes take energy, and gain under 1 %."""
FIRST_PASS_VALUE = 0.25
"""The saved passes credited to the pass over the sent drafts. It prepares nothing itself, but all guesses need it."""
WORTHLESS_SURVIVAL_SHARE = 0.25
"""A further draft is not worth verifying, even if it is free, once survival is this fraction of `stop_below`."""

type Tokens = tuple[int, ...]
"""Tokens after a request's committed context. They begin with the anchor of the round that is being verified."""


class Guess(Struct):
    """A possible `outcome`. The `depth` drafts prepared after it are all accepted with probability `survival`."""

    outcome: Tokens
    probability: float
    depth: int = 0
    survival: float = 1.0


class Guesses(ABC):
    """The work ahead for one request until its next STEP. `sent` is the round that the target verifies meanwhile."""

    def __init__(self, sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> None:
        self.sent = sent
        self._sampler = sampler
        self._cut_rates = cut_rates
        self._sent_tokens = tuple(sent.chain.tokens[: 1 + sent.drawn])
        # Entry i is the probability that the verifier does not cut a chain before its draft i.
        self._verify_probabilities = list(
            accumulate((1 - cut_rates.rate_after(depth) for depth in range(sent.chain.depth)), mul)
        )

    @abstractmethod
    def estimate_saved_passes(self) -> float:
        """Return the expected number of passes that the next `advance` saves the verifier, or 0 if nothing is left."""

    @abstractmethod
    def advance(self, fitting_passes: int) -> None:
        """Run one pass. `fitting_passes` is how many are expected to end before the STEP, including this one."""

    @abstractmethod
    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        """Give the next round's `draft` what has been prepared for `outcome`, if anything.

        Call this before the outcome is added to the drafter's context.
        """

    def _make_chain(self, tokens: Sequence[int]) -> DraftChain:
        return replace(self.sent.chain, tokens=list(tokens), work_is_fixed=False, ends_below=0.0)

    def _predict_bonus_token(self) -> DraftedToken | None:
        """Run the sent chain through the drafter, whose KV cache the guesses then share, and predict what follows."""
        chain = self._make_chain(self._sent_tokens)
        return self._sampler.take_likeliest(self.sent.answer, chain, next(self._sampler.drafter.next_logits([chain])))

    def _list_guesses(self, bonus: DraftedToken | None) -> Iterator[Guess]:
        """Yield the outcomes to which the drafter's predictions give a probability.

        The verifier's token is an alternative to a rejected draft, or equals the draft at which the chain was cut.
        """
        reach_probability = 1.0
        for depth, drafted in enumerate([*self.sent.history, bonus]):
            if drafted is None:
                return
            accepted_tokens = self._sent_tokens[: 1 + depth]
            for token, share in drafted.alternatives.items():
                yield Guess((*accepted_tokens, token), reach_probability * (1 - drafted.confidence) * share)
            cut_rate = 1.0 if drafted is bonus else self._cut_rates.rate_after(depth)
            yield Guess((*accepted_tokens, drafted.token), reach_probability * drafted.confidence * cut_rate)
            reach_probability *= drafted.confidence * (1 - cut_rate)

    def _estimate_next_draft_value(self, guess: Guess) -> float:
        """Return the expected number of passes that one more draft for `guess` is worth.

        While the survival is above `stop_below`, the draft would otherwise be made while the verifier waits, so it
        saves a whole pass. A deeper draft is worth less, in proportion to its survival.
        """
        if guess.depth >= self.sent.chain.depth:
            return 0.0
        worth = 1.0
        if stop_below := self._sampler.drafter.stop_below:
            survival_ratio = guess.survival * self._verify_probabilities[guess.depth] / stop_below
            worth = min(1.0, (survival_ratio - WORTHLESS_SURVIVAL_SHARE) / (1 - WORTHLESS_SURVIVAL_SHARE))
        return guess.probability * max(0.0, worth)
