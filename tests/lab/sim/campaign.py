"""A run: worlds one after the other until enough rounds have been completed, and the sums over them.

Invariant: world w of a run is a function of (seed, w) alone, so any world can be run again without the others. It
prints nothing.

Each of these counts of the result must be zero:

- `wrong_tokens`: A user got another token than the oracle computes, or a wrong finish reason.
- `stale_accepted`, `corrupt_accepted`: An outdated or damaged frame was not refused, or a pipeline stage got rows that
  were not due.
- `wrong_context`: The drafter or the target computed from other tokens than the committed ones, or from a wrong
  recurrent state.
- `half_commits`: A rank other than 0 computed from other tokens than the committed ones, or from a wrong state.
- `keys_reused`: Two draws used the same random number.
- `double_leases`: A round wrote into another round's staging block.
- `quarantined_used`: The verifier asked a worker again that it had caught lying.
- `unexplained`: An honest worker was quarantined, a healthy rank group ended, or rank 0 blamed a healthy pipeline
  stage.
- `leaked`: A slot, block, frame, request or uncounted proposal was left over.
- `not_live`: A slot did not recover, failed trials paused speculation for 64 steps, or a rank outlived its group.
- `crashes`: The code raised an exception.
- `model_violations`: An event broke an invariant of the model checker, which watches about one world in seven.
- `faults_unverified`: A fault showed no effect, or a kind of fault was planned 20 times and never hit anything.

The other keys say what the run did:

- `rounds`: the rounds of all requests, which is `proposals` plus `target_only_rounds`
- `worlds`, `virtual_hours`: the size of the run
- `faults`, `by_kind`: the injected faults, in all and by kind
- `discards`, `target_only`: discarded proposals and steps without drafts, by cause
- `liveness_max_ms`, `liveness_p99_ms`: the time from the end of the faults to a slot's next proposal
- `verified_drafts`, `accepted_drafts`, `cut_drafts`: drafts that were verified, accepted, and dropped by the early stop
- `cached_tokens`, `fillers`, `groups_ended`: prompt tokens from the prefix cache, fillers, and rank groups that broke
- `moved_requests`, `moves_by_choice`: running requests whose target was replaced, and those that changed their drafter
- `state_tokens`: those of the cached tokens that a target with a recurrent state got
- `rounds_ahead`: rounds that were launched before the results of the round before them were read
- `late_stops`, `late_leaves`: those of them whose request then ended, or was cancelled or preempted
- `by_source`: for each source, its `verified` and `accepted` drafts and the `rounds` of its worlds
- `trace_hash`: a digest of all events, which two runs of one seed share
- `failures`: the failed worlds, each with its first violation
- `unexercised`: what happened too rarely for the run to have checked it

`by_source` does not count a lookup draft that occurs both in the text and in the prediction.

A count is `unexercised` if it grew less than once in 200 rounds, although at least 5,000 rounds allowed it. That
applies to verified, accepted and cut drafts, cached tokens with and without a state, fillers, and each source's
accepted and rejected drafts. From 100,000 rounds on, every source must also have had a draft accepted, unless `--kinds`
is given.
"""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, TextIO

from tests.lab.sim.faults import KINDS
from tests.lab.sim.ledger import EXERCISED, SOURCES, VIOLATIONS, Violation
from tests.lab.sim.randomness import branch
from tests.lab.sim.world import Result, World

WORLD_ROUNDS = (1000, 3000)
"""Rounds of a world, lowest and highest."""
AIMED = 20
"""A kind of fault that was set this often and never took hold is aimed at nothing: it counts as unverified."""
MAX_REPORTED_FAILURES = 20
MIN_ROUNDS_FOR_COVERAGE = 5000
"""The number of rounds that must have allowed an event before a run can fail for lack of it."""
MAX_ROUNDS_PER_EVENT = 200
"""An event counts as exercised if it occurs at least once in this many of the rounds that allow it."""
ALL_SOURCES = 100_000
"""Rounds after which every source must have had a draft accepted, unless given kinds of faults rule one out."""


@dataclass
class Tally:
    """Sums over the worlds so far. `failures`: the worlds that failed, with their first violation."""

    worlds: int = 0
    rounds: int = 0
    proposals: int = 0
    virtual_ns: int = 0
    set_up: Counter[str] = field(default_factory=Counter)
    injected: Counter[str] = field(default_factory=Counter)
    verified: Counter[str] = field(default_factory=Counter)
    target_only: Counter[str] = field(default_factory=Counter)
    discards: Counter[str] = field(default_factory=Counter)
    exercised: Counter[str] = field(default_factory=Counter)
    violations: Counter[str] = field(default_factory=Counter)
    given_kinds: bool = False
    liveness_ms: list[float] = field(default_factory=list)
    failures: list[tuple[int, int, Violation]] = field(default_factory=list)
    hashes: Any = field(default_factory=lambda: blake2b(digest_size=16))

    def add(self, result: Result, rounds: int) -> None:
        """Add the result of a world that was asked for `rounds` rounds."""
        self.worlds += 1
        self.rounds += result.rounds
        self.proposals += result.proposals
        self.virtual_ns += result.virtual_ns
        self.set_up.update(fault.kind for fault in result.faults)
        self.injected.update(fault.kind for fault in result.faults if fault.injected)
        self.verified.update(fault.kind for fault in result.faults if fault.injected and fault.verified)
        self.target_only += result.target_only
        self.discards += result.discards
        self.exercised += result.exercised
        self.violations.update(one.kind for one in result.violations)
        self.liveness_ms += result.liveness_ms
        self.hashes.update(result.trace_hash.encode())
        if result.violations and len(self.failures) < MAX_REPORTED_FAILURES:
            self.failures.append((result.world, rounds, result.violations[0]))

    @property
    def unverified(self) -> int:
        """Faults whose effect was not seen, and kinds that never found anything to act on."""
        missed = sum(self.injected.values()) - sum(self.verified.values())
        return missed + sum(self.set_up[kind] >= AIMED and not self.injected[kind] for kind in KINDS)

    @property
    def unexercised(self) -> list[str]:
        """What came about too rarely for the run to have checked it."""
        done = self.exercised.copy()
        opportunities = {
            "verified_drafts": self.rounds,
            "accepted_drafts": self.rounds,
            "cut_drafts": done["adaptive_rounds"],
            "cached_tokens": done["caching_rounds"],
            "state_tokens": done["state_rounds"],
            "fillers": done["tokens_rounds"],
            "moves_by_choice": done["choice_rounds"],
        }
        for source in SOURCES:
            done[f"{source}_rejected"] = done[f"{source}_verified"] - done[f"{source}_accepted"]
            opportunities |= dict.fromkeys((f"{source}_accepted", f"{source}_rejected"), done[f"{source}_rounds"])
        rare = [
            name
            for name, rounds in opportunities.items()
            if rounds >= MIN_ROUNDS_FOR_COVERAGE and done[name] * MAX_ROUNDS_PER_EVENT < rounds
        ]
        is_swarm = self.rounds >= ALL_SOURCES and not self.given_kinds
        return rare + [source for source in SOURCES if is_swarm and not done[f"{source}_accepted"]]

    @property
    def clean(self) -> bool:
        """Nothing that must not happen has happened, every fault was seen to act, and the run was not idle."""
        return not self.violations and not self.unverified and not self.unexercised


def world_rounds(seed: int, world: int) -> int:
    """How long a world of a run is."""
    return branch(seed, "world", world, "rounds").randint(*WORLD_ROUNDS)


def run(
    seed: int,
    rounds: int,
    show: Callable[[Tally, float], None] | None = None,
    stopped: Callable[[], bool] = lambda: False,
    lines: TextIO | None = None,
    kinds: tuple[str, ...] = (),
) -> Tally:
    """Run worlds until `rounds` rounds are complete or `stopped()`; `show` is told after each, with the seconds."""
    tally = Tally(given_kinds=bool(kinds))
    started = time.monotonic()
    while tally.rounds < rounds and not stopped():
        wanted = min(world_rounds(seed, tally.worlds), max(1, rounds - tally.rounds))
        tally.add(World(seed, tally.worlds, wanted, None, lines, kinds).run(), wanted)
        if show is not None:
            show(tally, time.monotonic() - started)
    return tally


def report(tally: Tally, seed: int, seconds: float) -> dict[str, Any]:
    """Return the result object, whose keys the module's docstring lists."""
    liveness = sorted(tally.liveness_ms)
    kinds = [kind for kind in KINDS if tally.set_up[kind]]
    return {
        "rounds": tally.rounds,
        "worlds": tally.worlds,
        "proposals": tally.proposals,
        "target_only_rounds": tally.rounds - tally.proposals,
        **{name: tally.exercised[name] for name in EXERCISED},
        "moved_requests": tally.exercised["moved_requests"],
        "state_tokens": tally.exercised["state_tokens"],
        "fillers": tally.exercised["fillers"],
        "moves_by_choice": tally.exercised["moves_by_choice"],
        **{name: tally.exercised[name] for name in ("rounds_ahead", "late_stops", "late_leaves")},
        "by_source": {
            source: {count: tally.exercised[f"{source}_{count}"] for count in ("rounds", "verified", "accepted")}
            for source in SOURCES
        },
        "unexercised": ", ".join(tally.unexercised) or None,
        "virtual_hours": round(tally.virtual_ns / 3.6e12, 3),
        "faults": sum(tally.injected.values()),
        "faults_unverified": tally.unverified,
        **{kind: tally.violations[kind] for kind in VIOLATIONS},
        "liveness_max_ms": round(liveness[-1], 1) if liveness else None,
        "liveness_p99_ms": round(liveness[int(0.99 * (len(liveness) - 1))], 1) if liveness else None,
        "by_kind": {
            kind: {"set": tally.set_up[kind], "injected": tally.injected[kind], "verified": tally.verified[kind]}
            for kind in kinds
        },
        "discards": dict(tally.discards.most_common()),
        "target_only": dict(tally.target_only.most_common()),
        "trace_hash": tally.hashes.hexdigest(),
        "seed": seed,
        "seconds": round(seconds, 1),
        "failures": [
            {"world": world, "rounds": rounds, "kind": one.kind, "at_round": one.at_round, "detail": one.detail}
            for world, rounds, one in tally.failures
        ],
    }
