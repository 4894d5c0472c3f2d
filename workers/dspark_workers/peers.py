"""A worker's records of each verifier, and of each verifier's requests."""

from msgspec import Struct

from dspark.drafters.answers.recall import AnswerInProgress
from dspark.drafters.kind import DraftPolicy
from dspark_proto import DrafterConnection
from dspark_workers.ahead.guesses import Guesses


class WorkerLease(Struct):
    """One request of a verifier: its sampling settings, and its slot in the drafter's KV cache."""

    policy: DraftPolicy
    seed: int
    choice: int  # the index among the `n` completions of one prompt
    session: int = 0  # the verifier's id of the request
    state_slot: int | None = None  # None if no slot was free or the context failed; a RESET message tries again
    first_draft_position: int = 0  # the position of `last_drafts[0]`, or 0 before the first round
    last_drafts: list[int] = []  # the last round's draft tokens, with padding
    drawn: int = 0  # the number of `last_drafts` that are not padding
    guesses: Guesses | None = None  # drafts prepared for the next round, which are valid until the context changes
    answer: AnswerInProgress | None = None  # set if the worker may remember this answer (`--remember-answers`)


class VerifierPeer(Struct):
    """One verifier: its connection, its leases by its own slot numbers, and the time of its last frame."""

    name: bytes
    connection: DrafterConnection
    heard_ns: int
    leases: dict[int, WorkerLease] = {}
    host: str = "local"
    is_probe: bool = False  # whether this is a test connection of `dspark check`
