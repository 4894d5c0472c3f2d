"""`dspark bench vllm`: the plugin's own time in a step, with a link whose replies are there at once.

All runs on one core: it writes q, which a GPU would do, and no taps come from a device. The tap store is small, so
its pages have been written before, as in a server that has run for a while.
"""

import math
import statistics
import time
from collections.abc import Iterator, Sequence
from copy import replace
from itertools import count, islice
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch

from dspark.drafters.blocks import drafter_config
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.sampling.dyadic import draw
from dspark.sampling.philox import Domain, Keys, upper24
from dspark.sampling.row import MASS, ProposalRow
from dspark.startup.speculative import DEFAULT_SUPPORT, EMBEDDED_DRAFTER, ResolvedDrafter
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.leases import DraftRequest, DraftRound
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.source import DraftSource
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.proposer import Proposer
from tests.lab.fake_vllm import input_batch, request_data

DEPTH = 5
ACCEPTED = 2
VOCAB = 128_000
WINDOW = 128
WARM_STEPS = 60
KEYS = Keys(1, generation=0, round=1)


class _InstantLink:
    """A mock of the part of `DraftSource` that a step calls. `spent_s` is the time that its last replies took."""

    def __init__(self) -> None:
        self.counts = LinkCounts()
        self.spent_s = 0.0
        self.up = True
        self.pump = self.pace = self.lease = self.feed = self.refusal = lambda *_: ""
        self.depth_limit = lambda _: DEPTH
        self.proposal_keys = lambda _: KEYS
        self.collect = lambda round_: round_.ready

    def step(self, requests: Sequence[DraftRequest]) -> DraftRound:
        started = time.thread_time()
        round_ = DraftRound(0, set(), {request.lease.slot: _reply(request) for request in requests})
        self.spent_s = time.thread_time() - started
        return round_


def _reply(request: DraftRequest) -> Any:
    """Uniform rows over scattered ids, and drafts that pass the audit."""
    support = request.lease.support
    first = request.anchor_position + 1
    ids = np.arange(support, dtype=np.int32) * 1000 + (first + 37 * request.lease.slot) % 1000
    row = ProposalRow(ids, np.full(support, MASS // support))
    return SimpleNamespace(
        tokens=[draw(row, upper24(KEYS.words(Domain.PROPOSAL, first + i))) for i in range(DEPTH)],
        ids=ids.tobytes() * DEPTH,
        q=np.full(DEPTH * support, 1 / support, np.float32).tobytes(),
        entries=[support] * DEPTH,
        confidences=[0] * DEPTH,
        depth=DEPTH,
        support=support,
        draft_us=0,
        lease=SimpleNamespace(release=lambda: None),
    )


def _step_times(requests: int, hidden_size: int, layers: int, rows: bool) -> Iterator[float]:
    config = replace(drafter_config.read(EMBEDDED_DRAFTER), vocab_size=VOCAB)
    link = _InstantLink()
    positions = requests * (WINDOW + 2 * BLOCK)
    drafter = ResolvedDrafter(CheckpointSpec(EMBEDDED_DRAFTER, config), DEPTH, None, DEFAULT_SUPPORT)
    store = TapStore(positions, layers * hidden_size, positions)
    client = DraftClient(drafter, cast(DraftSource, link), store, window=WINDOW)
    logits = torch.full((requests, DEPTH, VOCAB), -math.inf) if rows else None
    proposer = Proposer(requests, DEPTH, torch.device("cpu"), lambda message: None, logits, DEFAULT_SUPPORT)
    running = {str(slot): slot for slot in range(requests)}
    proposer.drafter = BatchDrafter(client, ServerMetrics(DEPTH), running, lambda *_: [], rows=rows)
    for slot in range(requests):
        proposer.drafter.add(slot, request_data(str(slot), [slot], temperature=1.0))
    taps = [torch.ones(requests * (DEPTH + 1), hidden_size, dtype=torch.bfloat16) for _ in range(layers)]
    sampled = torch.full((requests,), ACCEPTED + 1)
    rejected = torch.full((requests,), DEPTH - ACCEPTED)
    anchors = torch.arange(requests)
    temperature = torch.ones(requests)
    drafts = proposer.fillers(requests)
    for first in count(0, ACCEPTED + 1):
        batch = input_batch([(slot, first, [slot, *tokens]) for slot, tokens in enumerate(drafts.tolist())])
        started = time.thread_time()
        drafts = proposer.propose(batch, taps, sampled, rejected, anchors, temperature)
        yield time.thread_time() - started - link.spent_s
        if proposer.drafter.failures:
            raise RuntimeError("the plugin failed, so its time means nothing")


def measure(requests: int, hidden_size: int, layers: int, steps: int) -> dict[str, float]:
    """Median CPU milliseconds of a step, by vLLM's `draft_sample_method`. Each runs alone, as in a server."""
    torch.set_num_threads(1)
    runs = (_step_times(requests, hidden_size, layers, rows) for rows in (False, True))
    greedy, probabilistic = (1000 * statistics.median(islice(run, WARM_STEPS, WARM_STEPS + steps)) for run in runs)
    sizes = {"requests": requests, "tap_bytes": 2 * layers * hidden_size}
    return {**sizes, "greedy_ms": greedy, "probabilistic_ms": probabilistic}


def as_text(result: dict[str, float]) -> str:
    return (
        f"{result['requests']} requests, {ACCEPTED} of {DEPTH} drafts accepted, {result['tap_bytes']:,} bytes of taps "
        f"a token\ntokens only      {result['greedy_ms']:.2f} ms a step\n"
        f"q rows, audited  {result['probabilistic_ms']:.2f} ms a step"
    )
