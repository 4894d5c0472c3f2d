"""Runs one round of a batch on a `DeviceSampler`, and the same round of each request in the CPU's engine."""

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np
import torch

from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import LogitEdits, first_state
from dspark.sampling.on_device.records import Status
from dspark.sampling.on_device.sampler import DeviceSampler, SamplerPath
from dspark.sampling.philox import Keys
from dspark.sampling.processors import LogitsError, SamplingPolicy
from dspark.sampling.row import MASS, ProposalRow
from dspark_proto import Lane
from dspark_spark.engine import acceptance


@dataclass(frozen=True)
class Request:
    """One request in one round. Its two kinds of logits are functions of the drafts before them.

    With `one_hot_drafts`, nothing is drawn. The first of `generated` is committed before the request gets its slot, as
    after a preemption, and the others afterwards.
    """

    target_logits: Callable
    policy: SamplingPolicy = field(default_factory=SamplingPolicy)
    lane: Lane = Lane.RATIO
    draft_logits: Callable | None = None
    drawn_depth: int = 0
    one_hot_drafts: tuple[int, ...] = ()
    edits: LogitEdits = field(default_factory=LogitEdits)
    prompt: tuple[int, ...] = ()
    generated: tuple[int, ...] = ()
    seed: int = 0
    round: int = 1
    anchor_position: int = 99

    @property
    def depth(self):
        return self.drawn_depth or len(self.one_hot_drafts)

    def keys(self):
        return Keys.for_position_noise(self.seed) if self.lane is Lane.MATCH else Keys(self.seed, 0, self.round)

    def edit_state(self, vocab_size, generated_count=None):
        state = first_state(self.edits, self.prompt, vocab_size)
        for token in self.generated[:generated_count]:
            state = state and state.after(token)
        return state


@dataclass
class Outcome:
    """What became of a request. `verdict` is (accepted, token), or the type and the message of an error."""

    request: Request
    drafts: list[int]
    rows: list[ProposalRow]
    logits: np.ndarray
    tickets: np.ndarray | None
    verdict: tuple
    processed_logits: np.ndarray | None = None


def by_row(logits):
    """Return logits [rows, vocab] as a function of the drafts that ignores what they are."""
    return lambda drafts: logits[len(drafts)]


def run_round(requests, method="block", *, uses_kernels=True, reads_tickets=False, processes_logits=False):
    """Return the outcomes. The slots are in reverse order, and rows and records are padded, with NaN for logits."""
    count = len(requests)
    vocab_size = requests[0].target_logits(()).size
    depths = np.array([request.depth for request in requests])
    first_rows = np.cumsum(depths + 1) - depths - 1
    row_count = int(sum(depths + 1)) + 1
    max_depth = max(request.drawn_depth for request in requests)
    sampler = DeviceSampler(count, vocab_size, row_count, max_depth, "cuda", method=method, uses_kernels=uses_kernels)
    slots = np.arange(count)[::-1]
    paths = [start(sampler, slot, request, vocab_size) for slot, request in zip(slots.tolist(), requests, strict=True)]
    rounds, anchor_positions, generated_counts, is_one_hot = np.array(
        [(r.round, r.anchor_position, len(r.generated), bool(r.one_hot_drafts)) for r in requests]
    ).T
    described = sampler.describe(
        slots, rounds, anchor_positions, depths, first_rows, generated_counts, is_one_hot, count + 1
    )
    records = torch.tensor(described, device="cuda")
    all_drafts = draw(sampler, requests, records, vocab_size)

    logits = np.full((row_count, vocab_size), np.nan, np.float32)
    row_tokens = np.zeros(row_count, np.int64)
    masked = []
    for request, drafts, first_row, path in zip(requests, all_drafts, first_rows, paths, strict=True):
        row_tokens[first_row + 1 : first_row + 1 + len(drafts)] = drafts
        for index in range(len(drafts) + 1):
            logits[first_row + index] = request.target_logits(tuple(drafts[:index]))
        if path is SamplerPath.MASKED:
            masked.append((first_row, request.edit_state(vocab_size), drafts))
    grammar_errors = sampler.set_masks(masked) if masked else {}
    device_logits = torch.tensor(logits, device="cuda")
    row_requests = torch.tensor([*np.arange(count).repeat(depths + 1), -1], device="cuda")
    sampler.verify(device_logits, torch.tensor(row_tokens, device="cuda"), row_requests, records)
    np.testing.assert_array_equal(device_logits.cpu().numpy(), logits)
    tickets = None
    if reads_tickets:
        from tests.dspark.sampling.on_device import probes

        tickets = probes.compute_tickets(device_logits, sampler.operations.scratch).cpu().numpy()
    processed = None
    if processes_logits:
        row_slots = slots.repeat(depths + 1).tolist()
        processed = sampler.process_logits(device_logits, range(row_count - 1), row_slots).cpu().numpy()

    outcomes = []
    for request, slot, drafts, first_row, (accepted, token, status) in zip(
        requests, slots.tolist(), all_drafts, first_rows, sampler.verdicts.tolist(), strict=True
    ):
        verdict = accepted, token
        if status != Status.OK:
            error = grammar_errors.get(first_row) or sampler.make_error(slot, status, len(request.generated))
            verdict = type(error), str(error)
        rows = sampler.read_proposal_rows(slot, request.drawn_depth)
        rows += [ProposalRow(np.array([draft], np.int32), np.array([MASS])) for draft in request.one_hot_drafts]
        span = slice(first_row, first_row + 1 + len(drafts))
        outcomes.append(
            Outcome(request, drafts, rows, logits[span], None if tickets is None else tickets[span], verdict)
        )
        outcomes[-1].processed_logits = None if processed is None else processed[span]
    return outcomes


def start(sampler, slot, request, vocab_size):
    state = request.edit_state(vocab_size, generated_count=1)
    path = sampler.set_request(slot, request.policy, request.lane, request.seed, 1.0, state)
    sampler.add_generated([slot] * len(request.generated[1:]), request.generated[1:])
    return path


def draw(sampler, requests, records, vocab_size):
    all_drafts = [list(request.one_hot_drafts) for request in requests]
    for index in range(max(request.drawn_depth for request in requests)):
        logits = np.full((len(records), vocab_size), np.nan, np.float32)
        drawing = [number for number, request in enumerate(requests) if index < request.drawn_depth]
        for number in drawing:
            logits[number] = requests[number].draft_logits(tuple(all_drafts[number]))
        tokens = sampler.draw_drafts(torch.tensor(logits, device="cuda"), None, records, index).tolist()
        assert 0 <= min(tokens) <= max(tokens) < vocab_size
        for number in drawing:
            all_drafts[number].append(tokens[number])
    return all_drafts


def judge_on_cpu(outcome, method):
    """Return the verdict of the CPU's engine on the same logits, drafts and q."""
    request = outcome.request
    state = request.edit_state(outcome.logits.shape[1])
    sequence = SimpleNamespace(
        policy=request.policy,
        greedy=request.policy.temperature == 0,
        lane=request.lane,
        edits=state,
        edit_state=lambda: state,
        keys=request.keys,
        anchor_position=request.anchor_position,
        tokens=range(request.anchor_position + 1),
    )
    try:
        if not outcome.drafts:
            return 0, acceptance.sample(sequence, outcome.logits)
        proposal = SimpleNamespace(tokens=outcome.drafts, rows=outcome.rows)
        return acceptance.verify_proposal(sequence, outcome.logits, proposal, method)
    except (LogitsError, GrammarError) as error:
        return type(error), str(error)
