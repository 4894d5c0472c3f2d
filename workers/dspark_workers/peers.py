"""What a worker keeps of each verifier, and of each of its requests."""

from __future__ import annotations

from dataclasses import dataclass, field

from dspark.drafters.answers.recall import Answer
from dspark.drafters.kind import DraftPolicy
from dspark_proto import DrafterConnection
from dspark_workers.ahead import Guesses


@dataclass(slots=True)
class Lease:
    """What a live wire slot maps to: how its request drafts, and the state slot that it owns, if it has one.

    drafted: position of the first draft of the last round, and its drafts. Without a state slot (none was free, or the
    context failed) steps are refused; RESET tries again. guesses: the work ahead, until the context changes.
    answer: where the worker remembers answers, and the verifier has named a scope.
    """

    policy: DraftPolicy
    seed: int
    choice: int
    session: int = 0
    state_slot: int | None = None
    drafted: tuple[int, list[int]] = (0, [])
    drawn: int = 0  # of those drafts; the others are fillers
    guesses: Guesses | None = None
    answer: Answer | None = None


@dataclass(slots=True)
class Peer:
    """One verifier: its connection, its leases by wire slot, and when it was heard last."""

    name: bytes
    connection: DrafterConnection
    heard_ns: int
    leases: dict[int, Lease] = field(default_factory=dict)
    host: str = "local"
    is_probe: bool = False  # `dspark check`
