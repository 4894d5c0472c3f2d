"""Decides which requests take their draft tokens from prompt lookup in place of a draft worker, and how many.

Prompt lookup continues an n-gram match. Its drafts cost nothing to make, but each lengthens the target's pass.
An *offer* is the drafts that prompt lookup has for a request, and *depth* is the number of drafts that are used.
A draft's *survival* is the probability that it and all drafts before it are accepted.

Invariant: the choice depends only on committed text, past rounds and measured times, and on no draw of this round.
"""

from collections.abc import Iterator, Mapping
from itertools import accumulate, takewhile
from operator import mul

from msgspec import Struct

from dspark.sampling.dyadic import OneHotRows
from dspark.sampling.stopping_rules import StepCurve
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.prompt_lookup.proposer import LookupDrafts

MIN_SURVIVAL = 0.15
"""The survival below which a draft is not considered, since it also costs sampling and a copy of its hidden states."""
MIN_SURVIVAL_WITH_WORKER = 0.6
"""The survival that lookup drafts need to replace a worker's at a fixed depth, where no step times are measured."""


class NoLookupBaseline(Struct, frozen=True):
    """The estimate for a whole round without prompt lookup, which is the baseline to beat."""

    curve: StepCurve
    """The target's time by the number of batch tokens."""
    batch_tokens: int
    committed_tokens: float
    seconds: float
    drafts: Mapping[int, tuple[int, float]]
    """The depth and the expected number of accepted drafts of each request that would ask a worker, by slot."""
    draft_s: float
    """The part of `seconds` that is spent on drafting."""
    penalty_tokens: float = 0.0
    """The gain that all lookup drafts together must exceed. See `STRAGGLER_PENALTY_STEPS` in `pacing.account`."""
    graph_rebuild_s: float = 0.0
    """The time to rebuild the target's CUDA graph, if the batch has neither the planned size nor `last_size`."""
    last_size: int = 0
    """The batch tokens of the target's previous pass."""

    def target_s(self, batch_tokens: int) -> float:
        """Return the target's time for a batch of this size, including any rebuild of its graph."""
        seconds = float(self.curve.seconds(batch_tokens))
        return seconds if batch_tokens in (self.batch_tokens, self.last_size) else seconds + self.graph_rebuild_s


def choose_depths_by_gain(offers: Mapping[int, LookupDrafts], baseline: NoLookupBaseline) -> dict[int, int]:
    """Return the depths of the lookup drafts that gain more than a worker's would, by slot.

    The *gain* of drafts is the number that are expected to be accepted, minus the tokens that the baseline would commit
    in the time that they cost. The requests decide one after another.
    """
    depths: dict[int, int] = {}
    batch_tokens = baseline.batch_tokens
    baseline_tokens_per_s = baseline.committed_tokens / baseline.seconds
    total_gain = 0.0
    for slot, offer in offers.items():
        # 1. Estimate the round without any drafts for this request.
        worker_depth, worker_accepted = baseline.drafts.get(slot, (0, 0.0))
        other_batch_tokens = batch_tokens - worker_depth
        committed_without_drafts = baseline.committed_tokens - worker_accepted
        without_drafts_s = baseline.curve.seconds(other_batch_tokens)
        others_drafting = len(baseline.drafts) - 1 if worker_depth else len(baseline.drafts)
        others_draft_s = baseline.draft_s if others_drafting else 0.0

        # 2. Find the gain of the worker's drafts.
        worker_gain = 0.0
        if worker_depth:
            worker_cost_s = (
                baseline.curve.seconds(batch_tokens) - without_drafts_s + baseline.draft_s / len(baseline.drafts)
            )
            worker_gain = max(0.0, worker_accepted - baseline_tokens_per_s * worker_cost_s)

        # 3. Find the lookup depth with the best throughput. For a single request that may be far above the baseline.
        # The graph is rebuilt only once, so only the first request that changes the batch size is charged for it.
        target_seconds_for = baseline.target_s if batch_tokens == baseline.batch_tokens else baseline.curve.seconds
        best_tokens_per_s = 0.0
        lookup_depth = 0
        lookup_gain = 0.0
        for depth, accepted in enumerate(accumulate(_survivals(offer, MIN_SURVIVAL)), start=1):
            seconds = target_seconds_for(other_batch_tokens + depth)
            tokens_per_s = (committed_without_drafts + accepted) / (seconds + others_draft_s)
            if tokens_per_s > best_tokens_per_s:
                best_tokens_per_s = tokens_per_s
                lookup_depth = depth
                lookup_gain = accepted - baseline_tokens_per_s * (seconds - without_drafts_s)

        if lookup_gain > worker_gain:
            depths[slot] = lookup_depth
            batch_tokens = other_batch_tokens + lookup_depth
            total_gain += lookup_gain - worker_gain
    return depths if total_gain > baseline.penalty_tokens else {}


def choose_depth_by_survival(offer: LookupDrafts, min_survival: float) -> int:
    """Return the number of drafts whose survival is at least `min_survival`."""
    return sum(1 for _ in _survivals(offer, min_survival))


def make_proposal(offer: LookupDrafts, depth: int) -> Proposal:
    """Return the first `depth` drafts as a proposal, in which each has probability 1."""
    tokens = list(offer.tokens[:depth])
    return Proposal(tokens, OneHotRows(tokens), from_lookup=True)


def _survivals(offer: LookupDrafts, min_survival: float) -> Iterator[float]:
    """Yield the survival of each draft, for as long as it is at least `min_survival`."""
    return takewhile(min_survival.__le__, accumulate(offer.probabilities, mul))
