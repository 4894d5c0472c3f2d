"""The served depth planner and early stop on simulated machines, which differ only in the noise of their clocks.

All servers of a scenario write the same text. Their speed is by the true costs, over that of the target alone.
"""

import random
from copy import replace
from dataclasses import dataclass
from functools import cache
from statistics import mean, quantiles
from types import SimpleNamespace
from typing import NamedTuple

from dspark.sampling.stopping_rules import StepCurve, survivals
from dspark_proto import Lane
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming
from dspark_spark.engine.pacing.early_stop import cut_proposals

SERVERS = 60
TEXT_TOKENS = 5000

# The milliseconds of a pass by its size. PACKED (the default model) and TILES (the 135M in Q4_0 on llama.cpp) were
# measured on one x86-64 core. The others are assumed.
PACKED = {1: 22.5, 3: 22.8, 4: 23.8, 5: 25.9, 6: 31.2, 7: 38.1, 8: 39.3, 12: 52.5, 13: 68, 16: 74.8, 48: 211}
TILES = {1: 11.7, 3: 27, 4: 28.5, 7: 49.2, 8: 50.9, 11: 70.5, 12: 73.6, 15: 90, 16: 90, 32: 165}
EXPENSIVE = {1: 200, 2: 230, 4: 340, 16: 1120}
KNEE = {1: 200, 4: 220, 6: 300, 16: 720}
MOE = {1: 50, 2: 68, 3: 82, 4: 94, 6: 113, 8: 128, 16: 175, 72: 420}
RPC = {size: 150 + 8 * ms for size, ms in TILES.items()}
CLIFF = {1: 50, 4: 56, 5: 120, 16: 140, 72: 300}
GPU = {1: 20, 72: 162}


class Drafter(NamedTuple):
    """A drafter, with times in plain steps. `hidden_share` of its chains take no time, since it has worked ahead."""

    depth: int
    round_steps: float
    draft_steps: float
    stop_below: float = 0.0
    hidden_share: float = 0.0


BLOCK = Drafter(5, 0.15, 0.0)
DRAFT_MODEL = Drafter(8, 0.01, 0.08, stop_below=0.55, hidden_share=0.53)
HEAD = Drafter(3, 0.02, 0.06, stop_below=0.3)


@dataclass(frozen=True)
class Scenario:
    pass_ms: dict
    drafter: Drafter
    requests: int = 1
    lane: Lane = Lane.GREEDY
    answers: int = 4
    answer_tokens: int = 128
    noise: float = 0.1
    stall_share: float = 0.0
    """The share of measurements that take four times as long."""
    size_change_steps: float = 0.0
    """What the two passes after a change of size lose together."""
    verifies_separately: bool = False
    profiled_ms: dict | None = None
    """The times on the profile's empty context, if they differ."""


SCENARIOS = {
    "equal-servers": Scenario(EXPENSIVE, DRAFT_MODEL, answer_tokens=32),
    "knee": Scenario(KNEE, DRAFT_MODEL, answer_tokens=32),
    "slow-drafter": Scenario(KNEE, Drafter(8, 0.02, 0.35, stop_below=0.4)),
    "whole-chains": Scenario(EXPENSIVE, Drafter(8, 0.01, 0.08)),
    "packed": Scenario(PACKED, BLOCK, noise=0.05),
    "packed-sampled": Scenario(PACKED, BLOCK, lane=Lane.RATIO, noise=0.05),
    "packed-stalls": Scenario(PACKED, BLOCK, stall_share=0.03),
    "steeper-in-use": Scenario(
        {size: ms + 12 * size for size, ms in PACKED.items()}, BLOCK, noise=0.03, profiled_ms=PACKED
    ),
    "flatter-in-use": Scenario(KNEE, BLOCK, noise=0.03, profiled_ms={1: 10, 16: 70}),
    "flat-profile": Scenario(EXPENSIVE, BLOCK, noise=0.03, profiled_ms={1: 5, 16: 5.5}),
    "tiles": Scenario(TILES, HEAD, noise=0.05),
    "moe": Scenario(MOE, HEAD),
    "rpc": Scenario(RPC, DRAFT_MODEL),
    "cliff": Scenario(CLIFF, BLOCK, noise=0.05),
    "gpu": Scenario(GPU, HEAD, answer_tokens=512, noise=0.03, size_change_steps=0.3),
    "gpu-cheap-change": Scenario(GPU, HEAD, noise=0.03, size_change_steps=0.07),
    "gpu-draft-model": Scenario(GPU, Drafter(8, 0.02, 0.08, stop_below=0.55), noise=0.03, size_change_steps=0.3),
    "gpu-block": Scenario(GPU, BLOCK, noise=0.03, size_change_steps=0.3),
    "snapshots": Scenario(GPU, HEAD, verifies_separately=True),
}
SCENARIOS |= {
    f"{name}-{requests}": replace(SCENARIOS[name], requests=requests, answers=2, answer_tokens=128)
    for name in ("packed", "tiles", "moe", "rpc", "gpu", "snapshots")
    for requests in (2, 8)
}


class Machine:
    """The true times of a scenario's passes. `replays` says of each pass whether it had the size of the two before."""

    def __init__(self, scenario):
        self._scenario = scenario
        self._recent_sizes = [0, 0]
        self.curve = StepCurve({size: ms / 1000 for size, ms in scenario.pass_ms.items()})
        self.step_s = self.curve.seconds(1)
        self.replays = []

    def run_pass(self, size):
        self.replays.append(self._recent_sizes == [size, size])
        self._recent_sizes = [self._recent_sizes[1], size]
        loss_s = 0 if self.replays[-1] else self._scenario.size_change_steps * self.step_s / 2
        return self.curve.seconds(size) + loss_s

    def verify(self, depths):
        if not self._scenario.verifies_separately:
            return self.run_pass(len(depths) + sum(depths))
        sizes = [depths.count(0), *(1 + depth for depth in depths if depth)]
        return sum(self.run_pass(size) for size in sizes if size)


@cache
def _text():
    rng = random.Random(1)
    confidences = [rng.betavariate(0.9, 0.55) for _ in range(TEXT_TOKENS)]
    return confidences, [rng.random() < confidence for confidence in confidences]


def draft(drafter, position, depth):
    """Return the confidences of the chain at this position of the text, and how many of its drafts are right."""
    confidences, is_right = (values[position : position + depth] for values in _text())
    length = 1 + len([survival for survival in survivals(confidences) if survival >= drafter.stop_below])
    return confidences[:length], [*is_right[:length], False].index(False)


class Server:
    """One server, which has served its scenario when the constructor returns."""

    def __init__(self, scenario, seed):
        self._scenario = scenario
        self._rng = random.Random(seed)
        self._machine = Machine(scenario)
        profiled = Machine(replace(scenario, pass_ms=scenario.profiled_ms or scenario.pass_ms))
        self._planner = DepthPlanner(
            scenario.drafter.depth,
            72,
            lambda size: self._read_clock(profiled.run_pass(size)),
            in_passes=scenario.drafter.draft_steps > 0,
            has_constant_pass_time=scenario.pass_ms is not MOE,
            reuses_graph=scenario.size_change_steps > 0,
            verifies_separately=scenario.verifies_separately,
        )
        self._positions = {slot: slot * TEXT_TOKENS // scenario.requests for slot in range(scenario.requests)}
        self._written = dict.fromkeys(self._positions, 0)
        steps_s = []
        while mean(self._written.values()) < scenario.answers * scenario.answer_tokens:
            steps_s.append(self._step())
        tokens = mean(self._written.values())
        self.tokens_per_step = tokens / len(steps_s)
        self.speed = tokens * self._machine.curve.seconds(scenario.requests) / sum(steps_s)
        self.replay_share = mean(self._machine.replays)

    def _read_clock(self, seconds):
        stall_share = self._scenario.stall_share
        if stall_share and self._rng.random() < stall_share:
            seconds *= 4
        return seconds * self._rng.lognormvariate(0, self._scenario.noise)

    def _step(self):
        """Run one engine step, and return its true time."""
        scenario = self._scenario
        drafter = scenario.drafter
        planner = self._planner
        asked = self._plan()
        chains = {slot: draft(drafter, self._positions[slot] + self._written[slot], asked[slot]) for slot in asked}
        deepest = max((len(confidences) for confidences, _ in chains.values()), default=0)
        draft_s = 0.0
        verified = {}
        if asked:
            passes = deepest if self._rng.random() > drafter.hidden_share else 0
            draft_s = self._machine.step_s * (drafter.round_steps + drafter.draft_steps * passes)
            if planner.holds_size(scenario.requests):
                verified = asked
                deepest = max(asked.values())
            else:
                verified = self._stop_early(chains, asked)
            planner.plan_ahead()

        accepted = {slot: min(depth, chains[slot][1]) for slot, depth in verified.items()}
        for slot in self._written:
            if slot in asked:
                planner.record_acceptance(slot, scenario.lane, verified[slot], accepted[slot])
            self._written[slot] += 1 + accepted.get(slot, 0)
            if not self._written[slot] % scenario.answer_tokens:
                planner.forget(slot)
        verify_s = self._machine.verify([verified.get(slot, 0) for slot in self._written])
        timing = StepTiming(
            batch_tokens=scenario.requests + sum(verified.values()),
            committed_tokens=scenario.requests + sum(accepted.values()),
            verify_s=self._read_clock(verify_s),
            sample_s=1e-5,
            draft_s=self._read_clock(draft_s) if asked else None,
            depth=deepest,
            requests=scenario.requests,
        )
        planner.record_timing(timing)
        while planner.is_profile_check_due:
            planner.refine()
        return verify_s + draft_s

    def _plan(self):
        scenario = self._scenario
        left = {slot: -(written + 1) % scenario.answer_tokens for slot, written in self._written.items()}
        if not any(left.values()) or not self._planner.begin_step(scenario.requests, frozenset([scenario.lane])):
            return {}
        limits = {slot: (scenario.lane, min(scenario.drafter.depth, tokens)) for slot, tokens in left.items()}
        asked = {slot: depth for slot, depth in self._planner.plan(limits, scenario.requests).items() if depth}
        return {slot: limits[slot][1] for slot in asked} if self._planner.leaves_depth_to_drafter() else asked

    def _stop_early(self, chains, asked):
        lane = self._scenario.lane
        batch = ForwardBatch([(SimpleNamespace(slot=slot, seed=slot, lane=lane), None) for slot in self._written], [])
        proposals = {slot: Proposal([0] * len(chain), [], tuple(chain)) for slot, (chain, _) in chains.items()}
        if lane is Lane.GREEDY:
            for slot, depth in asked.items():
                self._planner.record_greedy_chain(depth, proposals[slot].confidences)
        proposals = cut_proposals(self._planner.curve(len(batch.decoding)), batch, proposals, asked)
        return {slot: len(proposal.tokens) for slot, proposal in proposals.items()}


class Result(NamedTuple):
    """The means over a scenario's servers. `spread` is the 95th percentile of tokens per step over the 5th."""

    tokens_per_step: float
    spread: float
    speed: float
    replay_share: float


def simulate(scenario, seeds=range(SERVERS)):
    servers = [Server(scenario, seed) for seed in seeds]
    tokens_per_step = [server.tokens_per_step for server in servers]
    low, *_, high = quantiles(tokens_per_step, n=20)
    speed = mean(server.speed for server in servers)
    return Result(mean(tokens_per_step), high / low, speed, mean(server.replay_share for server in servers))
