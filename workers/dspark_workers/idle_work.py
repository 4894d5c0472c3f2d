"""What a worker does between STEPs, a short slice at a time: it takes prompts in, and then works ahead."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal

import numpy as np

from dspark.drafters.kind import DrafterSlots
from dspark_proto import StepItem
from dspark_workers.ahead import MOST_REQUESTS, Guesses, is_elsewhere
from dspark_workers.chain import Draft
from dspark_workers.peers import Lease, Peer
from dspark_workers.report import WorkerCounters, logger

WorkAhead = Literal["auto", "on", "off"]
"""auto: for verifiers on other machines. On the target's own cores it would slow the pass that it means to hide in."""
STEP_FOLLOWS_NS = 2_000_000
"""A prompt is left alone for so long, because its last rows have a STEP right behind them. Taking them in at once would
push a verifier on the same cores aside, which has yet to send that STEP, and the first token to its client."""


class IdleWork:
    """pending: whether `advance` may have something to do. A slice that fails costs speed, and no step."""

    def __init__(
        self,
        drafter: DrafterSlots,
        guess: Callable[[Draft], Guesses] | None,
        counters: WorkerCounters,
        ahead: WorkAhead,
    ) -> None:
        """guess: starts the work after a round that was sent; None for a drafter that cannot work ahead."""
        self.pending = False
        self._drafter = drafter
        self._guesses_after = guess
        self._counters = counters
        self._ahead = ahead if guess else "off"
        self._guessing: list[Lease] = []
        self._due_ns = 0

    def context_came(self, now_ns: int) -> None:
        if not self.pending:
            self.pending = True
            self._due_ns = now_ns + STEP_FOLLOWS_NS

    def wait_ms(self, now_ns: int, most_ms: int) -> int:
        """How long the worker may sleep before the next slice; 0 when that is due."""
        return min(most_ms, max(0, math.ceil((self._due_ns - now_ns) / 1e6))) if self.pending else most_ms

    def is_due(self, now_ns: int) -> bool:
        return self.pending and now_ns >= self._due_ns

    def works_ahead_for(self, peer: Peer, requests: int) -> bool:
        """requests: how many the worker holds in all."""
        if self._ahead == "off" or requests > MOST_REQUESTS:
            return False
        return self._ahead == "on" or is_elsewhere(peer.host)

    def replied(self, lease: Lease, draft: Draft) -> None:
        if self._guesses_after and draft.chain.remember and draft.drawn:
            lease.guesses = self._guesses_after(draft)
            self._guessing = [*(other for other in self._guessing if other is not lease), lease]
        self.pending |= draft.chain.remember or not draft.drawn  # without drafts its context may lag behind

    def stepped(self, lease: Lease | None, item: StepItem) -> None:
        """Count whether the guesses, which this step ends, have foreseen it."""
        if lease is not None and lease.guesses is not None:
            hit = lease.guesses.foresaw([*np.frombuffer(item.token_ids, "<i4").tolist(), item.anchor_token])
            self._counters.ahead_hits += hit
            self._counters.ahead_misses += not hit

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
