"""The events that go into the engine, and the output of each stage of its step.

The engine is a state machine that never waits. Its caller runs one stage at a time, and acts on the `StageOutput`.
`engine` describes the stages. A *delta* is the next part of an answer, and a *round* is a request for draft tokens.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import NamedTuple

from dspark_spark.drafting.leases import DraftRound
from dspark_spark.engine.api import Delta, GenerateRequest
from dspark_spark.monitoring.metrics import RoundRecord

type Sink = Callable[[Delta], None]
"""The receiver of a request's deltas. The engine only names it in its output, and the engine's caller calls it."""


class StepStage(IntEnum):
    """The stages of an engine step, in their order."""

    ADMIT = auto()
    ASK = auto()
    WAIT = auto()
    READ = auto()
    VERIFY = auto()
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


@dataclass(slots=True)
class StageOutput:
    """What the engine's caller has to do after a stage."""

    stage: StepStage = StepStage.ADMIT
    """The stage that runs next."""
    outbox: list[tuple[Sink, Delta | Callable[[], Delta]]] = field(default_factory=list)
    """The deltas to deliver, or functions that make them. Read them through `deltas`."""
    awaited: Iterable[DraftRound] = ()
    """The rounds whose drafts must have arrived, or been given up, before the engine can go on."""
    record: RoundRecord | None = None
    """The counts and times for the metrics."""
    awaits_disk: bool = False
    """Whether only a new event or the disk tier's threads can give the engine something to do."""
    awaits_encoder: bool = False
    """Whether only a new event or the end of an image's encoding can give the engine something to do."""

    @property
    def deltas(self) -> list[tuple[Sink, Delta]]:
        """The deltas in their order of delivery.

        Most are detokenized only here. Read them in the engine's thread before the next COMMIT, ideally while a worker
        drafts.
        """
        deltas = [(sink, delta if isinstance(delta, Delta) else delta()) for sink, delta in self.outbox]
        self.outbox[:] = deltas
        return deltas
