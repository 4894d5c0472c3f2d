"""The queueing model of `dspark plan`: the decode throughput of verifiers that share a pool of workers.

In each round, a group asks every worker that holds one of its sessions, waits for the slowest, and verifies the drafts.
A worker drafts everything that has arrived as one batch. What arrives meanwhile waits for the next batch. The model
describes the steady state. It leaves out prefill, and any overlap of drafting with verification.

If each draft is accepted with probability `a`, a round yields `1 + a + ... + a^depth` tokens, and a session without a
slot on a worker gets one. Drafting wins while a round takes less time than the target alone needs for those tokens.
A round's time is the sum of four parts:

- Verify takes `step_ms + row_ms * (tokens - 1)`. Each session with drafts adds `depth + 1` tokens to the batch.
- Draft takes `draft_ms + draft_request_ms * (batch - 1)`, multiplied by `1 + (depth - 1) * draft_depth_ms / draft_ms`.
- Queue is the wait for a batch that a worker has already begun.
- Link is `rtt_ms` and the time to move the data. Each committed token sends its taps, or 4 bytes to a draft model. Each
  entry of a draft distribution brings 8 bytes back.
"""

import math
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass

from msgspec import Struct

VERIFIER_SLOTS = 8
"""The default of a verifier's `--slots`, which is its maximum number of running requests."""
WORKER_SLOTS = 16
SUFFICIENT_THROUGHPUT_SHARE = 0.95
"""A pool is large enough once it gives this share of the throughput that one worker per session would."""
MAX_WORKERS_PER_GROUP = 64
TOKEN_BYTES = 4
"""The size of a token id, which is all that a drafter without taps receives for a position."""
DISTRIBUTION_ENTRY_BYTES = 8
"""The size of one entry of a draft distribution: a token id and its probability."""
REQUEST_FRAMING_BYTES = 200
"""The approximate protocol overhead of one session's round, from verifier to worker."""
REPLY_FRAMING_BYTES = 300
"""The same overhead from worker to verifier."""


@dataclass(frozen=True, slots=True)
class CapacityInputs:
    """The model's inputs. Each field is the option of that name in `dspark plan`, whose help explains it."""

    step_ms: float
    row_ms: float
    draft_ms: float
    draft_request_ms: float
    acceptance: float
    depth: int
    rtt_ms: float = 0.0
    gbit_s: float = 10.0
    tap_bytes: int = 0
    support: int = 32  # the number of entries in a draft distribution
    sessions: int = 1
    groups: int = 1
    workers: int = 1
    worker_slots: int = WORKER_SLOTS
    draft_depth_ms: float = 0.0

    @property
    def drafted_sessions(self) -> int:
        """The number of sessions that have a slot on a worker. The others get one token per step."""
        return min(self.sessions, self.reachable_workers * self.worker_slots)

    @property
    def reachable_workers(self) -> int:
        """The number of workers that the groups can connect to."""
        return min(self.workers, self.groups * MAX_WORKERS_PER_GROUP)

    @property
    def tokens_per_round(self) -> float:
        """The expected number of tokens that all sessions together commit in one round."""
        return self.sessions + self.drafted_sessions * (acceptance_length(self.acceptance, self.depth) - 1)

    @property
    def request_bytes(self) -> float:
        """The bytes that a session sends to its worker in a round: the id or the taps of each committed token."""
        bytes_per_token = self.tap_bytes or TOKEN_BYTES
        return REQUEST_FRAMING_BYTES + acceptance_length(self.acceptance, self.depth) * bytes_per_token

    @property
    def reply_bytes(self) -> float:
        """The bytes that a session gets back in a round: one distribution for each draft token."""
        return REPLY_FRAMING_BYTES + DISTRIBUTION_ENTRY_BYTES * self.support * self.depth

    @property
    def draft_times(self) -> tuple[float, float]:
        """The milliseconds of a worker's round at this depth: for its first request, and for each further request.

        A draft model runs one forward pass per draft token, and every pass covers the whole batch. So both times grow
        with the depth by the same factor.
        """
        growth = 1 + self.draft_depth_ms * (self.depth - 1) / self.draft_ms
        return growth * self.draft_ms, growth * self.draft_request_ms

    def pass_ms(self, depth: int) -> float:
        """Return the time of one group's forward pass that verifies `depth` draft tokens per drafted session."""
        batch_tokens = (self.sessions + depth * self.drafted_sessions) / self.groups
        return self.step_ms + self.row_ms * (batch_tokens - 1)


class RoundTimes(Struct, frozen=True):
    """The parts of one group's round. `worker_load` is the share of its time that a worker spends drafting."""

    verify_ms: float
    link_ms: float
    queue_ms: float
    draft_ms: float
    worker_load: float

    @property
    def total_ms(self) -> float:
        return self.verify_ms + self.link_ms + self.queue_ms + self.draft_ms


def acceptance_length(acceptance: float, depth: int) -> float:
    """Return the expected tokens of a round, if each draft token is accepted with probability `acceptance`."""
    return sum(acceptance**position for position in range(depth + 1))


def acceptance_for(tokens: float, depth: int) -> float:
    """Return the acceptance probability that gives an acceptance length of `tokens`."""
    return _bisect(lambda acceptance: acceptance_length(acceptance, depth) < tokens, 0, 1)


def steady_state_round(inputs: CapacityInputs) -> RoundTimes:
    """Return the times of a round in the steady state.

    More frequent rounds load the workers more, which makes each round longer. The steady state is the fixed point, at
    which a round lasts exactly as long as the period between two rounds.
    """
    longest_ms = _round_at(inputs, 0).total_ms
    period_ms = _bisect(lambda period: _round_at(inputs, period).total_ms > period, 0, longest_ms)
    return _round_at(inputs, period_ms)


def _round_at(inputs: CapacityInputs, period_ms: float) -> RoundTimes:
    """Return the round that one group sees if every group starts a round every `period_ms`."""
    period_ms = max(period_ms, 1e-9)

    # 1. Count the requests on one worker: from this group, and from the other groups.
    active_workers = min(inputs.reachable_workers, inputs.drafted_sessions)
    sessions_per_group = inputs.drafted_sessions / inputs.groups
    asked_workers = min(active_workers, max(1.0, sessions_per_group), MAX_WORKERS_PER_GROUP)
    group_requests = max(1.0, sessions_per_group / asked_workers)
    other_requests = max(0.0, inputs.drafted_sessions / active_workers - group_requests)
    all_requests = group_requests + other_requests

    # 2. Find how much of its time the worker spends on the other groups, if it serves the groups one by one.
    first_request_ms, further_request_ms = inputs.draft_times
    group_batch_ms = first_request_ms + further_request_ms * (group_requests - 1)
    busy_probability = min(1.0, other_requests / group_requests * group_batch_ms / period_ms)

    # 3. A worker that cannot keep up in that way runs larger batches, which share the fixed cost of a batch.
    fixed_cost_ms = first_request_ms - further_request_ms
    spare_ms = period_ms - all_requests * further_request_ms
    batch_size = all_requests * fixed_cost_ms / spare_ms if spare_ms > 0 else all_requests
    other_requests_in_batch = min(other_requests, max(0.0, batch_size - group_requests))
    batch_ms = group_batch_ms + further_request_ms * other_requests_in_batch

    # 4. The busier of the two hosts limits the transfer. A byte takes 8e-6 ms at 1 Gbit/s.
    requests_on_link = max(sessions_per_group, group_requests + other_requests_in_batch)
    transfer_ms = 8e-6 * requests_on_link * (inputs.request_bytes + inputs.reply_bytes) / inputs.gbit_s

    return RoundTimes(
        verify_ms=inputs.pass_ms(inputs.depth),
        link_ms=inputs.rtt_ms + transfer_ms,
        queue_ms=_longest_wait_in_batches(asked_workers, busy_probability) * batch_ms,
        draft_ms=batch_ms,
        worker_load=min(1.0, busy_probability + group_batch_ms / period_ms),
    )


def _longest_wait_in_batches(workers: float, busy_probability: float) -> float:
    """Return the expected time until all `workers` have finished their running batch, as a share of a batch's time.

    An idle worker causes no wait, and a busy worker's remaining time is uniformly distributed.
    """
    if busy_probability <= 1e-6:
        return 0.0
    return 1 - (1 - math.pow(1 - busy_probability, workers + 1)) / ((workers + 1) * busy_probability)


def tok_s(inputs: CapacityInputs) -> float:
    """Return the tokens per second of all sessions together."""
    return 1000 * inputs.tokens_per_round / steady_state_round(inputs).total_ms


def plan(inputs: CapacityInputs) -> dict[str, float | None]:
    """Return the estimates that `dspark plan --json` prints."""
    round_times = steady_state_round(inputs)
    speculative_tok_s = tok_s(inputs)
    target_only_tok_s = 1000 * inputs.sessions / inputs.pass_ms(0)
    tok_s_by_depth = {0: target_only_tok_s}
    for depth in range(1, inputs.depth + 1):
        tok_s_by_depth[depth] = tok_s(replace(inputs, depth=depth))
    best_depth = max(tok_s_by_depth, key=lambda depth: tok_s_by_depth[depth])
    return {
        "tok_s": speculative_tok_s,
        "session_tok_s": speculative_tok_s / inputs.sessions,
        "target_only_tok_s": target_only_tok_s,
        "speedup": speculative_tok_s / target_only_tok_s,
        "tokens_per_step": inputs.tokens_per_round / inputs.sessions,
        "round_ms": round_times.total_ms,
        "verify_ms": round_times.verify_ms,
        "link_ms": round_times.link_ms,
        "queue_ms": round_times.queue_ms,
        "draft_ms": round_times.draft_ms,
        "bytes_s_up": 1000 * inputs.request_bytes * inputs.drafted_sessions / round_times.total_ms,
        "bytes_s_down": 1000 * inputs.reply_bytes * inputs.drafted_sessions / round_times.total_ms,
        "worker_load": round_times.worker_load,
        "sessions_without_slot": inputs.sessions - inputs.drafted_sessions,
        "workers_needed": _workers_needed(inputs),
        "best_depth": best_depth,
        "best_tok_s": tok_s_by_depth[best_depth],
        "break_even_rtt_ms": _break_even_rtt_ms(inputs, target_only_tok_s),
        "break_even_acceptance": _break_even_acceptance(inputs, target_only_tok_s),
    }


def _workers_needed(inputs: CapacityInputs) -> int:
    """Return the size of the smallest pool that is nearly as fast as one worker per session."""
    sufficient_tok_s = SUFFICIENT_THROUGHPUT_SHARE * tok_s(replace(inputs, workers=inputs.sessions))
    pool_sizes = range(1, inputs.sessions + 1)
    return next(size for size in pool_sizes if tok_s(replace(inputs, workers=size)) >= sufficient_tok_s)


def _break_even_rtt_ms(inputs: CapacityInputs, target_only_tok_s: float) -> float | None:
    """Return the round trip above which the target alone is faster, or None if it is faster on any link."""
    upper_bound_ms = 1000 * inputs.tokens_per_round / target_only_tok_s
    rtt_ms = _bisect(lambda ms: tok_s(replace(inputs, rtt_ms=ms)) > target_only_tok_s, 0, upper_bound_ms)
    return rtt_ms if rtt_ms > 1e-6 else None


def _break_even_acceptance(inputs: CapacityInputs, target_only_tok_s: float) -> float | None:
    """Return the acceptance below which the target alone is faster, or None if it is faster at any acceptance."""
    acceptance = _bisect(lambda share: tok_s(replace(inputs, acceptance=share)) < target_only_tok_s, 0, 1)
    return acceptance if acceptance < 1 else None


def _bisect(holds: Callable[[float], bool], low: float, high: float) -> float:
    """Return the value between `low` and `high` at which a condition stops holding, or `high` if it never does."""
    for _ in range(48):
        middle = (low + high) / 2
        if holds(middle):
            low = middle
        else:
            high = middle
    return high
