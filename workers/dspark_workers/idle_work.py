"""Background work between STEPs, in short slices: first the prefill of prompts, then working ahead."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal

import numpy as np

from dspark.drafters.kind import DrafterSlots
from dspark_proto import StepItem
from dspark_workers.ahead import MAX_REQUESTS, Guesses, is_remote_host
from dspark_workers.chain import Draft
from dspark_workers.peers import Lease, Peer
from dspark_workers.report import WorkerCounters, logger

WorkAhead = Literal["auto", "on", "off"]
"""When to work ahead. `auto` does so only for remote verifiers: on shared cores it would slow the target's pass."""
STEP_FOLLOWS_NS = 2_000_000
"""The delay before a prompt is prefilled, because a STEP follows right after its last tokens.

Prefilling at once would take the cores from a local verifier that has yet to send that STEP, and the first token to its
client.
"""


class IdleWork:
    """Schedules the background work. A slice that fails costs speed, but never fails a step.

    `pending` says whether `advance` may have something to do.
    """

    def __init__(
        self,
        drafter: DrafterSlots,
        guess: Callable[[Draft], Guesses] | None,
        counters: WorkerCounters,
        ahead: WorkAhead,
    ) -> None:
        """Set up the scheduler. `guess` starts working ahead after a reply, and is None if the drafter cannot."""
        self.pending = False
        self._drafter = drafter
        self._guesses_after = guess
        self._counters = counters
        self._ahead = ahead if guess else "off"
        self._guessing: list[Lease] = []
        self._due_ns = 0

    def on_context(self, now_ns: int) -> None:
        if not self.pending:
            self.pending = True
            self._due_ns = now_ns + STEP_FOLLOWS_NS

    def wait_ms(self, now_ns: int, max_wait_ms: int) -> int:
        """How long the worker may sleep before the next slice; 0 when that is due."""
        return min(max_wait_ms, max(0, math.ceil((self._due_ns - now_ns) / 1e6))) if self.pending else max_wait_ms

    def is_due(self, now_ns: int) -> bool:
        return self.pending and now_ns >= self._due_ns

    def works_ahead_for(self, peer: Peer, requests: int) -> bool:
        """Return whether to work ahead for `peer`, given the total number of `requests` on this worker."""
        if self._ahead == "off" or requests > MAX_REQUESTS:
            return False
        return self._ahead == "on" or is_remote_host(peer.host)

    def replied(self, lease: Lease, draft: Draft) -> None:
        if self._guesses_after and draft.chain.remember and draft.drawn:
            lease.guesses = self._guesses_after(draft)
            self._guessing = [*(other for other in self._guessing if other is not lease), lease]
        self.pending |= draft.chain.remember or not draft.drawn  # without drafts its context may lag behind

    def stepped(self, lease: Lease | None, item: StepItem) -> None:
        """Count whether the guesses, which this step ends, have foreseen it."""
        if lease is not None and lease.guesses is not None:
            hit = lease.guesses.foresaw([*np.frombuffer(item.token_ids, "<i4").tolist(), item.anchor_token])
            if hit:
                self._counters.ahead_hits += 1
            else:
                self._counters.ahead_misses += 1

    def advance(self) -> None:
        try:
            self.pending = self._drafter.catch_up() or self._guess()
        except Exception:
            self.pending = False  # until the next frame: the same slice might fail again and again
            logger.exception("work between steps failed")

    def _guess(self) -> bool:
        while self._guessing:
            lease = self._guessing.pop(0)
            if lease.guesses is not None and lease.guesses.advance():
                self._guessing.append(lease)
                return True
        return False
