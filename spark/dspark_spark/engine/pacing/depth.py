"""Chooses how many drafts each request asks for in the next round, for the most expected tokens per second.

The package's docstring states the cost model. Its acceptance rates are estimated for each draft position on three
levels: a fixed prior, the history of the acceptance mode (`Lane`), and the history of the request. Each level is the
prior of the next. Histories decay towards the optimistic prior, so a depth that was given up is tried again. Whether to
draft at all is measured instead of estimated (`account`).

Invariants:

- A plan never sees a token or a draft distribution of its round. All its inputs were fixed before the round's first
  draw: earlier acceptance, earlier timings, and the number of requests. Together with fresh random numbers in every
  round, this keeps the ratio mode exact (see `dspark.sampling.stopping_rules`). The other modes need nothing.
- The drafter's confidences count only in `early_stop`, where a stopping rule sees them in the order of their making.
- With a MoE target, the time of a pass reveals something about its tokens, rejected drafts included. That time is
  learned after the pass, and a round keeps the times with which it was planned. So it affects only later rounds.

Since the machine's timings enter, two runs choose different depths. A seeded text of the ratio mode then differs
between runs, although its distribution is the same. Texts of the match and greedy modes do not depend on the depth.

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
from dspark_spark.engine.pacing.account import DraftAccount, straggler_penalty
from dspark_spark.engine.pacing.draft_times import RECENT_SAMPLES, DraftLine, DraftTimes
from dspark_spark.engine.pacing.pass_times import PassTimes
from dspark_spark.engine.prompt_lookup.choice import Baseline

logger = logging.getLogger(__name__)

DECAY_PER_STEP = 0.98
"""The weight that an observation of acceptance keeps after one step. Its half-life is 34 steps."""
PRIOR_RATE = 0.8
"""The acceptance rate that is assumed for a draft position without observations."""
PRIOR_WEIGHT = 4.0
"""The number of observations that `PRIOR_RATE` counts as in the estimate for an acceptance mode."""
LANE_WEIGHT = 8.0
"""The number of observations that the rate of its acceptance mode counts as in the estimate for a request."""
DECAY_AT_TRIAL = 0.1
"""The weight that older observations keep when speculation resumes after a failed trial."""
MAX_PLAN_AGE_STEPS = 8
"""The number of steps for which the same requests reuse a plan. One step changes the estimates little, and planning
takes 3 % of a small model's step."""
MAX_CACHED_PLANS = 2
"""The number of plans that are kept for reuse: one for each request group."""
EXPENSIVE_VERIFICATION_SHARE = 0.3
"""Verification is expensive if one draft for each request lengthens a step by more than this share. Only long lookup
drafts pay then."""
CHEAP_DRAFTING_SHARE = 0.25
"""A draft model's drafts are cheap if making them takes less than this share of the time for verifying them."""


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
        """Record a round that accepted the first `accepted` of its drafts. Those after a rejected one say nothing."""
        for position in range(min(accepted + 1, verified)):
            self._reached[position] += 1
            if position < accepted:
                self._accepted[position] += 1

    def rates(self, prior: Sequence[float], weight: float) -> list[float]:
        """Return each position's acceptance rate, given that it is reached. `prior` counts as `weight` observations."""
        counts = zip(self._accepted, self._reached, prior, strict=True)
        return [(accepted + weight * guess) / (reached + weight) for accepted, reached, guess in counts]


@dataclass(slots=True)
class StepTiming:
    """The measurements of one engine step, from which the planner learns."""

    batch_tokens: int
    """The anchors and drafts of the decoding requests."""
    committed_tokens: int
    verify_s: float
    sample_s: float
    draft_s: float | None
    """The wait for the workers' drafts, or None if the step says nothing about drafting."""
    has_prefill: bool = False
    """Whether prompts shared the pass, so that `verify_s` and `sample_s` say nothing about `batch_tokens`."""
    depth: int = 0
    """The depth of the workers' deepest chain."""
    lookup_drafts: int = 0
    """The part of `batch_tokens` that came from prompt lookup."""
    lookup_accepted: int = 0
    """The part of `committed_tokens` that came from prompt lookup."""
    requests: int = 1
    """The number of decoding requests in the pass."""


@dataclass(frozen=True, slots=True)
class Costs:
    """A snapshot of the cost model for one load. Each curve gives seconds by the number of batch tokens."""

    forward: StepCurve
    """The forward pass alone."""
    target: StepCurve
    """The forward pass and sampling."""
    whole_round: StepCurve
    """The forward pass, sampling, and the median wait for drafts."""
    drafting: DraftLine


@dataclass(slots=True)
class CachedPlan:
    """The arguments and the result of `DepthPlanner.plan`, which are kept for reuse."""

    limits: Mapping[int, tuple[Lane, int]]
    batch_tokens: int
    depths: dict[int, int]
    expected_tokens: dict[int, list[float]]
    """The expected acceptance length, by slot and then by depth."""
    age_steps: int = 1


@dataclass(slots=True)
class LoadStats:
    """The measurements for one *load*: a set of acceptance modes, and a number of requests within a power of two."""

    account: DraftAccount
    draft_times: DraftTimes = field(default_factory=DraftTimes)
    sampling_times_s: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=RECENT_SAMPLES))
    """The recent times of sampling, per batch token."""
    timed_rounds: int = 0
    """The number of rounds whose drafting has been timed."""
    costs: Costs | None = None


class DepthPlanner:
    """Plans the depths of each step, and learns from its outcome.

    Args:
        depth: the most drafts that the drafter can propose.
        max_batch_tokens: the most anchors and drafts that one pass can have.
        measure: times a forward pass over a number of tokens. See `make_forward_timer`.
        in_passes: whether the drafter is autoregressive, so that each draft takes it a pass.
        even_passes: whether the target's passes take the same time for any tokens, which is not so with MoE.
    """

    def __init__(
        self,
        depth: int,
        max_batch_tokens: int,
        measure: Callable[[int], float],
        *,
        in_passes: bool = False,
        even_passes: bool = True,
    ) -> None:
        self._is_autoregressive = in_passes
        self._even_passes = even_passes
        self._max_depth = depth
        self._max_batch_tokens = max_batch_tokens
        self._measure = measure
        self._times: PassTimes | None = None
        self._lane_history: dict[Lane, AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        self._request_history: dict[int, AcceptanceHistory] = defaultdict(lambda: AcceptanceHistory(depth))
        self._loads: dict[tuple[int, frozenset[Lane]], LoadStats] = {}
        self._load = LoadStats(DraftAccount(1))
        self._decoding = 1
        self._plans: list[CachedPlan] = []  # the one that was last asked for comes first
        self._pending_outcomes: list[tuple[int, Lane, int, int]] = []

    def begin_step(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """Select the load of a new step, and return whether it should ask for drafts.

        `decoding` is the number of its requests, and `lanes` has the acceptance modes of those that can take drafts.
        """
        key = (decoding.bit_length(), lanes)
        if key not in self._loads:
            self._loads[key] = LoadStats(DraftAccount(decoding))
        self._load = self._loads[key]
        self._decoding = decoding
        account = self._load.account
        if account.is_paused and account.count_paused_step():
            logger.info("speculation resumes for a trial")
            self._apply_outcomes()
            for history in (*(self._lane_history[lane] for lane in lanes), *self._request_history.values()):
                history.decay(DECAY_AT_TRIAL)
        return not account.is_paused

    def will_draft(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """Return whether such a load is likely to ask for drafts."""
        stats = self._loads.get((decoding.bit_length(), lanes))
        return stats is None or (stats.account.last_plan_had_drafts and not stats.account.is_paused)

    def plan(self, limits: Mapping[int, tuple[Lane, int]], batch_tokens: int) -> dict[int, int]:
        """Return the number of drafts to ask for, by slot.

        Args:
            limits: the acceptance mode of each decoding request and the most drafts that it can take, by slot.
            batch_tokens: the tokens of the step without drafts. A prompt in the same pass does not count: it would make
                drafts look cheap, and they save none of its time.
        """
        plans = self._plans
        account = self._load.account
        if account.is_paused or not any(limit for _, limit in limits.values()):
            plans.clear()
            return dict.fromkeys(limits, 0)
        if len(plans) > 1 and plans[1].limits.keys() == limits.keys():
            plans.reverse()  # the other request group is up
        plan = plans.pop(0) if plans and plans[0].limits.keys() == limits.keys() else None
        max_age = min(self._load.timed_rounds, MAX_PLAN_AGE_STEPS)  # each of the first rounds changes the estimates
        if plan and plan.age_steps < max_age and plan.batch_tokens == batch_tokens and plan.limits == limits:
            plan.age_steps += 1
        else:
            self._decay_histories(limits, plan.age_steps if plan else 1)
            plan = self._make_plan(limits, batch_tokens)
            plans = [other for other in plans[: MAX_CACHED_PLANS - 1] if other.limits.keys().isdisjoint(limits)]
        self._plans = [] if account.is_paused else [plan, *plans]  # a plan without drafts starts a pause
        return plan.depths

    def plan_ahead(self) -> None:
        """Renew an expired plan. Call this while a worker drafts, so that the next STEP message need not wait."""
        if self._plans and self._plans[0].age_steps >= MAX_PLAN_AGE_STEPS:
            expired = self._plans[0]
            self.plan(expired.limits, expired.batch_tokens)
            if self._plans:
                self._plans[0].age_steps = 0

    def _make_plan(self, limits: Mapping[int, tuple[Lane, int]], batch_tokens: int) -> CachedPlan:
        rates = {slot: self._estimate_rates(slot, lane)[:limit] for slot, (lane, limit) in limits.items()}
        depths = self._choose_depths(limits, list(rates.values()), Load(len(limits), batch_tokens))
        expected_tokens = {slot: list(accumulate(map(float, survivals(rates[slot])), initial=1.0)) for slot in rates}
        return CachedPlan(limits, batch_tokens, depths, expected_tokens)

    def _choose_depths(
        self, limits: Mapping[int, tuple[Lane, int]], rates: list[list[float]], load: Load
    ) -> dict[int, int]:
        """Find the total number of drafts with the best throughput, and spend it on the likeliest drafts."""
        costs = self._costs(load.requests)
        no_drafts_s = costs.target.seconds(load.rows)
        # Not drafting is charged a first draft too. Otherwise a drafter that was slow once would never be timed again.
        curve = costs.target.plus(costs.drafting.seconds(1), 0.0)
        penalty_s = straggler_penalty(load.requests) * no_drafts_s  # a trial that expects less gain is bound to fail
        budget = best_budget([survivals(chain) for chain in rates], load, curve, penalty_s, costs.drafting.per_draft_s)
        self._load.account.record_plan(budget)
        depths = admit(FixedBudget(budget), rates, load)
        verification_s = float(costs.target.seconds(load.rows + budget) - no_drafts_s)
        is_cheap = load.requests == 1 and 0 < costs.drafting.seconds(budget) < CHEAP_DRAFTING_SHARE * verification_s
        return {
            slot: min(limit, self._add_spare_drafts(lane, depth, is_cheap))
            for (slot, (lane, limit)), depth in zip(limits.items(), depths, strict=True)
        }

    def _add_spare_drafts(self, lane: Lane, depth: int, is_cheap: bool) -> int:
        """Return how many drafts to ask for, where `depth` drafts pay on average.

        Further drafts cost a block drafter little, and greedy ones least. Their confidences tell good rounds from bad
        ones, so the early stop verifies them only where they are likely to be accepted. The same goes for a draft
        model's greedy chain, which ends by itself when in doubt, provided that its drafting `is_cheap`.
        """
        if not depth or (self._is_autoregressive and not (is_cheap and lane is Lane.GREEDY)):
            return depth
        return 2 * depth + 1 if lane is Lane.GREEDY else depth + 1

    def curve(self, requests: int) -> StepCurve:
        """Return the time of a whole round of this many requests by its batch tokens: drafting, pass and sampling."""
        return self._costs(requests).whole_round

    def _costs(self, requests: int) -> Costs:
        """Return the costs of the current load with this many requests in a pass. They follow each new pass curve."""
        stats = self._load
        forward = self._pass_times().curve(requests)
        if stats.costs is None or stats.costs.forward is not forward:
            target = forward.plus(0.0, median(stats.sampling_times_s))
            drafting = stats.draft_times.line()
            stats.costs = Costs(forward, target, target.plus(drafting.median_s, 0.0), drafting)
        return stats.costs

    def estimate_without_lookup(self, depths: Mapping[int, int], requests: int) -> Baseline:
        """Estimate a round in which workers draft to the planned `depths`. Prompt lookup must beat this baseline."""
        costs = self._costs(requests)
        drafts = {slot: (depth, self.expected_tokens(slot, depth) - 1) for slot, depth in depths.items() if depth}
        batch_tokens = requests + sum(depth for depth, _ in drafts.values())
        committed_tokens = requests + sum(accepted for _, accepted in drafts.values())
        draft_s = costs.drafting.seconds(max(depths.values())) if drafts else 0.0
        seconds = float(costs.target.seconds(batch_tokens)) + draft_s
        penalty_tokens = 0.0 if drafts else requests * straggler_penalty(requests)
        return Baseline(costs.target, batch_tokens, committed_tokens, seconds, drafts, draft_s, penalty_tokens)

    def is_verification_expensive(self, requests: int) -> bool:
        """Return whether one draft for each request lengthens a step by more than `EXPENSIVE_VERIFICATION_SHARE`.

        A single further token would not tell, since neighbouring sizes on the curve differ mostly by noise.
        """
        seconds = self._costs(requests).target.seconds
        return float(seconds(2 * requests)) / float(seconds(requests)) - 1 > EXPENSIVE_VERIFICATION_SHARE

    def split_overhead_s(self, requests: int, batch_tokens: int) -> float:
        """Return how much longer a batch takes in two forward passes than in one."""
        seconds = self._pass_times().curve(requests).seconds
        half = batch_tokens // 2
        return max(0.0, float(seconds(half) + seconds(batch_tokens - half) - seconds(batch_tokens)))

    def expected_tokens(self, slot: int, depth: int) -> float:
        """Return the expected acceptance length of a request. `depth` must not exceed that of the last plan."""
        return self._plans[0].expected_tokens[slot][depth] if self._plans and depth else 1.0

    def record_acceptance(self, slot: int, lane: Lane, verified: int, accepted: int) -> None:
        """Queue the outcome of a request's round for later, since nothing reads it while a plan is reused."""
        self._pending_outcomes.append((slot, lane, verified, accepted))

    def _apply_outcomes(self) -> None:
        for slot, lane, verified, accepted in self._pending_outcomes:
            self._lane_history[lane].record(verified, accepted)
            self._request_history[slot].record(verified, accepted)
        self._pending_outcomes.clear()

    def forget(self, slot: int) -> None:
        """Drop the history and the plans of a request that leaves its slot."""
        self._apply_outcomes()
        self._request_history.pop(slot, None)
        self._plans = [plan for plan in self._plans if slot not in plan.limits]

    def forget_drafter(self) -> None:
        """Drop all drafting times and accounts, because another worker drafts from now on."""
        self._loads.clear()

    def record_timing(self, timing: StepTiming) -> None:
        """Update the cost model with a step's times, and enter what the workers' drafts gained into the account."""
        pass_times = self._pass_times()
        stats = self._load
        if not timing.has_prefill:
            pass_times.observe(timing.requests, timing.batch_tokens, timing.verify_s)
            stats.sampling_times_s.append(timing.sample_s / timing.batch_tokens)
        if timing.draft_s is None or stats.account.is_paused:
            return
        if stats.account.is_warm and not timing.has_prefill:
            stats.draft_times.observe(timing.depth, timing.draft_s)
            stats.timed_rounds += 1

        seconds = self._costs(timing.requests).target.seconds
        no_drafts_s = float(seconds(self._decoding))
        target_s = seconds(timing.batch_tokens) if timing.has_prefill else timing.verify_s + timing.sample_s
        if timing.lookup_drafts:  # neither their cost nor their gain is due to a worker
            target_s -= seconds(timing.batch_tokens) - seconds(timing.batch_tokens - timing.lookup_drafts)
        earned_steps = (timing.committed_tokens - timing.lookup_accepted) / self._decoding
        spent_steps = (timing.draft_s + target_s) / no_drafts_s
        stats.account.record_gain(earned_steps - spent_steps)

        if stats.account.is_paused:
            draft_s = stats.draft_times.line().median_s
            logger.info(
                "speculation is paused for %d request(s), since too few drafts are accepted to pay for them: "
                "a step takes %.1f ms without drafts, and %.1f ms with one draft each, of which %.1f ms are drafting",
                self._decoding,
                1e3 * no_drafts_s,
                1e3 * (seconds(2 * self._decoding) + draft_s),
                1e3 * draft_s,
            )

    def warm_up(self) -> None:
        """Profile the forward pass before the first request comes. Call this in the thread that runs the model."""
        self._pass_times()

    @property
    def is_profile_check_due(self) -> bool:
        """Whether `refine` is worth a pass even while requests wait."""
        return self._times is not None and self._times.is_check_due

    def refine(self) -> bool:
        """Time one more pass for the profile. Return False if the profile needs none."""
        return self._pass_times().refine()

    def _pass_times(self) -> PassTimes:
        if self._times is None:
            self._times = PassTimes(self._max_batch_tokens, self._measure, even_passes=self._even_passes)
        return self._times

    def _decay_histories(self, limits: Mapping[int, tuple[Lane, int]], steps: int) -> None:
        """Age the histories of these requests and of their acceptance modes. An unused mode keeps its history."""
        self._apply_outcomes()
        for lane in {lane for lane, _ in limits.values()}:
            self._lane_history[lane].decay(DECAY_PER_STEP**steps)
        for slot in limits:
            self._request_history[slot].decay(DECAY_PER_STEP**steps)

    def _estimate_rates(self, slot: int, lane: Lane) -> list[float]:
        self._apply_outcomes()
        lane_rates = self._lane_history[lane].rates([PRIOR_RATE] * self._max_depth, PRIOR_WEIGHT)
        return self._request_history[slot].rates(lane_rates, LANE_WEIGHT)
