"""A verifier that talks to a worker in memory."""

from dataclasses import dataclass, field
from typing import Any

import torch

from dspark_proto import (
    Accepted,
    Lane,
    ProposalReady,
    StepItem,
    SupportPolicy,
    VerifierConnection,
    VerifierEvent,
    prefix_digest,
)
from dspark_proto.transports.base import PeerFrame
from dspark_spark.drafting.proposals import Proposal, read_proposal
from dspark_workers.worker import Worker
from tests.support.rig import Parts

TAPS = torch.randn(300, 128, generator=torch.Generator().manual_seed(9)).to(torch.bfloat16)


@dataclass
class Spark:
    """A verifier that speaks the wire and knows no target: its taps are noise."""

    worker: Worker
    connection: VerifierConnection
    name: bytes
    now: int = 1
    events: list[VerifierEvent] = field(default_factory=list)
    rounds: dict[int, int] = field(default_factory=dict)

    def tell(self, *frames: Any, draft: bool = True) -> list[VerifierEvent]:
        """Send frames, let the worker turn, return the new events."""
        self.worker.receive([PeerFrame(self.name, memoryview(bytes(f))) for f in frames], self.now)
        if draft:
            self.worker.draft_pending()
        return hear(self.worker, self)

    def hello(self) -> list[VerifierEvent]:
        return self.tell(self.connection.hello(self.now))

    def open(self, slot: int, *, rows: int = 10, seed: int = 5, temperature: int = 1_000_000, start: int = 0) -> None:
        lane = Lane.RATIO if temperature else Lane.GREEDY
        frame = self.connection.open(
            slot,
            100 + slot,
            seed=seed,
            support=SupportPolicy.K32 if temperature else SupportPolicy.K1,
            lane=lane,
            draft_temperature_micro=temperature,
            context_start=start,
        )
        self.tell(frame)
        if rows:
            self.context(slot, rows)

    def context(self, slot: int, rows: int) -> None:
        end = self.connection.context_end(slot)
        taps = memoryview(TAPS[end : end + rows].view(torch.uint8).numpy()).cast("B")  # type: ignore[arg-type]
        self.tell(*self.connection.context(slot, end, rows, taps).frames)

    def items(self, *slots: int, depth: int = 4) -> list[StepItem]:
        made = []
        for slot in slots:
            self.rounds[slot] = self.rounds.get(slot, 0) + 1
            state = self.connection._slots[slot]
            made.append(
                StepItem(
                    100 + slot,
                    slot,
                    self.connection.generation(slot),
                    self.rounds[slot],
                    7,
                    self.connection.context_end(slot),
                    prefix_digest([slot]),
                    depth,
                    state.lane,
                    tap_first=self.connection.context_end(slot),
                )
            )
        return made

    def step(self, *slots: int, depth: int = 4, draft: bool = True) -> list[VerifierEvent]:
        return self.tell(self.connection.step(self.items(*slots, depth=depth), self.now), draft=draft)


def hear(worker: Worker, *sparks: Spark) -> list[VerifierEvent]:
    """Deliver the worker's outbox; returns the events of the first verifier named."""
    by_name = {s.name: s for s in sparks}
    first: list[VerifierEvent] = []
    for name, frames in worker.outbox():
        spark = by_name[name]
        for frame in frames:
            events = spark.connection.receive(bytes(frame), spark.now)
            spark.events += events
            if spark is sparks[0]:
                first += events
    return first


def spark_of(parts: Parts, worker: Worker, name: bytes = b"a", **changes: object) -> Spark:
    spark = Spark(worker, VerifierConnection(parts.parameters(**changes)), name)
    assert isinstance(spark.hello()[0], Accepted)
    return spark


def drafts(events: list[VerifierEvent]) -> dict[int, list[int]]:
    """Tokens by slot of every proposal in `events`, whose rows are all valid."""
    found = {}
    for event in events:
        if isinstance(event, ProposalReady):
            proposal: Proposal = read_proposal(event, 288)
            event.lease.release()
            found[event.slot] = proposal.tokens
    return found


def open_lane(
    spark: Spark, slot: int, lane: Lane, support: SupportPolicy, seed: int, temperature: int = 1_000_000
) -> None:
    frame = spark.connection.open(
        slot, 100 + slot, seed=seed, support=support, lane=lane, draft_temperature_micro=temperature
    )
    spark.tell(frame)
    spark.context(slot, 10)
