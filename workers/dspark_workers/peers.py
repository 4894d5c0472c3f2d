"""A worker's records of each verifier, and of each verifier's requests."""

from dataclasses import dataclass, field

from dspark.drafters.answers.recall import AnswerInProgress
from dspark.drafters.kind import DraftPolicy
from dspark_proto import DrafterConnection
from dspark_workers.ahead.guesses import Guesses


@dataclass(slots=True)
class WorkerLease:
    """The request in a live wire slot: how it drafts, and which state slot it owns.

    `state_slot` is None if none was free or the context failed. Steps are then refused until a RESET tries again.
    `drafted` holds the last round's first position and its drafts. `guesses` is the work ahead, valid until the context
    changes. `answer` is set if the worker remembers answers and the verifier has named a scope.
    """

    policy: DraftPolicy
    seed: int
    choice: int
    session: int = 0
    state_slot: int | None = None
    drafted: tuple[int, list[int]] = (0, [])
    drawn: int = 0  # the number of drafts in `drafted` that are not padding
    guesses: Guesses | None = None
    answer: AnswerInProgress | None = None


@dataclass(slots=True)
class VerifierPeer:
    """One verifier: its connection, its leases by wire slot, and when it was heard last."""

    name: bytes
    connection: DrafterConnection
    heard_ns: int
    leases: dict[int, WorkerLease] = field(default_factory=dict)
    host: str = "local"
    is_probe: bool = False  # `dspark check`
