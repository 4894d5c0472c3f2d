"""Chooses a request's acceptance mode (`Lane`) from its `lane` field, its temperature and its seed.

The mode is fixed when the request is admitted, before anything is drawn, and holds to its end, with or without a
drafter. In the match mode, a request without drafts still samples with the same random numbers.

`auto` is greedy at temperature 0. Above that it is match for a request with a seed, and ratio for all others. Whoever
gives a seed wants the same text again, and in the ratio mode the text depends on which drafts came in time.
"""

from dspark_proto import Lane

AUTO = "auto"
LANES = (AUTO, *(lane.name.lower() for lane in Lane))


MATCH_DRAFT_TEMPERATURE = 0.01
"""The default draft temperature of the match mode. A draft is accepted when the target's sample equals it, and the sum
of p * q is largest for the q that always drafts the likeliest token. It is not 0, which would mean a greedy text."""
TRUNCATED_TEMPERATURE_SHARE = 0.8
"""The default draft temperature of the ratio mode as a share of the request's, if the request truncates. min_p, top_k
and top_p make p sharper than its temperature says, and a draft from the tail that they remove is always rejected."""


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
