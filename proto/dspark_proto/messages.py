"""The wire protocol's messages after the handshake, each a frozen record with its layout (SPEC.md 7 and 8).

In a round, a STEP asks for ``depth`` drafts after the anchor. ROW and COMPLETION answer it. A *digest* is a running
hash of the committed tokens.

A message's *key* (slot, generation, round) is in the frame's header, the *prefix*. Only STEP items repeat it. Drafted
values travel only in fixed-size *bodies*, so a reply's length never depends on what was drafted.
"""

from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from .bodies import BodyDescriptor
from .buffers import Buffer
from .checksums import BODY_CHECKSUM_BYTES
from .digest import DIGEST_BYTES, EMPTY_DIGEST
from .errors import LocalProtocolError
from .fields import U32, U64, Record, Records, Text, UInt, fixed_bin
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
    VOCAB_MAX,
)
from .registry import Cause, ErrorCode, Lane, MessageType, Representation, Scope, SupportPolicy

_Position = Annotated[int, UInt(POSITION_MAX)]
_Token = Annotated[int, UInt(VOCAB_MAX)]
_Digest = Annotated[bytes, fixed_bin(DIGEST_BYTES)]
_Bodies = Annotated[tuple[BodyDescriptor, ...], Records(BodyDescriptor, BODY_COUNT_MAX)]
STATUS_OK: Final = 0


class Message(Record):
    """The base of the messages. A frame holds one message, whose class ``TYPE`` identifies in the header."""

    __slots__ = ()

    TYPE: ClassVar[MessageType]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.NAME = cls.TYPE.name


@dataclass(frozen=True, slots=True)
class Open(Message):
    """Gives a slot to a session, with the settings for its drafts.

    ``seed`` is the two's complement of a signed 64-bit seed. ``support`` is the number of entries per draft
    distribution, ``lane`` the acceptance rule, and ``choice`` the index among a request's n completions. The
    ``*_version`` fields name the verifier's logits processors, grammar and stop rules (SPEC.md 7.1).
    """

    session: U64
    seed: U64
    draft_temperature_micro: Annotated[int, UInt(DRAFT_TEMPERATURE_MICRO_MAX)]
    support: SupportPolicy
    lane: Lane
    choice: Annotated[int, UInt(U8_MAX)]
    context_start: _Position
    start_digest: _Digest
    processor_version: U32
    grammar_version: U32
    stop_version: U32

    TYPE: ClassVar[MessageType] = MessageType.OPEN


@dataclass(frozen=True, slots=True)
class Context(Message):
    """Appends ``rows`` positions from ``first_position`` on to a slot's context: their taps, token ids, or both."""

    session: U64
    first_position: _Position
    rows: Annotated[int, UInt(CONTEXT_CHUNK_ROWS_MAX, 1)]
    bodies: _Bodies

    TYPE: ClassVar[MessageType] = MessageType.CONTEXT


@dataclass(frozen=True, slots=True)
class StepItem(Record):
    """One request's part of a STEP, which brings the ``tap_rows`` positions from ``tap_first`` on.

    ``taps`` holds their raw little-endian rows [tap_rows, tap layers * tap width], and ``token_ids`` their raw int32
    ids. Both travel as bodies, and are ignored in comparisons. A connection without taps sends only the ids. A
    connection with the tap ``FINAL_NORM`` sends both. Any other connection sends only the taps.

    ``accepted_count`` reports the previous round's accepted drafts, or is ``NO_COMMIT``. ``commit_token`` is the
    correction or bonus token that follows them.
    """

    session: U64
    slot: Annotated[int, UInt(SLOTS_MAX - 1)]
    generation: Annotated[int, UInt(GENERATION_MAX)]
    round: Annotated[int, UInt(ROUND_MAX)]
    anchor_token: _Token
    anchor_position: _Position
    prefix_digest: _Digest
    depth: Annotated[int, UInt(DEPTH_MAX, 1)]
    lane: Lane
    context_version: U32 = 0
    accepted_count: Annotated[int, UInt(NO_COMMIT)] = NO_COMMIT
    commit_token: _Token = 0
    tap_first: _Position = 0
    tap_rows: Annotated[int, UInt(CONTEXT_CHUNK_ROWS_MAX)] = 0
    taps: Buffer = field(default=b"", compare=False, repr=False)
    token_ids: Buffer = field(default=b"", compare=False, repr=False)

    NAME: ClassVar[str] = "STEP"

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

    items: Annotated[tuple[StepItem, ...], Records(StepItem, STEP_ITEMS_MAX, 1)]
    bodies: _Bodies

    TYPE: ClassVar[MessageType] = MessageType.STEP

    def check_relations(self) -> None:
        """Require that no slot has two items."""
        if len(self.items) > 1 and len({item.slot for item in self.items}) < len(self.items):
            raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.items", "a slot has two items")


@dataclass(frozen=True, slots=True)
class Row(Message):
    """Carries ``row_count`` rows of a reply from ``first_row`` on. A *row* is one draft and its distribution.

    The bodies are RECORDS, IDS and Q, as `rows` describes. Dense rows (``support`` 0) have no IDS.
    """

    session: U64
    epoch: U64
    first_row: Annotated[int, UInt(DEPTH_MAX - 1)]
    row_count: Annotated[int, UInt(DEPTH_MAX, 1)]
    depth: Annotated[int, UInt(DEPTH_MAX, 1)]
    support: Annotated[int, UInt(SUPPORT_MAX)]
    representation: Representation
    bodies: _Bodies

    TYPE: ClassVar[MessageType] = MessageType.ROW


@dataclass(frozen=True, slots=True)
class Completion(Message):
    """Ends a reply. ``status`` is 0, or the :class:`ErrorCode` of a failed round (then no row counts).

    ``draft_us`` is the worker's own time for the round in microseconds, without the link's. It is only informative.
    """

    session: U64
    epoch: U64
    anchor_position: _Position
    context_version: U32
    prefix_digest: _Digest
    status: Annotated[int, UInt(U8_MAX)]
    row_count: Annotated[int, UInt(DEPTH_MAX)]
    reply_bytes: U32
    reply_checksum: Annotated[bytes, fixed_bin(BODY_CHECKSUM_BYTES)]
    draft_us: U32 = 0

    TYPE: ClassVar[MessageType] = MessageType.COMPLETION


@dataclass(frozen=True, slots=True)
class Commit(Message):
    """Reports the result of the round in the frame's key, when no STEP follows that could carry it.

    ``token`` is the correction or bonus token at ``position``. ``prefix_digest`` covers all positions before it.
    """

    session: U64
    accepted_count: Annotated[int, UInt(DEPTH_MAX)]
    token: _Token
    position: _Position
    prefix_digest: _Digest

    TYPE: ClassVar[MessageType] = MessageType.COMMIT


@dataclass(frozen=True, slots=True)
class Reset(Message):
    """Discards the slot's state, and starts the generation in the frame's key with an empty context."""

    session: U64
    cause: Cause
    context_start: _Position = 0
    start_digest: _Digest = EMPTY_DIGEST

    TYPE: ClassVar[MessageType] = MessageType.RESET


@dataclass(frozen=True, slots=True)
class Cancel(Message):
    """Ends a generation as RESET does, but the slot stays dormant until a RESET follows."""

    session: U64
    cause: Cause

    TYPE: ClassVar[MessageType] = MessageType.CANCEL


@dataclass(frozen=True, slots=True)
class Close(Message):
    """Ends the session, and frees its slot."""

    session: U64
    cause: Cause

    TYPE: ClassVar[MessageType] = MessageType.CLOSE


@dataclass(frozen=True, slots=True)
class Ping(Message):
    """A heartbeat, which the peer answers with a PONG of the same ``nonce``. ``epoch`` is the sender's epoch."""

    epoch: U64
    nonce: U64

    TYPE: ClassVar[MessageType] = MessageType.PING


@dataclass(frozen=True, slots=True)
class Pong(Message):
    """Answer to PING, or with nonce 0 a credit update. ``credit_limit`` counts context rows since ACCEPT."""

    epoch: U64
    nonce: U64
    load_permille: Annotated[int, UInt(1000)]
    credit_limit: U64

    TYPE: ClassVar[MessageType] = MessageType.PONG


@dataclass(frozen=True, slots=True)
class Drain(Message):
    """Announces that the worker accepts no new session, and will exit within ``deadline_ms``."""

    epoch: U64
    deadline_ms: Annotated[int, UInt(DEADLINE_MS_MAX, DEADLINE_MS_MIN)]

    TYPE: ClassVar[MessageType] = MessageType.DRAIN


@dataclass(frozen=True, slots=True)
class ErrorMessage(Message):
    """Reports that the frame with the prefix's key was refused.

    ``scope`` says how much the error ends. ``where`` names the message or field at fault, and never quotes the frame.
    """

    code: ErrorCode
    scope: Scope
    session: U64
    where: Annotated[str, Text()]

    TYPE: ClassVar[MessageType] = MessageType.ERROR


@dataclass(frozen=True, slots=True)
class StatsCounter(Record):
    """How often the worker dropped or refused for ``code``."""

    code: ErrorCode
    count: U64

    NAME: ClassVar[str] = "STATS.counter"


@dataclass(frozen=True, slots=True)
class Stats(Message):
    """Asks for, or reports, the resources that the worker holds for this connection, and its error counters.

    A request has ``is_report`` 0, and no counts.
    """

    epoch: U64
    is_report: Annotated[int, UInt(1)] = 0
    slots_open: Annotated[int, UInt(SLOTS_MAX)] = 0
    rounds_unresolved: Annotated[int, UInt(SLOTS_MAX)] = 0
    replies_cached: Annotated[int, UInt(SLOTS_MAX)] = 0
    credit_outstanding_rows: U64 = 0
    counters: Annotated[tuple[StatsCounter, ...], Records(StatsCounter, STATS_COUNTERS_MAX)] = ()

    TYPE: ClassVar[MessageType] = MessageType.STATS
