"""Runs a draft worker's background work in short slices, between the verifier's requests for drafts (STEPs).

Prefilling prompts comes first. Then the worker *works ahead*: while the target verifies a round, it prepares the next
round for the likely results, which are its *guesses* (see `dspark_workers.ahead`). A *miss* is a result that was not
guessed.
"""

import math
import socket
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Literal

import numpy as np

from dspark.drafters.kind import DrafterSlots
from dspark_proto import StepItem
from dspark_workers.ahead.greedy_guesses import GreedyGuesses
from dspark_workers.ahead.guesses import Guesses
from dspark_workers.ahead.logit_guesses import LogitGuesses
from dspark_workers.ahead.sampled_guesses import SampledGuesses, can_draw_ahead
from dspark_workers.ahead.verifier_stats import CutRates, VerificationTimes
from dspark_workers.chain import ChainSampler, ProposalBuilder
from dspark_workers.peers import VerifierPeer, WorkerLease
from dspark_workers.report import WorkerCounters, logger

WorkAhead = Literal["auto", "on", "off"]
"""When to work ahead. `auto` does so only for remote verifiers: on shared cores it would slow the target's pass."""
MAX_AHEAD_REQUESTS = 2
"""The largest batch to work ahead for. One miss delays the whole batch, so larger ones would rarely gain."""
PREFILL_DELAY_NS = 2_000_000
"""The delay before a prompt is prefilled. The verifier sends a STEP right after a prompt's last tokens.

Prefilling at once would take the cores from a local verifier before it has sent that STEP and its first output token.
"""
PAUSE_AFTER_REPLY_NS = 1_000_000
"""The pause between a reply and working ahead. The threads that send the reply would otherwise wait for a core."""
MIN_VERIFICATION_FOR_PAUSE_NS = 20 * PAUSE_AFTER_REPLY_NS
"""The shortest verification that is worth that pause."""


class IdleWork:
    """Schedules the background work. A slice that fails costs speed, but never fails a step.

    `pending` says whether `advance` may have something to do. `clock_ns` times verifications and passes.
    """

    def __init__(
        self, drafter: DrafterSlots, sampler: ChainSampler | None, counters: WorkerCounters, ahead: WorkAhead
    ) -> None:
        """Set up the scheduler. `sampler` is None if the drafter cannot work ahead."""
        self.pending = False
        self.clock_ns: Callable[[], int] = time.perf_counter_ns
        self._drafter = drafter
        self._sampler = sampler
        self._counters = counters
        self._ahead = ahead if sampler else "off"
        self._times = VerificationTimes()
        self._cut_rates = CutRates()
        self._guessing_leases: list[WorkerLease] = []  # served round-robin
        self._due_ns = 0

    def on_context(self, now_ns: int) -> None:
        """Schedule the prefill of context that has just arrived."""
        if not self.pending:
            self.pending = True
            self._due_ns = now_ns + PREFILL_DELAY_NS

    def wait_ms(self, now_ns: int, max_wait_ms: int) -> int:
        """Return how long the worker may sleep before the next slice, which is 0 when that is due."""
        if not self.pending:
            return max_wait_ms
        return min(max_wait_ms, max(0, math.ceil((self._due_ns - now_ns) / 1e6)))

    def is_due(self, now_ns: int) -> bool:
        return self.pending and now_ns >= self._due_ns

    def works_ahead_for(self, peer: VerifierPeer, requests: int) -> bool:
        """Return whether to work ahead for `peer`, given the total number of `requests` on this worker."""
        if self._ahead == "off" or requests > MAX_AHEAD_REQUESTS:
            return False
        return self._ahead == "on" or is_remote_host(peer.host)

    def on_reply(self, lease: WorkerLease, draft: ProposalBuilder) -> None:
        """Start working ahead of the round that was just answered, if the worker has set its `chain.works_ahead`."""
        if self._sampler and draft.chain.works_ahead and draft.drawn:
            lease.guesses = begin_guesses(self._sampler, draft, self._cut_rates)
            self._guessing_leases = [*(other for other in self._guessing_leases if other is not lease), lease]
            self._times.record_reply(self.clock_ns())
            if self._times.last_verification_ns >= MIN_VERIFICATION_FOR_PAUSE_NS:
                self._due_ns = time.monotonic_ns() + PAUSE_AFTER_REPLY_NS
        # A request without drafts may still have a prompt to prefill.
        self.pending |= draft.chain.works_ahead or not draft.drawn

    def on_step(self, lease: WorkerLease, item: StepItem, draft: ProposalBuilder) -> None:
        """Give a step's `draft` what has been prepared for it. The step's tokens must not be in the context yet."""
        if (guesses := lease.guesses) is None:
            return
        self._times.record_step(self.clock_ns())
        outcome = (*np.frombuffer(item.token_ids, "<i4").tolist(), item.anchor_token)
        sent_proposal = guesses.sent
        if item.anchor_position == sent_proposal.anchor_position + len(outcome) - 1:
            self._cut_rates.record(sent_proposal.proposal.tokens[: sent_proposal.drawn], outcome[1:])
            try:
                guesses.hand_over(outcome, draft)
            except Exception:
                logger.exception("work between steps failed")
        if draft.prepared or draft.prepared_outputs:
            self._counters.ahead_hits += 1
        else:
            self._counters.ahead_misses += 1

    def advance(self) -> None:
        """Run one slice of prefill or, if no prefill is left, one pass of working ahead."""
        try:
            self.pending = self._drafter.catch_up() or self._advance_guesses()
        except Exception:
            self.pending = False  # until the next frame: the same slice might fail again and again
            logger.exception("work between steps failed")

    def _advance_guesses(self) -> bool:
        """Run one pass for the next request for which a pass is worthwhile. Return whether a pass has run."""
        while self._guessing_leases:
            requests = len(self._guessing_leases)
            lease = self._guessing_leases.pop(0)
            if lease.guesses is None or not (saved_passes := lease.guesses.estimate_saved_passes()):
                continue
            started_ns = self.clock_ns()
            if self._times.is_pass_worthwhile(saved_passes, started_ns):
                lease.guesses.advance(self._times.count_fitting_passes(started_ns) // requests)
                self._times.record_pass(started_ns, self.clock_ns())
                self._guessing_leases.append(lease)
                return True
        return False


def begin_guesses(sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> Guesses:
    """Choose the way of working ahead of the round that was `sent`."""
    if can_draw_ahead(sampler.drafter, sent):
        return SampledGuesses(sampler, sent, cut_rates)
    if sampler.drafter.has_constant_pass_time and not sent.chain.policy.is_one_hot:
        return LogitGuesses(sampler, sent, cut_rates)
    return GreedyGuesses(sampler, sent, cut_rates)


@lru_cache(maxsize=1024)
def is_remote_host(host: str) -> bool:
    """Return whether a verifier's address is another machine's: one to which no socket can be bound here."""
    try:
        family, kind, *_, address = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0]
    except OSError:  # no address, as on a socket in the file system
        return False
    with socket.socket(family, kind) as probe:
        try:
            probe.bind(address)
        except OSError:
            return True
    return False
