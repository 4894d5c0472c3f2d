"""The capacity model of `dspark plan`: steady decoding of groups that share a pool of workers.

A group asks all workers that hold its requests, waits for the slowest, and verifies. A worker drafts everything that
has arrived as one batch; what arrives meanwhile waits for the next. Prefill and overlap are left out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

VERIFIER_SLOTS, WORKER_SLOTS = 8, 16
"""Requests of a verifier and of a worker without `--slots`."""
ENOUGH = 0.95
"""Workers suffice when they give this share of what one worker for each session would."""
MOST_WORKERS_OF_A_GROUP = 64
TOKEN_BYTES = 4
"""What a drafter without taps gets of a position."""
FRAMING_UP, FRAMING_DOWN = 200, 300
"""Bytes around the taps and the rows of one request's round, roughly."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The options of `dspark plan`, which describes them."""

    step_ms: float
    row_ms: float
    draft_ms: float
    draft_request_ms: float
    acceptance: float
    depth: int
    rtt_ms: float = 0.0
    gbit_s: float = 10.0
    tap_bytes: int = 0
    support: int = 32
    sessions: int = 1
    groups: int = 1
    workers: int = 1
    worker_slots: int = WORKER_SLOTS
    draft_depth_ms: float = 0.0

    @property
    def drafted(self) -> int:
        """Sessions that find a worker's slot; the others get one token a step."""
        return min(self.sessions, self.reachable_workers * self.worker_slots)

    @property
    def reachable_workers(self) -> int:
        return min(self.workers, self.groups * MOST_WORKERS_OF_A_GROUP)

    @property
    def tokens(self) -> float:
        """Of all sessions in one round."""
        return self.sessions + self.drafted * (tokens_per_step(self.acceptance, self.depth) - 1)

    @property
    def round_bytes(self) -> tuple[float, float]:
        """Of one request, to the worker and back: each committed token or its taps; an id and a q for each entry."""
        up = tokens_per_step(self.acceptance, self.depth) * (self.tap_bytes or TOKEN_BYTES)
        return FRAMING_UP + up, FRAMING_DOWN + 8 * self.support * self.depth

    @property
    def draft_times(self) -> tuple[float, float]:
        """Milliseconds of a worker's round at this depth: for one request, and for each further one.

        A draft model takes a pass for each draft, and every pass has a row for each request: so both grow alike.
        """
        growth = 1 + self.draft_depth_ms * (self.depth - 1) / self.draft_ms
        return growth * self.draft_ms, growth * self.draft_request_ms

    def pass_ms(self, depth: int) -> float:
        return self.step_ms + self.row_ms * ((self.sessions + depth * self.drafted) / self.groups - 1)


@dataclass(frozen=True, slots=True)
class Round:
    """Milliseconds of one group's round, and the share of its time that a worker drafts."""

    verify_ms: float
    link_ms: float
    queue_ms: float
    draft_ms: float
    worker_load: float

    @property
    def ms(self) -> float:
        return self.verify_ms + self.link_ms + self.queue_ms + self.draft_ms


def tokens_per_step(acceptance: float, depth: int) -> float:
    return sum(acceptance**position for position in range(depth + 1))


def acceptance_for(tokens: float, depth: int) -> float:
    return _boundary(lambda acceptance: tokens_per_step(acceptance, depth) < tokens, 0, 1)


def steady_round(setup: Setup) -> Round:
    """The round whose length is the period at which it loads the workers."""
    return _round_at(setup, _boundary(lambda period: _round_at(setup, period).ms > period, 0, _round_at(setup, 0).ms))


def _round_at(setup: Setup, period_ms: float) -> Round:
    workers = min(setup.reachable_workers, setup.drafted)
    of_group = setup.drafted / setup.groups
    asked = min(workers, max(1.0, of_group), MOST_WORKERS_OF_A_GROUP)
    own = max(1.0, of_group / asked)
    others = max(0.0, setup.drafted / workers - own)
    first_ms, request_ms = setup.draft_times
    alone_ms = first_ms + request_ms * (own - 1)
    period_ms = max(period_ms, 1e-9)
    busy = min(1.0, others / own * alone_ms / period_ms)
    # A worker that cannot serve the groups one by one keeps up through larger batches, which share the fixed cost.
    spare_ms = period_ms - (own + others) * request_ms
    batch = (own + others) * (first_ms - request_ms) / spare_ms if spare_ms > 0 else own + others
    beside = min(others, max(0.0, batch - own))
    batch_ms = alone_ms + request_ms * beside
    # The longest rest of a running batch among the workers asked, each uniform if that worker is busy.
    rest = 1 - (1 - (1 - busy) ** (asked + 1)) / ((asked + 1) * busy) if busy > 1e-6 else 0.0
    link_ms = setup.rtt_ms + 8e-6 * max(of_group, own + beside) * sum(setup.round_bytes) / setup.gbit_s
    load = min(1.0, busy + alone_ms / period_ms)
    return Round(setup.pass_ms(setup.depth), link_ms, rest * batch_ms, batch_ms, load)


def tok_s(setup: Setup) -> float:
    return 1000 * setup.tokens / steady_round(setup).ms


def plan(setup: Setup) -> dict[str, float | None]:
    """What to expect, and the limits beyond which the target alone is faster (None: it is at any value)."""
    round_ = steady_round(setup)
    rate = tok_s(setup)
    alone = 1000 * setup.sessions / setup.pass_ms(0)
    up, down = (1000 * size * setup.drafted / round_.ms for size in setup.round_bytes)
    wanted = ENOUGH * tok_s(replace(setup, workers=setup.sessions))
    needed = next(n for n in range(1, setup.sessions + 1) if tok_s(replace(setup, workers=n)) >= wanted)
    by_depth = {0: alone} | {depth: tok_s(replace(setup, depth=depth)) for depth in range(1, setup.depth + 1)}
    rtt = _boundary(lambda ms: tok_s(replace(setup, rtt_ms=ms)) > alone, 0, 1000 * setup.tokens / alone)
    acceptance = _boundary(lambda share: tok_s(replace(setup, acceptance=share)) < alone, 0, 1)
    return {
        "tok_s": rate,
        "session_tok_s": rate / setup.sessions,
        "target_only_tok_s": alone,
        "speedup": rate / alone,
        "tokens_per_step": setup.tokens / setup.sessions,
        "round_ms": round_.ms,
        "verify_ms": round_.verify_ms,
        "link_ms": round_.link_ms,
        "queue_ms": round_.queue_ms,
        "draft_ms": round_.draft_ms,
        "bytes_s_up": up,
        "bytes_s_down": down,
        "worker_load": round_.worker_load,
        "sessions_without_slot": setup.sessions - setup.drafted,
        "workers_needed": needed,
        "best_depth": max(by_depth, key=by_depth.__getitem__),
        "best_tok_s": max(by_depth.values()),
        "break_even_rtt_ms": rtt if rtt > 1e-6 else None,
        "break_even_acceptance": acceptance if acceptance < 1 else None,
    }


def _boundary(holds: Callable[[float], bool], low: float, high: float) -> float:
    """Up to where a condition holds."""
    for _ in range(48):
        middle = (low + high) / 2
        low, high = (middle, high) if holds(middle) else (low, middle)
    return high
