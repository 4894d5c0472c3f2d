"""The wire protocol's messages after the handshake, each a frozen record with its layout (SPEC.md 7 and 8).

A *session* is one request, and holds a *slot* on the drafter. A slot's *generation* rises whenever its state is
discarded. In a *round*, a STEP asks for ``depth`` drafts after the *anchor*, the last committed token. ROW and
COMPLETION answer it. *Taps* are the target's hidden states, a *digest* is a running hash of the committed tokens, and
an *epoch* identifies a process.

A message's *key* (slot, generation, round) is in the frame's header, the *prefix*. Only STEP items repeat it. Drafted
values travel only in fixed-size *bodies*, so a reply's length never depends on what was drafted.
"""

from dataclasses import dataclass, field
from typing import ClassVar, Final

from .bodies import BodyDescriptor
from .buffers import Buffer
from .checksums import BODY_CHECKSUM_BYTES
from .digest import DIGEST_BYTES, EMPTY_DIGEST
from .errors import LocalProtocolError
from .fields import Field, Record, Records, Text, UInt, enum_field, fixed_bin
from .limits import (
    BODY_COUNT_MAX,
    CONTEXT_CHUNK_ROWS_MAX,
    DEADLINE_MS_MAX,
    DEADLINE_MS_MIN,
    DEPTH_MAX,
    DRAFT_TEMPERATURE_MICRO_MAX,
    GENERATION_MAX,
    NO_COMMIT,
    POSITION_MAX,
    ROUND_MAX,
    SLOTS_MAX,
    STATS_COUNTERS_MAX,
    STEP_ITEMS_MAX,
    SUPPORT_MAX,
    U8_MAX,
    U32_MAX,
    U64_MAX,
    VOCAB_MAX,
)
from .registry import Cause, ErrorCode, Lane, MessageType, Representation, Scope, SupportPolicy

_SESSION: Final = UInt("session", U64_MAX)
_EPOCH: Final = UInt("epoch", U64_MAX)
_DIGEST: Final = fixed_bin("prefix_digest", DIGEST_BYTES)
_CAUSE: Final = enum_field("cause", Cause)
STATUS_OK: Final = 0


class Message(Record):
    """The base of the messages. A frame holds one message, whose class ``TYPE`` identifies in the header."""

    __slots__ = ()

    TYPE: ClassVar[MessageType]


_BODIES: Final = Records("bodies", BodyDescriptor, BODY_COUNT_MAX)


@dataclass(frozen=True, slots=True)
class Open(Message):
    """Gives a slot to a session, with the settings for its drafts.

    ``seed`` is the two's complement of a signed 64-bit seed. ``support`` is the number of entries per draft
    distribution, ``lane`` the acceptance rule, and ``choice`` the index among a request's n completions. The
    ``*_version`` fields name the verifier's logits processors, grammar and stop rules (SPEC.md 7.1).
    """

    session: int
    seed: int
    draft_temperature_micro: int
    support: SupportPolicy
    lane: Lane
    choice: int
    context_start: int
    start_digest: bytes
    processor_version: int
    grammar_version: int
    stop_version: int

    NAME: ClassVar[str] = "OPEN"
    TYPE: ClassVar[MessageType] = MessageType.OPEN
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        UInt("seed", U64_MAX),
        UInt("draft_temperature_micro", DRAFT_TEMPERATURE_MICRO_MAX),
        enum_field("support", SupportPolicy),
        enum_field("lane", Lane),
        UInt("choice", U8_MAX),
        UInt("context_start", POSITION_MAX),
        fixed_bin("start_digest", DIGEST_BYTES),
        UInt("processor_version", U32_MAX),
        UInt("grammar_version", U32_MAX),
        UInt("stop_version", U32_MAX),
    )


@dataclass(frozen=True, slots=True)
class Context(Message):
    """Appends ``rows`` positions from ``first_position`` on to a slot's context: their taps, token ids, or both."""

    session: int
    first_position: int
    rows: int
    bodies: tuple[BodyDescriptor, ...]

    NAME: ClassVar[str] = "CONTEXT"
    TYPE: ClassVar[MessageType] = MessageType.CONTEXT
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        UInt("first_position", POSITION_MAX),
        UInt("rows", CONTEXT_CHUNK_ROWS_MAX, 1),
        _BODIES,
    )


@dataclass(frozen=True, slots=True)
class StepItem(Record):
    """One request's part of a STEP, which brings the ``tap_rows`` positions from ``tap_first`` on.

    ``taps`` holds their raw little-endian rows [tap_rows, tap layers * tap width], and ``token_ids`` their raw int32
    ids. Both travel as bodies, and are ignored in comparisons. A connection without taps sends only the ids. A
    connection with the tap ``FINAL_NORM`` sends both. Any other connection sends only the taps.

    ``accepted_count`` reports the previous round's accepted drafts, or is ``NO_COMMIT``. ``commit_token`` is the
    correction or bonus token that follows them.
    """

    session: int
    slot: int
    generation: int
    round: int
    anchor_token: int
    anchor_position: int
    prefix_digest: bytes
    depth: int
    lane: Lane
    context_version: int = 0
    accepted_count: int = NO_COMMIT
    commit_token: int = 0
    tap_first: int = 0
    tap_rows: int = 0
    taps: Buffer = field(default=b"", compare=False, repr=False)
    token_ids: Buffer = field(default=b"", compare=False, repr=False)

    NAME: ClassVar[str] = "STEP"
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        UInt("slot", SLOTS_MAX - 1),
        UInt("generation", GENERATION_MAX),
        UInt("round", ROUND_MAX),
        UInt("anchor_token", VOCAB_MAX),
        UInt("anchor_position", POSITION_MAX),
        _DIGEST,
        UInt("depth", DEPTH_MAX, 1),
        enum_field("lane", Lane),
        UInt("context_version", U32_MAX),
        UInt("accepted_count", NO_COMMIT),
        UInt("commit_token", VOCAB_MAX),
        UInt("tap_first", POSITION_MAX),
        UInt("tap_rows", CONTEXT_CHUNK_ROWS_MAX),
    )

    def with_taps(self, taps: Buffer) -> StepItem:
        """Return a copy with these tap rows, and without token ids."""
        return self.with_token_ids(b"", taps)

    def with_token_ids(self, token_ids: Buffer, taps: Buffer = b"") -> StepItem:
        """Return a copy with these token ids and tap rows. The other fields are not checked again."""
        item = object.__new__(StepItem)
        for layout_field in self.LAYOUT:
            object.__setattr__(item, layout_field.name, getattr(self, layout_field.name))
        object.__setattr__(item, "taps", taps)
        object.__setattr__(item, "token_ids", token_ids)
        return item


@dataclass(frozen=True, slots=True)
class Step(Message):
    """Draft requests, batched. ``bodies`` are the TAPS, TOKENS or both of each item with rows, in item order."""

    items: tuple[StepItem, ...]
    bodies: tuple[BodyDescriptor, ...]

    NAME: ClassVar[str] = "STEP"
    TYPE: ClassVar[MessageType] = MessageType.STEP
    LAYOUT: ClassVar[tuple[Field, ...]] = (Records("items", StepItem, STEP_ITEMS_MAX, 1), _BODIES)

    def check_relations(self) -> None:
        """Require that no slot has two items."""
        if len(self.items) > 1 and len({item.slot for item in self.items}) < len(self.items):
            raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.items", "a slot has two items")


@dataclass(frozen=True, slots=True)
class Row(Message):
    """Carries ``row_count`` rows of a reply from ``first_row`` on. A *row* is one draft and its distribution.

    The bodies are RECORDS, IDS and Q, as `rows` describes. Dense rows (``support`` 0) have no IDS.
    """

    session: int
    epoch: int
    first_row: int
    row_count: int
    depth: int
    support: int
    representation: Representation
    bodies: tuple[BodyDescriptor, ...]

    NAME: ClassVar[str] = "ROW"
    TYPE: ClassVar[MessageType] = MessageType.ROW
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        _EPOCH,
        UInt("first_row", DEPTH_MAX - 1),
        UInt("row_count", DEPTH_MAX, 1),
        UInt("depth", DEPTH_MAX, 1),
        UInt("support", SUPPORT_MAX),
        enum_field("representation", Representation),
        _BODIES,
    )


@dataclass(frozen=True, slots=True)
class Completion(Message):
    """Ends a reply. ``status`` is 0, or the :class:`ErrorCode` of a failed round (then no row counts).

    ``draft_us`` is the worker's own time for the round in microseconds, without the link's. It is only informative.
    """

    session: int
    epoch: int
    anchor_position: int
    context_version: int
    prefix_digest: bytes
    status: int
    row_count: int
    reply_bytes: int
    reply_checksum: bytes
    draft_us: int = 0

    NAME: ClassVar[str] = "COMPLETION"
    TYPE: ClassVar[MessageType] = MessageType.COMPLETION
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        _EPOCH,
        UInt("anchor_position", POSITION_MAX),
        UInt("context_version", U32_MAX),
        _DIGEST,
        UInt("status", U8_MAX),
        UInt("row_count", DEPTH_MAX),
        UInt("reply_bytes", U32_MAX),
        fixed_bin("reply_checksum", BODY_CHECKSUM_BYTES),
        UInt("draft_us", U32_MAX),
    )


@dataclass(frozen=True, slots=True)
class Commit(Message):
    """Reports the result of the round in the frame's key, when no STEP follows that could carry it.

    ``token`` is the correction or bonus token at ``position``. ``prefix_digest`` covers all positions before it.
    """

    session: int
    accepted_count: int
    token: int
    position: int
    prefix_digest: bytes

    NAME: ClassVar[str] = "COMMIT"
    TYPE: ClassVar[MessageType] = MessageType.COMMIT
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        UInt("accepted_count", DEPTH_MAX),
        UInt("token", VOCAB_MAX),
        UInt("position", POSITION_MAX),
        _DIGEST,
    )


@dataclass(frozen=True, slots=True)
class Reset(Message):
    """Discards the slot's state, and starts the generation in the frame's key with an empty context."""

    session: int
    cause: Cause
    context_start: int = 0
    start_digest: bytes = EMPTY_DIGEST

    NAME: ClassVar[str] = "RESET"
    TYPE: ClassVar[MessageType] = MessageType.RESET
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _SESSION,
        _CAUSE,
        UInt("context_start", POSITION_MAX),
        fixed_bin("start_digest", DIGEST_BYTES),
    )


@dataclass(frozen=True, slots=True)
class Cancel(Message):
    """Ends a generation as RESET does, but the slot stays dormant until a RESET follows."""

    session: int
    cause: Cause

    NAME: ClassVar[str] = "CANCEL"
    TYPE: ClassVar[MessageType] = MessageType.CANCEL
    LAYOUT: ClassVar[tuple[Field, ...]] = (_SESSION, _CAUSE)


@dataclass(frozen=True, slots=True)
class Close(Message):
    """Ends the session, and frees its slot."""

    session: int
    cause: Cause

    NAME: ClassVar[str] = "CLOSE"
    TYPE: ClassVar[MessageType] = MessageType.CLOSE
    LAYOUT: ClassVar[tuple[Field, ...]] = (_SESSION, _CAUSE)


@dataclass(frozen=True, slots=True)
class Ping(Message):
    """A heartbeat, which the peer answers with a PONG of the same ``nonce``. ``epoch`` is the sender's epoch."""

    epoch: int
    nonce: int

    NAME: ClassVar[str] = "PING"
    TYPE: ClassVar[MessageType] = MessageType.PING
    LAYOUT: ClassVar[tuple[Field, ...]] = (_EPOCH, UInt("nonce", U64_MAX))


@dataclass(frozen=True, slots=True)
class Pong(Message):
    """Answer to PING, or with nonce 0 a credit update. ``credit_limit`` counts context rows since ACCEPT."""

    epoch: int
    nonce: int
    load_permille: int
    credit_limit: int

    NAME: ClassVar[str] = "PONG"
    TYPE: ClassVar[MessageType] = MessageType.PONG
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _EPOCH,
        UInt("nonce", U64_MAX),
        UInt("load_permille", 1000),
        UInt("credit_limit", U64_MAX),
    )


@dataclass(frozen=True, slots=True)
class Drain(Message):
    """Announces that the worker accepts no new session, and will exit within ``deadline_ms``."""

    epoch: int
    deadline_ms: int

    NAME: ClassVar[str] = "DRAIN"
    TYPE: ClassVar[MessageType] = MessageType.DRAIN
    LAYOUT: ClassVar[tuple[Field, ...]] = (_EPOCH, UInt("deadline_ms", DEADLINE_MS_MAX, DEADLINE_MS_MIN))


@dataclass(frozen=True, slots=True)
class ErrorMessage(Message):
    """Reports that the frame with the prefix's key was refused.

    ``scope`` says how much the error ends. ``where`` names the message or field at fault, and never quotes the frame.
    """

    code: ErrorCode
    scope: Scope
    session: int
    where: str

    NAME: ClassVar[str] = "ERROR"
    TYPE: ClassVar[MessageType] = MessageType.ERROR
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        enum_field("code", ErrorCode),
        enum_field("scope", Scope),
        _SESSION,
        Text("where"),
    )


@dataclass(frozen=True, slots=True)
class StatsCounter(Record):
    """How often the worker dropped or refused for ``code``."""

    code: ErrorCode
    count: int

    NAME: ClassVar[str] = "STATS.counter"
    LAYOUT: ClassVar[tuple[Field, ...]] = (enum_field("code", ErrorCode), UInt("count", U64_MAX))


@dataclass(frozen=True, slots=True)
class Stats(Message):
    """Asks for, or reports, the resources that the worker holds for this connection, and its error counters.

    A request has ``is_report`` 0, and no counts.
    """

    epoch: int
    is_report: int = 0
    slots_open: int = 0
    rounds_unresolved: int = 0
    replies_cached: int = 0
    credit_outstanding_rows: int = 0
    counters: tuple[StatsCounter, ...] = ()

    NAME: ClassVar[str] = "STATS"
    TYPE: ClassVar[MessageType] = MessageType.STATS
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        _EPOCH,
        UInt("is_report", 1),
        UInt("slots_open", SLOTS_MAX),
        UInt("rounds_unresolved", SLOTS_MAX),
        UInt("replies_cached", SLOTS_MAX),
        UInt("credit_outstanding_rows", U64_MAX),
        Records("counters", StatsCounter, STATS_COUNTERS_MAX),
    )
