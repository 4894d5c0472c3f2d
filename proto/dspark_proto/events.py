"""The events that a verifier's and a drafter's connection return to their callers, as frozen values.

In a round, the verifier asks for a *proposal* of ``depth`` drafts after the anchor. SPEC.md 1 defines the other terms.

The views in ``ContextArrived`` and ``StepArrived`` point into the received frame, and live as long as it does. The
views in ``ProposalReady`` point into a reply buffer (*staging*), and live until its lease is released.
"""

from dataclasses import dataclass, field

from .digest import EMPTY_DIGEST
from .hello import Hello
from .messages import Stats, StepItem
from .negotiation import Mismatch, Negotiated
from .registry import Cause, ErrorCode, Lane, Scope, SupportPolicy
from .staging import Lease


@dataclass(frozen=True, slots=True)
class Accepted:
    """The worker has accepted the HELLO, on the terms ``negotiated``. All slots are free."""

    negotiated: Negotiated


@dataclass(frozen=True, slots=True)
class Rejected:
    """The worker has refused the HELLO.

    ``field`` names the field that differs. ``local`` is the verifier's value of it, and ``peer`` the worker's value.
    All three are text for a person, and may be empty.
    """

    code: ErrorCode
    field: str
    local: str
    peer: str


@dataclass(frozen=True, slots=True)
class ProposalReady:
    """A complete proposal whose form is valid. Call ``lease.release()`` when done with it.

    - ``tokens[i]``, ``entries[i]`` and ``confidences[i]`` belong to the draft at ``anchor_position + 1 + i``.
    - ``ids`` (int32) and ``q`` (float32) are the draft distributions, as read-only little-endian [depth, support].
      ``entries`` counts the used columns. At ``support`` 0, ``ids`` is empty and ``q`` is [depth, vocabulary size].
    - A confidence is the worker's estimate, in units of 2^-24, that a draft is accepted if all before it are. 2^24 also
      stands for "no opinion".
    - ``draft_us`` is the worker's own time for the round.

    Only sizes, ranges and checksums have been checked. The caller must check that ``q`` is a distribution.
    """

    slot: int
    session: int
    generation: int
    round: int
    anchor_position: int
    depth: int
    support: int
    tokens: tuple[int, ...]
    entries: tuple[int, ...]
    confidences: tuple[int, ...]
    ids: memoryview = field(repr=False)
    q: memoryview = field(repr=False)
    lease: Lease = field(repr=False)
    draft_us: int = 0


@dataclass(frozen=True, slots=True)
class StepFailed:
    """This round's proposal is discarded, so the caller must decode without drafts.

    With ``needs_reset``, ``generation`` has ended, and only ``reset`` or ``close`` is allowed. Otherwise the next STEP
    may follow at once.
    """

    slot: int
    session: int
    generation: int
    round: int
    code: ErrorCode
    needs_reset: bool


@dataclass(frozen=True, slots=True)
class StepTimedOut:
    """No valid reply came in time, so ``generation`` has ended. The caller must ``reset`` or ``close`` the slot."""

    slot: int
    session: int
    generation: int
    new_generation: int
    round: int


@dataclass(frozen=True, slots=True)
class SlotFailed:
    """The worker refused something about the slot outside a round; ``reset`` or ``close`` it."""

    slot: int
    session: int
    generation: int
    new_generation: int
    code: ErrorCode


@dataclass(frozen=True, slots=True)
class PeerError:
    """The peer reported an error. With scope CONNECTION all slots are gone; call ``hello`` again.

    ``where`` names the message or field at fault.
    """

    code: ErrorCode
    scope: Scope
    where: str


@dataclass(frozen=True, slots=True)
class PeerSilent:
    """The peer did not answer for ``silent_ns``; all slots are gone and the connection is LOST."""

    silent_ns: int


@dataclass(frozen=True, slots=True)
class Draining:
    """The worker accepts no new request, and exits within ``deadline_ms``. Open slots continue until then."""

    deadline_ms: int


@dataclass(frozen=True, slots=True)
class CreditGranted:
    """The worker will take ``rows`` more context rows in total than before."""

    rows: int


@dataclass(frozen=True, slots=True)
class PongReceived:
    """The worker has answered the PING with this ``nonce``. ``load_permille`` is the load that the worker reports."""

    nonce: int
    load_permille: int


@dataclass(frozen=True, slots=True)
class StatsReceived:
    """The worker has answered a STATS request with its resource counts and error counters."""

    stats: Stats


VerifierEvent = (
    Accepted
    | Rejected
    | ProposalReady
    | StepFailed
    | StepTimedOut
    | SlotFailed
    | PeerError
    | PeerSilent
    | Draining
    | CreditGranted
    | PongReceived
    | StatsReceived
)


@dataclass(frozen=True, slots=True)
class HelloReceived:
    """A verifier has sent HELLO, which frees all its slots. Call ``accept`` if ``code`` is None, else ``reject``.

    ``mismatch`` describes a refusal, and ``negotiated`` is set if the two sides are compatible. ``hello`` is the
    message itself, for a worker that tells its operator more than the first difference.
    """

    code: ErrorCode | None
    mismatch: Mismatch | None
    negotiated: Negotiated | None
    hello: Hello | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SlotOpened:
    """A session has taken a slot. ``seed`` is signed 64-bit, and the temperature is in millionths, 0 for greedy.

    ``lane`` is the acceptance rule. In MATCH and GREEDY each distribution has one entry, whatever ``support`` is.
    ``choice`` is the index among a request's n completions.

    ``start_digest`` is the hash of the tokens before ``context_start``. A cached prefix may be shared only between
    contexts that agree in both.
    """

    slot: int
    session: int
    generation: int
    seed: int
    draft_temperature_micro: int
    support: SupportPolicy
    lane: Lane
    choice: int
    context_start: int
    processor_version: int
    grammar_version: int
    stop_version: int
    start_digest: bytes = EMPTY_DIGEST


@dataclass(frozen=True, slots=True)
class ContextArrived:
    """The taps of ``rows`` positions from ``first_position`` on, as raw rows of the negotiated dtype.

    ``token_ids`` is int32 [rows] as bytes, or None. It is always present, and within the vocabulary, on a connection
    without taps or with the tap ``FINAL_NORM``. If the context ``is_bare``, it has only token ids. After use, call
    ``context_consumed(credit_rows)``, so that the verifier may send more.
    """

    slot: int
    session: int
    generation: int
    first_position: int
    rows: int
    taps: memoryview = field(repr=False)
    token_ids: memoryview | None = field(repr=False)
    is_bare: bool = False

    @property
    def credit_rows(self) -> int:
        """The flow-control credit that this context has used."""
        return 0 if self.is_bare else self.rows


@dataclass(frozen=True, slots=True)
class StepArrived:
    """Draft requests to answer with ``reply`` or ``fail``, each exactly once; refused items are not in it."""

    items: tuple[StepItem, ...]


@dataclass(frozen=True, slots=True)
class SlotCommitted:
    """The result of ``round``, reported without a new STEP: the accepted drafts, and then ``token`` at ``position``."""

    slot: int
    session: int
    generation: int
    round: int
    accepted_count: int
    token: int
    position: int


@dataclass(frozen=True, slots=True)
class SlotReset:
    """The slot's state is discarded, and its context restarts empty at ``context_start``.

    ``start_digest`` is as in :class:`SlotOpened`.
    """

    slot: int
    session: int
    generation: int
    cause: Cause
    context_start: int
    start_digest: bytes = EMPTY_DIGEST


@dataclass(frozen=True, slots=True)
class SlotCancelled:
    """The worker must stop work on the slot and discard its state. The slot then waits for a reset or a close."""

    slot: int
    session: int
    generation: int
    cause: Cause


@dataclass(frozen=True, slots=True)
class SlotClosed:
    """The session ended; free everything of the slot. ``cause`` is None when the connection itself ended."""

    slot: int
    session: int
    cause: Cause | None


DrafterEvent = (
    HelloReceived
    | SlotOpened
    | ContextArrived
    | StepArrived
    | SlotCommitted
    | SlotReset
    | SlotCancelled
    | SlotClosed
    | PeerError
    | PeerSilent
)
