"""Estimates how likely the draft at each position is to be accepted, from earlier rounds.

A request's estimate starts from the history of its acceptance mode (`Lane`: greedy, ratio or match), which in turn
starts from a fixed, optimistic prior. Histories decay towards that prior, so a depth that was given up is tried again.
Requests with a grammar have separate histories for each mode, because the drafter does not know the grammar.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dspark_proto import Lane

DECAY_PER_STEP = 0.98
"""The weight that an observation of acceptance keeps after one step. Its half-life is 34 steps."""
PRIOR_RATE = 0.8
"""The acceptance rate that is assumed for a draft position without observations."""
PRIOR_WEIGHT = 4.0
"""The number of observations that `PRIOR_RATE` counts as in the estimate for an acceptance mode."""
LANE_WEIGHT = 8.0
"""The number of observations that the rate of its acceptance mode counts as in the estimate for a request."""
DECAY_AT_TRIAL = 0.1
"""The weight that older observations keep when paused speculation is tried again (a *trial*, see `account`)."""


@dataclass
class AcceptanceHistory:
    """Decaying counts of how often each draft position was reached, and how often its draft was then accepted."""

    depth: int
    _accepted: list[float] = field(init=False)
    _reached: list[float] = field(init=False)

    def __post_init__(self) -> None:
        self._accepted = [0.0] * self.depth
        self._reached = [0.0] * self.depth

    def decay(self, factor: float = DECAY_PER_STEP) -> None:
        """Multiply the weight of all observations so far by `factor`."""
        self._accepted = [value * factor for value in self._accepted]
        self._reached = [value * factor for value in self._reached]

    def record(self, verified: int, accepted: int) -> None:
        """Record that a round accepted `accepted` of `verified` drafts. Drafts after a rejection are not counted."""
        for position in range(min(accepted + 1, verified)):
            self._reached[position] += 1
            if position < accepted:
                self._accepted[position] += 1

    def rates(self, prior: Sequence[float], weight: float) -> list[float]:
        """Return each position's acceptance rate, given that it is reached. `prior` counts as `weight` observations."""
        counts = zip(self._accepted, self._reached, prior, strict=True)
        return [(accepted + weight * prior_rate) / (reached + weight) for accepted, reached, prior_rate in counts]


class AcceptanceRates:
    """The histories of all acceptance modes and of the running requests, for chains of up to `depth` drafts."""

    def __init__(self, depth: int) -> None:
        self._depth = depth
        self.grammar_slots: set[int] = set()
        self._lane_history: dict[tuple[Lane, bool], AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        """The histories by acceptance mode, and by whether there is a grammar."""
        self._request_history: dict[int, AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        self._pending_outcomes: list[tuple[int, Lane, int, int]] = []
        """The arguments of the calls of `record` that are not yet in the histories."""

    def record(self, slot: int, lane: Lane, verified: int, accepted: int) -> None:
        """Record the outcome of a request's round. It is only queued, since nothing reads it until the next plan."""
        self._pending_outcomes.append((slot, lane, verified, accepted))

    def estimate(self, slot: int, lane: Lane) -> list[float]:
        """Return a request's acceptance rate at each position, given that it is reached."""
        self._apply_outcomes()
        lane_history = self._lane_history[self._lane_history_key(slot, lane)]
        lane_rates = lane_history.rates([PRIOR_RATE] * self._depth, PRIOR_WEIGHT)
        return self._request_history[slot].rates(lane_rates, LANE_WEIGHT)

    def decay(self, lanes_by_slot: Mapping[int, Lane], steps: int) -> None:
        """Age the histories of these requests and of their acceptance modes. An unused mode keeps its history."""
        self._apply_outcomes()
        for key in {self._lane_history_key(slot, lane) for slot, lane in lanes_by_slot.items()}:
            self._lane_history[key].decay(DECAY_PER_STEP**steps)
        for slot in lanes_by_slot:
            self._request_history[slot].decay(DECAY_PER_STEP**steps)

    def decay_for_trial(self, lanes: Iterable[Lane]) -> None:
        """Forget most of what these acceptance modes and all requests have shown, because speculation resumes."""
        self._apply_outcomes()
        lane_histories = [self._lane_history[lane, bool(self.grammar_slots)] for lane in lanes]
        for history in (*lane_histories, *self._request_history.values()):
            history.decay(DECAY_AT_TRIAL)

    def forget(self, slot: int) -> None:
        """Drop the history of a request that leaves its slot."""
        self._apply_outcomes()
        self._request_history.pop(slot, None)
        self.grammar_slots.discard(slot)

    def _lane_history_key(self, slot: int, lane: Lane) -> tuple[Lane, bool]:
        return lane, slot in self.grammar_slots

    def _apply_outcomes(self) -> None:
        for slot, lane, verified, accepted in self._pending_outcomes:
            self._lane_history[self._lane_history_key(slot, lane)].record(verified, accepted)
            self._request_history[slot].record(verified, accepted)
        self._pending_outcomes.clear()
