"""Which requests of a round take a copy in place of a worker's drafts, and how deep.

All that is looked at was fixed before the round's first draw: committed text, past rounds and measured times.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate, takewhile
from operator import mul

from dspark.sampling.dyadic import CertainRows
from dspark.sampling.stopping_rules import StepCurve
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.prompt_lookup.copier import Offer

LEAST_SURVIVAL = 0.15
"""A row costs more than the pass: it is sampled, and its taps are copied. Below this a draft is not worth looking
at."""
BESIDE_FIXED_DEPTH = 0.6
"""Without times to go by, a prediction takes the round from a worker, and is followed, while it is this likely."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A round as it is planned without copies.

    curve: the target's time by rows. rows, tokens, seconds: of the whole round. drafts: for each request that would ask
    a worker, its depth and the drafts that are expected to survive. draft_s: the part of `seconds` that is drafting.
    toll: tokens that all copies together must gain, for making requests end unevenly (`pacing.account`).
    """

    curve: StepCurve
    rows: int
    tokens: float
    seconds: float
    drafts: Mapping[int, tuple[int, float]]
    draft_s: float
    toll: float = 0.0


def by_gain(offers: Mapping[int, Offer], plan: Plan) -> dict[int, int]:
    """Depths by slot, where a copy brings more tokens than the round would make in the time that it costs."""
    depths: dict[int, int] = {}
    rows = plan.rows
    speed = plan.tokens / plan.seconds
    gained = 0.0
    for slot, offer in offers.items():
        asked, expected = plan.drafts.get(slot, (0, 0.0))
        bare = rows - asked
        bare_s = plan.curve.seconds(bare)
        best = 0.0
        if asked:
            best = max(0.0, expected - speed * (plan.curve.seconds(rows) - bare_s + plan.draft_s / len(plan.drafts)))
        # Alone, a request's best depth is that of its own best speed, which may be far above the planned one.
        tokens = plan.tokens - expected
        fastest = 0.0
        chosen = (0, 0.0)
        others_s = plan.draft_s if len(plan.drafts) > bool(asked) else 0.0
        for depth, kept in enumerate(accumulate(_survivals(offer, LEAST_SURVIVAL)), start=1):
            seconds = plan.curve.seconds(bare + depth)
            if (own := (tokens + kept) / (seconds + others_s)) > fastest:
                fastest = own
                chosen = (depth, kept - speed * (seconds - bare_s))
        if chosen[1] > best:
            depths[slot], rows = chosen[0], bare + chosen[0]
            gained += chosen[1] - best
    return depths if gained > plan.toll else {}


def by_chance(offer: Offer, least: float) -> int:
    """The depth to which the copy survives with at least this chance."""
    return sum(1 for _ in _survivals(offer, least))


def proposal(offer: Offer, depth: int) -> Proposal:
    tokens = list(offer.tokens[:depth])
    return Proposal(tokens, CertainRows(tokens), copied=True)


def _survivals(offer: Offer, least: float) -> Iterator[float]:
    return takewhile(least.__le__, accumulate(offer.chances, mul))
