"""How deep to draft in the next round: most expected tokens per second.

Everything that the plan looks at was fixed before the round's first draw: how often drafts of earlier rounds were
accepted, how long earlier steps took, how many requests decode. So its choice is stale by construction, which together
with fresh random numbers in every round keeps the ratio lane exact (see `dspark.sampling.stopping_rules`); the other
lanes need nothing. What the worker says of the drafts themselves, confidences, decides only in `early_stop`, where a
stopping rule sees them in the order in which they were made.

With experts, the time of a pass tells of its tokens, rejected drafts included. It is learned when the pass is over, and
a round keeps the times with which it was asked for, so it decides only about rounds that have not drawn yet.

Because times of this machine enter, the depths of two runs differ: a seeded text of the ratio lane is then no longer
the same twice, its law is. Texts of the match and greedy lanes do not depend on depth.

Acceptance estimates fade towards an optimistic prior, so that a depth that was given up is tried again. Whether to
draft at all is not estimated but measured (`account`).

It never sees a token or a row of the round at hand.

Source: DSpark paper 2607.05147, section 5: throughput, with past rounds in place of confidences.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median

from dspark.sampling.stopping_rules import FixedBudget, Load, StepCurve, admit, best_budget, survivals
from dspark_proto import Lane
from dspark_spark.engine.pacing.account import DraftAccount, toll
from dspark_spark.engine.pacing.draft_times import RECENT, DraftLine, DraftTimes
from dspark_spark.engine.pacing.step_times import StepTimes
from dspark_spark.engine.prompt_lookup.choice import Plan

logger = logging.getLogger(__name__)

KEEP = 0.98
"""What is left of an observation after a turn: half is gone after 34."""
PRIOR_RATE, PRIOR_WEIGHT = 0.8, 4.0
"""Acceptance of a position that nothing is known of, and how many observations that guess is worth."""
LANE_WEIGHT = 8.0
"""How many observations of a request its lane's rate is worth."""
TRIAL_KEEP = 0.1
"""What is left of older observations when a trial begins."""
LONGEST_STANDING = 8
"""Turns for which a plan stands: one turn changes the estimates little, and planning takes 3 % of a small model's step.
It stands only for the same requests."""
STANDING_PLANS = 2
"""One for each of the request groups that take turns."""
DEAR_ROW = 0.3
"""Where a further row costs more than this share of a token's time, only long copies pay."""
CHEAP_DRAFTS = 0.25
"""A draft model's drafts are cheap if they take less than this share of the rows that verify them."""


@dataclass
class AcceptanceHistory:
    """How often draft i was accepted when all before it were; old observations fade. Lists of length depth."""

    depth: int
    _taken: list[float] = field(init=False)
    _reached: list[float] = field(init=False)

    def __post_init__(self) -> None:
        self._taken, self._reached = [0.0] * self.depth, [0.0] * self.depth

    def fade(self, keep: float = KEEP) -> None:
        """One turn has passed, or more are to be forgotten."""
        self._taken = [value * keep for value in self._taken]
        self._reached = [value * keep for value in self._reached]

    def record(self, verified: int, accepted: int) -> None:
        """A round judged `verified` drafts and took the first `accepted`; those behind a rejected one say nothing."""
        for position in range(min(accepted + 1, verified)):
            self._reached[position] += 1
            self._taken[position] += position < accepted

    def rates(self, prior: Sequence[float], weight: float) -> list[float]:
        """Estimated acceptance of each position, given that it is reached; `prior` counts as `weight` observations."""
        counted = zip(self._taken, self._reached, prior, strict=True)
        return [(taken + weight * guess) / (reached + weight) for taken, reached, guess in counted]


@dataclass(slots=True)
class TurnTimes:
    """A turn's decode rows, the tokens that came of them, and seconds. draft_s: None without drafts.

    prefill: prompts shared the pass, so `verify_s` and `sample_s` say nothing about these rows. depth: of the
    workers' deepest chain. copied_rows, copied_tokens: the part of `rows` and `tokens` that is due to copies.
    requests: those that the rows belong to.
    """

    rows: int
    tokens: int
    verify_s: float
    sample_s: float
    draft_s: float | None
    prefill: bool = False
    depth: int = 0
    copied_rows: int = 0
    copied_tokens: int = 0
    requests: int = 1


@dataclass(frozen=True, slots=True)
class Costs:
    """What the rounds of a load take, as it was known when `passes` was drawn.

    By rows: passes; target: those with sampling; rounds: those with the usual drafting too.
    """

    passes: StepCurve
    target: StepCurve
    rounds: StepCurve
    drafting: DraftLine


@dataclass(slots=True)
class StandingPlan:
    """The arguments and the result of a `plan`. tokens: by slot and depth, what a round is expected to commit."""

    limits: Mapping[int, tuple[Lane, int]]
    rows: int
    depths: dict[int, int]
    tokens: dict[int, list[float]]
    turns: int = 1


@dataclass(slots=True)
class LoadKind:
    """What is known of one kind of load: of about so many requests, in these lanes.

    row_times: sampling, per row. rounds: how many with drafts have been timed.
    """

    account: DraftAccount
    draft_times: DraftTimes = field(default_factory=DraftTimes)
    row_times: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=RECENT))
    rounds: int = 0
    costs: Costs | None = None


class DepthPlanner:
    """Plans the depths of a turn. depth: the deepest proposal; measure: see `forward_timer`.

    in_passes: each draft takes the drafter a pass of its own. even_passes: as in the target's `Description`.
    """

    def __init__(
        self,
        depth: int,
        most_rows: int,
        measure: Callable[[int], float],
        *,
        in_passes: bool = False,
        even_passes: bool = True,
    ) -> None:
        self._in_passes = in_passes
        self._even_passes = even_passes
        self._depth = depth
        self._most_rows = most_rows
        self._measure = measure
        self._times: StepTimes | None = None
        self._lanes: dict[Lane, AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        self._requests: dict[int, AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        self._kinds: dict[tuple[int, frozenset[Lane]], LoadKind] = {}
        self._kind = LoadKind(DraftAccount(1))
        self._decoding = 1
        self._standing: list[StandingPlan] = []  # the one that was last asked for comes first
        self._outcomes: list[tuple[int, Lane, int, int]] = []

    def begin(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """A turn of so many requests begins, of which some can draft, in these lanes; whether they should."""
        key = (decoding.bit_length(), lanes)
        if key not in self._kinds:
            self._kinds[key] = LoadKind(DraftAccount(decoding))
        self._kind = self._kinds[key]
        self._decoding = decoding
        account = self._kind.account
        if account.resting and account.pass_turn():
            logger.info("drafting is tried again")
            self._take_outcomes()
            for history in (*(self._lanes[lane] for lane in lanes), *self._requests.values()):
                history.fade(TRIAL_KEEP)
        return not account.resting

    def will_draft(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """Whether such a load is likely to ask for drafts."""
        kind = self._kinds.get((decoding.bit_length(), lanes))
        return kind is None or (kind.account.promising and not kind.account.resting)

    def plan(self, limits: Mapping[int, tuple[Lane, int]], rows: int) -> dict[int, int]:
        """Depth by slot.

        Args:
            limits: every decoding request: its lane, and how many drafts it could take (0 when it cannot draft).
            rows: decode rows of the step without drafts. A prompt in the same pass does not count: it would make
                drafts look cheap, and they save none of its time.
        """
        plans = self._standing
        account = self._kind.account
        if account.resting or not any(limit for _, limit in limits.values()):
            plans.clear()
            return dict.fromkeys(limits, 0)
        if len(plans) > 1 and plans[1].limits.keys() == limits.keys():
            plans.reverse()
        last = plans.pop(0) if plans and plans[0].limits.keys() == limits.keys() else None
        longest = min(self._kind.rounds, LONGEST_STANDING)  # each of the first rounds is news
        if last and last.turns < longest and last.rows == rows and last.limits == limits:
            last.turns += 1
        else:
            self._fade(limits, last.turns if last else 1)
            last = self._new_plan(limits, rows)
            plans = [other for other in plans[: STANDING_PLANS - 1] if other.limits.keys().isdisjoint(limits)]
        self._standing = [] if account.resting else [last, *plans]
        return last.depths

    def plan_ahead(self) -> None:
        """Renew a plan whose time is over. Call it while a worker drafts: the next STEP then need not wait for that."""
        if self._standing and (last := self._standing[0]).turns >= LONGEST_STANDING:
            self.plan(last.limits, last.rows)
            if self._standing:
                self._standing[0].turns = 0

    def _new_plan(self, limits: Mapping[int, tuple[Lane, int]], rows: int) -> StandingPlan:
        rates = {slot: self._rates(slot, lane)[:limit] for slot, (lane, limit) in limits.items()}
        depths = self._depths(limits, list(rates.values()), Load(len(limits), rows))
        tokens = {slot: list(accumulate(map(float, survivals(r)), initial=1.0)) for slot, r in rates.items()}
        return StandingPlan(limits, rows, depths, tokens)

    def _depths(self, limits: Mapping[int, tuple[Lane, int]], rates: list[list[float]], load: Load) -> dict[int, int]:
        costs = self._costs(load.requests)
        # A first draft's time counts for no drafts too: else a drafter that was slow once would never be timed again.
        curve = costs.target.plus(costs.drafting.seconds(1), 0.0)
        toll_s = toll(load.requests) * costs.target.seconds(load.rows)  # a trial that expects less is bound to fail
        budget = best_budget([survivals(r) for r in rates], load, curve, toll_s, costs.drafting.each_s)
        self._kind.account.planned(budget)
        depths = zip(limits.items(), admit(FixedBudget(budget), rates, load), strict=True)
        rows_s = float(costs.target.seconds(load.rows + budget) - costs.target.seconds(load.rows))
        is_cheap = load.requests == 1 and 0 < costs.drafting.seconds(budget) < CHEAP_DRAFTS * rows_s
        return {slot: min(limit, self._with_spares(lane, paid, is_cheap)) for (slot, (lane, limit)), paid in depths}

    def _with_spares(self, lane: Lane, paid: int, is_cheap: bool) -> int:
        """A block's drafts cost the worker little, greedy ones least, and confidences tell good rounds from bad ones.

        So more are asked for than pay on average, and the early stop spends rows only on those that will hold. The same
        goes for a draft model's greedy chain, which ends by itself in doubt, where its passes are cheap beside rows.
        """
        if not paid or (self._in_passes and not (is_cheap and lane is Lane.GREEDY)):
            return paid
        return 2 * paid + 1 if lane is Lane.GREEDY else paid + 1

    def curve(self, requests: int) -> StepCurve:
        """Times of whole rounds of so many requests by their rows: drafting, the pass and sampling."""
        return self._costs(requests).rounds

    def _costs(self, requests: int) -> Costs:
        """Of the load at hand, with so many requests in a pass. They are added up anew with each curve of passes."""
        kind = self._kind
        passes = self._step_times().curve(requests)
        if kind.costs is None or kind.costs.passes is not passes:
            target = passes.plus(0.0, median(kind.row_times))
            drafting = kind.draft_times.line()
            kind.costs = Costs(passes, target, target.plus(drafting.usual_s, 0.0), drafting)
        return kind.costs

    def without_copies(self, depths: Mapping[int, int], requests: int) -> Plan:
        """What a round of so many requests is expected to be if they ask a worker for the planned depths."""
        costs = self._costs(requests)
        kept = {slot: (depth, self.expected_tokens(slot, depth) - 1) for slot, depth in depths.items() if depth}
        rows = requests + sum(n for n, _ in kept.values())
        tokens = requests + sum(more for _, more in kept.values())
        draft_s = costs.drafting.seconds(max(depths.values())) if kept else 0.0
        seconds = float(costs.target.seconds(rows)) + draft_s
        return Plan(costs.target, rows, tokens, seconds, kept, draft_s, 0.0 if kept else requests * toll(requests))

    def rows_are_dear(self, requests: int) -> bool:
        """Whether a further row costs a step of so many requests more than `DEAR_ROW`.

        It is the mean of one for each request: between neighbouring sizes the curve has mostly noise.
        """
        seconds = self._costs(requests).target.seconds
        return float(seconds(2 * requests)) / float(seconds(requests)) - 1 > DEAR_ROW

    def halving_s(self, requests: int, rows: int) -> float:
        """How much longer the rows of so many requests take in two passes than in one."""
        seconds = self._step_times().curve(requests).seconds
        return max(0.0, float(seconds(rows // 2) + seconds(rows - rows // 2) - seconds(rows)))

    def expected_tokens(self, slot: int, depth: int) -> float:
        """Tokens that a round is expected to commit. depth: at most that of the last plan."""
        return self._standing[0].tokens[slot][depth] if self._standing and depth else 1.0

    def judged(self, slot: int, lane: Lane, verified: int, accepted: int) -> None:
        """The outcome of a request's round. It is only noted: nothing reads it while a plan stands."""
        self._outcomes.append((slot, lane, verified, accepted))

    def _take_outcomes(self) -> None:
        for slot, lane, verified, accepted in self._outcomes:
            self._lanes[lane].record(verified, accepted)
            self._requests[slot].record(verified, accepted)
        self._outcomes.clear()

    def forget(self, slot: int) -> None:
        """The slot's request is over."""
        self._take_outcomes()
        self._requests.pop(slot, None)
        self._standing = [plan for plan in self._standing if slot not in plan.limits]

    def forget_drafter(self) -> None:
        """Another worker drafts from now on: what drafting took, gained and lost says nothing about that one."""
        self._kinds.clear()

    def timed(self, turn: TurnTimes) -> None:
        """Learn from the turn's times, and book what its drafts have gained."""
        times = self._step_times()
        kind = self._kind
        if not turn.prefill:
            times.observe(turn.requests, turn.rows, turn.verify_s)
            kind.row_times.append(turn.sample_s / turn.rows)
        if turn.draft_s is None or kind.account.resting:
            return
        if kind.account.warm and not turn.prefill:
            kind.draft_times.observe(turn.depth, turn.draft_s)
            kind.rounds += 1
        seconds = self._costs(turn.requests).target.seconds
        alone_s = float(seconds(self._decoding))
        target_s = seconds(turn.rows) if turn.prefill else turn.verify_s + turn.sample_s
        if turn.copied_rows:
            target_s -= seconds(turn.rows) - seconds(turn.rows - turn.copied_rows)
        kind.account.book((turn.tokens - turn.copied_tokens) / self._decoding - (turn.draft_s + target_s) / alone_s)
        if kind.account.resting:
            draft_s = kind.draft_times.line().usual_s
            logger.info(
                "drafting rests for %d request(s), the target is quicker alone: its step takes %.1f ms, a round with "
                "one draft each %.1f, of which drafting %.1f, and too few drafts are accepted to make up for that",
                self._decoding,
                1e3 * alone_s,
                1e3 * (seconds(2 * self._decoding) + draft_s),
                1e3 * draft_s,
            )

    def warm_up(self) -> None:
        """Profile steps before the first request comes, in the thread that runs the model."""
        self._step_times()

    @property
    def doubts_profile(self) -> bool:
        """Whether `refine` is worth a pass even while requests wait."""
        return self._times is not None and self._times.doubted

    def refine(self) -> bool:
        """Use an idle moment for one more pass of the profile; False when that is complete."""
        return self._step_times().refine()

    def _step_times(self) -> StepTimes:
        if self._times is None:
            self._times = StepTimes(self._most_rows, self._measure, even_passes=self._even_passes)
        return self._times

    def _fade(self, limits: Mapping[int, tuple[Lane, int]], turns: int) -> None:
        """These requests and their lanes forget a little for each turn; a lane that nobody uses remembers."""
        self._take_outcomes()
        for lane in {lane for lane, _ in limits.values()}:
            self._lanes[lane].fade(KEEP**turns)
        for slot in limits:
            self._requests[slot].fade(KEEP**turns)

    def _rates(self, slot: int, lane: Lane) -> list[float]:
        self._take_outcomes()
        usual = self._lanes[lane].rates([PRIOR_RATE] * self._depth, PRIOR_WEIGHT)
        return self._requests[slot].rates(usual, LANE_WEIGHT)
