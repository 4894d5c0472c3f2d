"""What goes into `Engine.step` and what comes out."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import NamedTuple, TypeAlias

from dspark_spark.drafting.leases import DraftRound
from dspark_spark.engine.api import Delta, GenerateRequest
from dspark_spark.monitoring.metrics import RoundRecord

Sink: TypeAlias = Callable[[Delta], None]
"""Where a request's deltas go. The engine only names it in its output: the caller of `step` calls it."""


class Stage(IntEnum):
    """The stages of a turn, in their order. One step runs one stage."""

    ADMIT = auto()
    ASK = auto()
    WAIT = auto()
    READ = auto()
    VERIFY = auto()
    JUDGE = auto()
    COMMIT = auto()
    RECORD = auto()


class Submit(NamedTuple):
    """A new request. It is taken in at the next ADMIT."""

    request: GenerateRequest
    sink: Sink


class Cancel(NamedTuple):
    """Abort a request at the next ADMIT. Unknown and finished ids are ignored."""

    request_id: str


Event: TypeAlias = Submit | Cancel


@dataclass(slots=True)
class StageOutput:
    """What the caller has to do after a step.

    stage: what the next step will run. mail: see `deltas`. awaited: rounds whose drafts must have come, or been given
    up, before a step gets further. record: counts and times for the metrics. awaits_disk: only a new event or a
    thread of the disk can give the next step something to do.
    """

    stage: Stage = Stage.ADMIT
    outbox: list[tuple[Sink, Delta | Callable[[], Delta]]] = field(default_factory=list)
    awaited: Iterable[DraftRound] = ()
    record: RoundRecord | None = None
    awaits_disk: bool = False

    @property
    def deltas(self) -> list[tuple[Sink, Delta]]:
        """To be delivered in this order. Most are made only here: read them before the next COMMIT, in the engine's
        thread, and best while a worker drafts."""
        deltas = [(sink, delta if isinstance(delta, Delta) else delta()) for sink, delta in self.outbox]
        self.outbox[:] = deltas
        return deltas
