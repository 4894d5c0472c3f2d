"""The events that go into the engine, and the output of each stage of its step.

The engine is a state machine that never waits. Its caller runs one stage at a time, and acts on the `StageOutput`.
`engine` describes the stages. A *delta* is the next part of an answer.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum, auto
from typing import NamedTuple

from msgspec import Struct

from dspark_spark.drafting.leases import DraftRound
from dspark_spark.engine.api import Delta, GenerateRequest
from dspark_spark.monitoring.metrics import RoundRecord

type Sink = Callable[[Delta], None]
"""The function that receives a request's deltas. The engine returns it with each delta, and its caller calls it."""


class StepStage(IntEnum):
    """The stages of an engine step, in their order."""

    ADMIT = auto()
    ASK = auto()
    WAIT = auto()
    READ = auto()
    VERIFY = auto()
    COLLECT = auto()
    JUDGE = auto()
    COMMIT = auto()
    RECORD = auto()


class SubmitRequest(NamedTuple):
    """A new request. It is taken in at the next ADMIT."""

    request: GenerateRequest
    sink: Sink


class CancelRequest(NamedTuple):
    """Abort a request at the next ADMIT. Unknown and finished ids are ignored."""

    request_id: str


Event = SubmitRequest | CancelRequest


class StageOutput(Struct):
    """What the engine's caller has to do after a stage."""

    stage: StepStage = StepStage.ADMIT
    """The stage that runs next."""
    outbox: list[tuple[Sink, Delta | Callable[[], Delta]]] = []
    """The deltas to deliver, or functions that make them. Read them through `deltas`."""
    awaited: Iterable[DraftRound] = ()
    """The requests to draft workers that must be answered or given up before the next stage runs."""
    record: RoundRecord | None = None
    """The counts and times for the metrics."""
    awaits_disk: bool = False
    """Whether the engine is idle until a new event arrives or the prefix cache's disk I/O finishes."""
    awaits_encoder: bool = False
    """Whether the engine is idle until a new event arrives or an image has been encoded."""

    @property
    def deltas(self) -> list[tuple[Sink, Delta]]:
        """The deltas in their order of delivery.

        Most deltas are detokenized only by this property. Read it in the engine's thread before the next COMMIT stage,
        ideally while a worker drafts.
        """
        deltas = [(sink, delta if isinstance(delta, Delta) else delta()) for sink, delta in self.outbox]
        self.outbox[:] = deltas
        return deltas


class Unreported(Struct):
    """What the engine has not yet handed to its caller. It replaces each field when it does."""

    output: StageOutput
    tally: RoundRecord
