"""Sums a request's choices into the response fields `usage`, `speculation` and `metrics`.

`completion_tokens` counts the delivered tokens, however they were grouped into deltas. A *round* is a step with drafts.
Drafts come from the drafter (`from_workers`) or from n-gram prompt lookup (`from_copies`). `lane` is the acceptance
mode. `stats.predicted` is a pair (accepted, rejected), and `stats.copied` a pair (verified, accepted).
"""

from collections.abc import Sequence

from msgspec import UNSET, UnsetType

from dspark_spark.http.chunks import (
    CompletionDetails,
    PromptDetails,
    RequestMetrics,
    SourceCounts,
    Speculation,
    SpeculativeDecoding,
    Usage,
)
from dspark_spark.http.generation import ChoiceState, token_counts


def usage_of(choices: Sequence[ChoiceState]) -> Usage:
    prompt_tokens, cached_tokens, completion_tokens = token_counts(choices)
    return Usage(
        prompt_tokens=prompt_tokens,
        completion_tokens=completion_tokens,
        total_tokens=prompt_tokens + completion_tokens,
        prompt_tokens_details=PromptDetails(cached_tokens=cached_tokens),
        completion_tokens_details=CompletionDetails(
            reasoning_tokens=sum(choice.reasoning_tokens for choice in choices),
            accepted_prediction_tokens=sum(choice.stats.predicted[0] for choice in choices),
            rejected_prediction_tokens=sum(choice.stats.predicted[1] for choice in choices),
        ),
    )


def speculation_of(choices: Sequence[ChoiceState]) -> Speculation:
    """Sum the speculation counters of all choices. The lane is "mixed" if their acceptance modes differ."""
    stats = [choice.stats for choice in choices]
    lanes = {item.lane for item in stats}
    verified = sum(item.verified for item in stats)
    accepted = sum(item.accepted for item in stats)
    lookups = SourceCounts(sum(item.copied[0] for item in stats), sum(item.copied[1] for item in stats))
    return Speculation(
        lane=lanes.pop() if len(lanes) == 1 else "mixed",
        rounds=sum(item.rounds for item in stats),
        drafted=sum(item.drafted for item in stats),
        verified=verified,
        accepted=accepted,
        target_only_steps=sum(item.target_only_steps for item in stats),
        mean_tokens_per_step=_mean_tokens_per_step(choices),
        from_workers=SourceCounts(verified - lookups.verified, accepted - lookups.accepted),
        from_copies=lookups,
        forced=sum(item.forced for item in stats) or UNSET,
    )


def metrics_of(choices: Sequence[ChoiceState], depth: int) -> RequestMetrics | UnsetType:
    """Return vLLM's speculation metrics. As in vLLM, there are none for several choices, or without speculation."""
    if len(choices) > 1 or not depth:
        return UNSET
    stats = choices[0].stats
    max_accepted = max((depth, *stats.per_step_accepted))  # a lookup draft may be deeper than the drafter
    figures = SpeculativeDecoding(
        mean_acceptance_length=1 + stats.accepted / max(1, stats.rounds),
        draft_acceptance_rate=stats.accepted / max(1, stats.drafted),
        acceptance_histogram=[stats.per_step_accepted.count(length) for length in range(max_accepted + 1)],
        num_spec_steps=stats.rounds,
        num_accepted_draft_tokens=stats.accepted,
        num_draft_tokens=stats.drafted,
        num_spec_tokens=depth,
        num_verified_tokens=stats.verified,
    )
    return RequestMetrics(figures)


def _mean_tokens_per_step(choices: Sequence[ChoiceState]) -> float:
    """Return the mean number of tokens that a step has delivered.

    A step delivers accepted drafts, forced tokens, and one token from the target (correction, bonus or plain sample). A
    text that ends in a draft lacks that token in its last step.
    """
    steps = sum(choice.stats.rounds + choice.stats.target_only_steps for choice in choices)
    ending_in_draft = sum(1 for choice in choices if choice.from_draft and choice.from_draft[-1])
    extra_tokens = sum(choice.stats.accepted + choice.stats.forced for choice in choices) - ending_in_draft
    return 1 + extra_tokens / steps if steps else 0.0
