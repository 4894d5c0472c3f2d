"""Chooses a request's acceptance mode (`Lane`) from its `lane` field, its temperature and its seed.

*greedy* compares argmaxes, *ratio* is rejection sampling, and *match* accepts a draft if it equals the target's own
sample. The mode is fixed when the request is admitted, before anything is drawn, and never changes. In the match mode,
a request samples with the same random numbers with or without drafts.

`auto` is greedy at temperature 0. Above that it is match for a request with a seed, and ratio for all others. A seed
asks for a reproducible text, and in the ratio mode the text depends on which drafts came in time.
"""

from dspark.sampling.processors import SamplingPolicy
from dspark.startup.speculative import ResolvedDrafter
from dspark_proto import Lane

AUTO = "auto"
LANES = (AUTO, *(lane.name.lower() for lane in Lane))

MATCH_DRAFT_TEMPERATURE = 0.01
"""The default draft temperature of the match mode. A draft is accepted when it equals the target's sample, so the best
draft is the likeliest token. The value is not 0, because 0 stands for a greedy request."""
TRUNCATED_TEMPERATURE_SHARE = 0.8
"""The default draft temperature of the ratio mode, as a share of the request's, if it has min_p, top_k or top_p.
Those filters sharpen the target's distribution, and a draft from the tail that they remove is always rejected."""


def choose_lane(wanted: str, temperature: float, *, seeded: bool = False) -> Lane:
    """Return a request's acceptance mode. Raises ValueError, which names the field, for an impossible one."""
    if wanted == AUTO:
        if temperature == 0:
            return Lane.GREEDY
        return Lane.MATCH if seeded else Lane.RATIO
    if wanted not in LANES:
        raise ValueError(f"lane={wanted!r} is unknown: use one of {', '.join(LANES)}")
    lane = Lane[wanted.upper()]
    if lane is Lane.GREEDY and temperature != 0:
        raise ValueError(f"lane='greedy' needs temperature 0, not {temperature:g}: use 'match', 'ratio' or 'auto'")
    return lane


def choose_draft_temperature(lane: Lane, policy: SamplingPolicy, drafter: ResolvedDrafter) -> float:
    """Return the drafter's temperature. In the match mode, drafts guess the target's sample, so it is capped."""
    if lane is Lane.GREEDY:
        return 0.0
    if drafter.draft_temperature is not None:
        return drafter.draft_temperature
    if lane is Lane.MATCH:
        return min(policy.temperature, MATCH_DRAFT_TEMPERATURE)
    return TRUNCATED_TEMPERATURE_SHARE * policy.temperature if policy.truncates else policy.temperature
