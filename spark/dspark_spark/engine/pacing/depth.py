"""Chooses how many drafts each request asks for in the next round, for the most expected tokens per second.

That number is the request's *depth*, and the depths of all requests are a *plan*. A *chain* is a request's drafts of
one round. A draft's *survival* is the probability that it and all drafts before it are accepted.

The package's docstring states the cost model. `acceptance_rates` estimates its acceptance rates, and `account` decides
whether to draft at all. Once the drafts have arrived, `early_stop` drops those with a low drafter confidence.

Some targets replay a CUDA graph, so that a change of the batch size costs more than the early stop gains. The batch
size is then *held*: rounds are verified exactly as planned, and a plan changes the size only for a clear gain.

Invariants, which keep rejection sampling exact (see `dspark.sampling.stopping_rules`):

- A plan never sees a token or a draft distribution of its round. All its inputs were fixed before the round's first
  draw: earlier acceptance, earlier timings, and the number of requests. Every round has fresh random numbers.
- Only the confidences of greedy chains, which involve no draw, affect later plans.
- With a MoE target, the time of a pass reveals something about its tokens, rejected drafts included. That time is
  learned after the pass, and a round keeps the times with which it was planned. So it affects only later rounds.

Depths depend on timings, so under rejection sampling a seeded text differs between runs, although its distribution is
the same. Texts of the match and greedy acceptance modes do not depend on the depth.

Source: DSpark paper 2607.05147, section 5: throughput, with past rounds in place of confidences.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from math import prod
from statistics import median

from msgspec import Struct, field

from dspark.sampling.stopping_rules import (
    FixedBudget,
    StepCurve,
    StepLoad,
    admit,
    best_budget,
    expected_tokens,
    survivals,
)
from dspark_proto import Lane
from dspark_spark.engine.pacing.acceptance_rates import AcceptanceRates
from dspark_spark.engine.pacing.account import DraftAccount, straggler_penalty
from dspark_spark.engine.pacing.draft_times import RECENT_SAMPLES, DraftLine, DraftTimes
from dspark_spark.engine.pacing.pass_times import PassTimes
from dspark_spark.engine.pacing.stored_profile import StoredProfile
from dspark_spark.engine.prompt_lookup.choice import NoLookupBaseline

logger = logging.getLogger(__name__)

MAX_PLAN_AGE_STEPS = 8
"""The number of steps for which the same requests reuse a plan. One step changes the estimates little, and planning
takes 3 % of a small model's step."""
MAX_CACHED_PLANS = 2
"""The number of plans that are kept for reuse: one for each of the two groups of `request_groups`."""
EXPENSIVE_VERIFICATION_SHARE = 0.3
"""Verification counts as expensive if one draft for each request lengthens a step by more than this share."""
CHEAP_DRAFTING_SHARE = 0.25
"""A draft model's drafts are cheap if making them takes less than this share of the time for verifying them."""
QUICK_DRAFT_SHARE = 0.1
"""A drafter may choose the depth itself only if one draft takes less than this share of a step without drafts."""
DOUBTFUL_SURVIVAL = 0.25
"""A drafter that keeps drafting when the survival is below this is not trusted to choose the depth itself."""
EARLY_STOP_GAIN_DRAFTS = 2.0
"""The time that the early stop saves per request, in units of the time to verify a draft, as found in simulations."""
HELD_SIZE_MARGIN = 0.04
"""The expected speedup that is needed to leave a held batch size. Estimates differ that much by chance."""


class StepTiming(Struct):
    """The measurements of one engine step, from which the planner learns."""

    batch_tokens: int
    """The tokens of the decoding requests in the pass: the last committed token of each, and all drafts."""
    committed_tokens: int
    """The tokens that the step has committed, except those that a grammar forces, which need no step anyway."""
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


class DepthCosts(Struct, frozen=True):
    """A snapshot of the cost model for one load. Each curve gives seconds by the number of batch tokens."""

    forward: StepCurve
    target: StepCurve
    """The forward pass and sampling."""
    whole_round: StepCurve
    """The forward pass, sampling, and the median wait for drafts."""
    drafting: DraftLine
    holds_size: bool
    """Whether rounds are verified whole, with any padding tokens, so that the target can replay its CUDA graph."""


class CachedPlan(Struct):
    """The arguments and the result of `DepthPlanner.plan`, which are kept for reuse."""

    limits: Mapping[int, tuple[Lane, int]]
    """The acceptance mode and the maximum depth, by slot."""
    batch_tokens: int
    depths: dict[int, int]
    expected_tokens: dict[int, list[float]]
    """The expected acceptance length, by slot and then by depth."""
    age_steps: int = 1


class LoadStats(Struct):
    """The measurements for one *load*, which is a class of similar batches. `DepthPlanner._loads` has the key."""

    account: DraftAccount
    draft_times: DraftTimes = field(default_factory=DraftTimes)
    sampling_times_s: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=RECENT_SAMPLES))
    """The recent times of sampling, per batch token."""
    timed_rounds: int = 0
    costs: DepthCosts | None = None
    held_size: int = 0
    """The batch tokens of the last plan that was made while the size was held."""
    drafter_stops_early: bool = False
    """Whether the drafter has been seen to end unlikely chains by itself. It is set only for a lone greedy request."""


class DepthPlanner:
    """Plans the depths of each step, and learns from its outcome.

    Args:
        depth: the most drafts that the drafter can propose.
        max_batch_tokens: the most tokens that the decoding requests can have in one pass.
        measure: times a forward pass over a number of tokens. See `make_forward_timer` and `change_target`.
        in_passes: whether the drafter is autoregressive, so that each draft needs a forward pass of the drafter.
        has_constant_pass_time: whether the time of a target pass depends only on its size, which is not so with MoE.
        reuses_graph: whether a change of the batch's size slows the target's next passes.
        verifies_separately: whether each request with drafts takes the target a pass of its own.
        has_early_stop: whether the host sees the drafts before the pass, and can drop the unlikely ones.
    """

    def __init__(
        self,
        depth: int,
        max_batch_tokens: int,
        measure: Callable[[int], float] | None,
        *,
        in_passes: bool = False,
        has_constant_pass_time: bool = True,
        reuses_graph: bool = False,
        verifies_separately: bool = False,
        has_early_stop: bool = True,
    ) -> None:
        self._has_early_stop = has_early_stop
        self._is_autoregressive = in_passes
        self._has_constant_pass_time = has_constant_pass_time
        self._reuses_graph = reuses_graph
        self._verifies_separately = verifies_separately
        self._max_batch_tokens = max_batch_tokens
        self._measure = measure
        self._times: PassTimes | None = None
        self.stored_profile: StoredProfile | None = None
        """The times of earlier starts, which the caller may set for a target that reuses no graph."""
        self._acceptance = AcceptanceRates(depth)
        self.grammar_slots = self._acceptance.grammar_slots
        """The slots of requests with a grammar, which the caller adds. They are measured apart from free text."""
        self._loads: dict[tuple[int, frozenset[Lane], bool], LoadStats] = {}
        """The measurements by load: the bit length of the request count, the modes, and whether any has a grammar."""
        self._load = LoadStats(DraftAccount(1))
        """The measurements of the current step's load."""
        self._decoding_count = 1
        self._plans: list[CachedPlan] = []  # the most recently used plan comes first

    def begin_step(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """Select the load of a new step, and return whether it should ask for drafts.

        `decoding` is the number of its requests, and `lanes` has the acceptance modes of those that can take drafts.
        """
        key = (decoding.bit_length(), lanes, bool(self.grammar_slots))
        if key not in self._loads:
            self._loads[key] = LoadStats(DraftAccount(decoding))
        self._load = self._loads[key]
        self._decoding_count = decoding
        account = self._load.account
        if account.is_paused and account.count_paused_step():
            logger.info("speculation resumes for a trial")
            self._acceptance.decay_for_trial(lanes)
        return not account.is_paused

    def will_draft(self, decoding: int, lanes: frozenset[Lane]) -> bool:
        """Return whether a step is likely to ask for drafts, given the arguments that `begin_step` would get."""
        stats = self._loads.get((decoding.bit_length(), lanes, bool(self.grammar_slots)))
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
            plans.reverse()  # it is the other request group's turn
        plan = plans.pop(0) if plans and plans[0].limits.keys() == limits.keys() else None
        max_age = min(self._load.timed_rounds, MAX_PLAN_AGE_STEPS)  # each of the first rounds changes the estimates
        if plan and plan.age_steps < max_age and plan.batch_tokens == batch_tokens and plan.limits == limits:
            plan.age_steps += 1
        else:
            self._acceptance.decay({slot: lane for slot, (lane, _) in limits.items()}, plan.age_steps if plan else 1)
            plan = self._make_plan(limits, batch_tokens)
            plans = [other for other in plans[: MAX_CACHED_PLANS - 1] if other.limits.keys().isdisjoint(limits)]
        self._plans = [] if account.is_paused else [plan, *plans]  # a plan without drafts starts a pause
        return plan.depths

    def plan_ahead(self) -> None:
        """Renew the costs and an expired plan. Call this while a worker drafts, when the engine would only wait."""
        if self._plans:
            requests = len(self._plans[0].limits)
            self.profile().rebuild_ahead(requests)
            self._costs(requests)
        if self._plans and self._plans[0].age_steps >= MAX_PLAN_AGE_STEPS:
            expired = self._plans[0]
            self.plan(expired.limits, expired.batch_tokens)
            if self._plans:
                self._plans[0].age_steps = 0

    def _make_plan(self, limits: Mapping[int, tuple[Lane, int]], batch_tokens: int) -> CachedPlan:
        rates = {slot: self._acceptance.estimate(slot, lane)[:limit] for slot, (lane, limit) in limits.items()}
        depths = self._choose_depths(limits, list(rates.values()), StepLoad(len(limits), batch_tokens))
        acceptance_lengths = {slot: list(accumulate(map(float, survivals(rates[slot])), initial=1.0)) for slot in rates}
        return CachedPlan(limits, batch_tokens, depths, acceptance_lengths)

    def _choose_depths(
        self, limits: Mapping[int, tuple[Lane, int]], rates: list[list[float]], load: StepLoad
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
        if budget and costs.holds_size:
            return dict(zip(limits, self._prefer_held_size(depths, rates, load), strict=True))
        verification_s = float(costs.target.seconds(load.rows + budget) - no_drafts_s)
        is_lone_and_timed = load.requests == 1 and costs.drafting.seconds(budget) > 0
        is_cheap = is_lone_and_timed and costs.drafting.marginal_seconds(budget) < CHEAP_DRAFTING_SHARE * verification_s
        return {
            slot: min(limit, self._add_spare_drafts(lane, depth, is_cheap))
            for (slot, (lane, limit)), depth in zip(limits.items(), depths, strict=True)
        }

    def _prefer_held_size(self, best_depths: list[int], rates: list[list[float]], load: StepLoad) -> list[int]:
        """Return depths that keep the batch at its size, unless `best_depths` are clearly faster."""
        costs = self._costs(load.requests)

        def tokens_per_s(depths: list[int]) -> float:
            tokens = sum(expected_tokens(survivals(chain[:depth])) for chain, depth in zip(rates, depths, strict=True))
            return float(tokens / (costs.target.seconds(load.rows + sum(depths)) + costs.drafting.seconds(max(depths))))

        depths = admit(FixedBudget(self._load.held_size - load.rows), rates, load)
        if not any(depths) or tokens_per_s(best_depths) > (1 + HELD_SIZE_MARGIN) * tokens_per_s(depths):
            depths = best_depths
        self._load.held_size = load.rows + sum(depths)
        return depths

    def leaves_depth_to_drafter(self) -> bool:
        """Return whether a lone greedy request should ask for its maximum depth, if it asks for drafts at all.

        A drafter that stops early makes long chains only where they are likely to be accepted. A cap from average
        acceptance would cut exactly those chains, and at a place that moves with the noise of the timings.
        """
        if not self._load.drafter_stops_early:
            return False
        costs = self._costs(1)
        return not costs.holds_size and costs.drafting.marginal_seconds(1) < QUICK_DRAFT_SHARE * costs.target.seconds(1)

    def record_greedy_chain(self, asked: int, confidences: Sequence[float]) -> None:
        """Learn whether the drafter ends unlikely chains by itself, which depends on options of the worker.

        `asked` is the requested depth, and `confidences` has an entry for each draft that the drafter made.
        """
        if self._decoding_count > 1:
            return
        if prod(confidences[:-1]) < DOUBTFUL_SURVIVAL:
            self._load.drafter_stops_early = False
        elif 0 < len(confidences) < asked:
            self._load.drafter_stops_early = True

    def holds_size(self, requests: int) -> bool:
        """Return whether a round of this many requests is verified whole, including its padding tokens."""
        return self._costs(requests).holds_size

    def _add_spare_drafts(self, lane: Lane, depth: int, is_cheap: bool) -> int:
        """Return how many drafts to ask for, given that `depth` is the best number on average.

        Further drafts cost a block drafter little, and greedy ones least. Their confidences tell good rounds from bad
        ones, so the early stop verifies them only where they are likely to be accepted. The same goes for a draft
        model whose drafting `is_cheap`, as it is on a machine that works ahead.
        """
        if not (depth and self._has_early_stop) or (self._is_autoregressive and not is_cheap):
            return depth
        return 2 * depth + 1 if lane is Lane.GREEDY else depth + 1

    def curve(self, requests: int) -> StepCurve:
        """Return the time of a whole round of this many requests by its batch tokens: drafting, pass and sampling."""
        return self._costs(requests).whole_round

    def _costs(self, requests: int) -> DepthCosts:
        """Return the costs of the current load with this many requests in a pass. They follow each new pass curve."""
        stats = self._load
        forward = self.profile().curve(requests)
        if stats.costs is None or stats.costs.forward is not forward:
            target = forward.plus(0.0, median(stats.sampling_times_s))
            drafting = stats.draft_times.line()
            # The mean over three drafts for each request is steadier than the cost of the first.
            draft_each_s = (target.seconds(4 * requests) - target.seconds(requests)) / 3
            change_s = self.profile().size_change_s
            holds_size = change_s > 0 and change_s > EARLY_STOP_GAIN_DRAFTS * draft_each_s
            stats.costs = DepthCosts(forward, target, target.plus(drafting.median_s, 0.0), drafting, holds_size)
        return stats.costs

    def estimate_without_lookup(self, depths: Mapping[int, int], requests: int) -> NoLookupBaseline:
        """Estimate a round in which workers draft to the planned `depths`. Prompt lookup must beat this baseline."""
        costs = self._costs(requests)
        drafts = {slot: (depth, self.expected_tokens(slot, depth) - 1) for slot, depth in depths.items() if depth}
        batch_tokens = requests + sum(depth for depth, _ in drafts.values())
        committed_tokens = requests + sum(accepted for _, accepted in drafts.values())
        draft_s = costs.drafting.seconds(max(depths.values())) if drafts else 0.0
        seconds = float(costs.target.seconds(batch_tokens)) + draft_s
        penalty_tokens = 0.0 if drafts else requests * straggler_penalty(requests)
        pass_times = self.profile()
        # Leaving the usual size is one change, and returning to it another. The early stop has no usual size.
        graph_rebuild_s = 2 * pass_times.size_change_s if costs.holds_size or not drafts else 0.0
        return NoLookupBaseline(
            costs.target,
            batch_tokens,
            committed_tokens,
            seconds,
            drafts,
            draft_s,
            penalty_tokens,
            graph_rebuild_s,
            pass_times.last_size,
        )

    def is_verification_expensive(self, requests: int) -> bool:
        """Return whether one draft for each request lengthens a step by more than `EXPENSIVE_VERIFICATION_SHARE`.

        A single further token would not tell, since neighbouring sizes on the curve differ mostly by noise.
        """
        seconds = self._costs(requests).target.seconds
        return float(seconds(2 * requests)) / float(seconds(requests)) - 1 > EXPENSIVE_VERIFICATION_SHARE

    def split_overhead_s(self, requests: int, batch_tokens: int) -> float:
        """Return how much longer a batch takes in two forward passes than in one."""
        seconds = self.profile().curve(requests).seconds
        half = batch_tokens // 2
        return max(0.0, float(seconds(half) + seconds(batch_tokens - half) - seconds(batch_tokens)))

    def expected_tokens(self, slot: int, depth: int) -> float:
        """Return the expected acceptance length of a request. `depth` must not exceed its limit in the last plan."""
        return self._plans[0].expected_tokens[slot][depth] if self._plans and depth else 1.0

    def record_acceptance(self, slot: int, lane: Lane, verified: int, accepted: int) -> None:
        self._acceptance.record(slot, lane, verified, accepted)

    def forget(self, slot: int) -> None:
        """Drop the history and the plans of a request that leaves its slot."""
        self._acceptance.forget(slot)
        self._plans = [plan for plan in self._plans if slot not in plan.limits]

    def forget_drafter(self) -> None:
        """Drop all drafting times and accounts, because another worker drafts from now on."""
        self._loads.clear()

    def change_target(self, measure: Callable[[int], float] | None) -> None:
        """Drop all measured times, and time passes with `measure` from now on. It is None while there is no target."""
        self._measure = measure
        self._times = None
        self.stored_profile = None
        self._loads.clear()
        self._load = LoadStats(DraftAccount(1))
        self._plans = []

    def record_timing(self, timing: StepTiming) -> None:
        """Update the cost model with a step's times, and enter what the workers' drafts gained into the account."""
        pass_times = self.profile()
        stats = self._load
        if not timing.has_prefill:
            pass_times.observe(timing.requests, timing.batch_tokens, timing.verify_s)
            stats.sampling_times_s.append(timing.sample_s / timing.batch_tokens)
        if timing.draft_s is None or stats.account.is_paused:
            return
        if stats.account.is_past_first_round and not timing.has_prefill:
            stats.draft_times.observe(timing.depth, timing.draft_s)
            stats.timed_rounds += 1

        seconds = self._costs(timing.requests).target.seconds
        no_drafts_s = float(seconds(self._decoding_count))
        target_s = seconds(timing.batch_tokens) if timing.has_prefill else timing.verify_s + timing.sample_s
        if timing.lookup_drafts:  # neither their cost nor their gain is due to a worker
            target_s -= seconds(timing.batch_tokens) - seconds(timing.batch_tokens - timing.lookup_drafts)
        earned_steps = (timing.committed_tokens - timing.lookup_accepted) / self._decoding_count
        spent_steps = (timing.draft_s + target_s) / no_drafts_s
        stats.account.record_gain(earned_steps - spent_steps)

        if stats.account.is_paused:
            logger.info(
                "speculation is paused for %d request(s), since drafts cost more time than they save (`dspark status` "
                "says why): a step takes %.1f ms without drafts, and the last round took %.1f ms, of which %.1f ms "
                "were the wait for drafts",
                self._decoding_count,
                1e3 * no_drafts_s,
                1e3 * (target_s + timing.draft_s),
                1e3 * timing.draft_s,
            )

    @property
    def is_profile_check_due(self) -> bool:
        """Whether `refine` is worth a pass even while requests wait."""
        return self._times is not None and self._times.is_check_due

    def refine(self) -> bool:
        """Time one more pass for the profile. Return False if the profile needs none."""
        return self.profile().refine()

    def profile(self) -> PassTimes:
        """Return the times of the forward pass. The first call measures them, so it must be in the model's thread."""
        if self._times is None:
            assert self._measure is not None
            self._times = PassTimes(
                self._max_batch_tokens,
                self._measure,
                self.stored_profile,
                has_constant_pass_time=self._has_constant_pass_time,
                reuses_graph=self._reuses_graph,
                verifies_separately=self._verifies_separately,
            )
        return self._times
