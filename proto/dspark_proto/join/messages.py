"""Defines and encodes the messages of the join protocol (SPEC.md 19).

With `dspark join`, a guest drafts, computes or lends memory for a host. KNOCK to REFUSE pair the two, and the other
messages travel on their link. A frame is one byte for the type, then a msgpack map. Only DATA has a fixed header in
place of the map, because it carries the drafting traffic.
"""

import struct
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Final, Literal

import msgpack  # type: ignore[import-untyped]
from pydantic import Field, ValidationError

from ..buffers import Buffer
from .fields import DRAFTS as DRAFTS
from .fields import PIECE as PIECE
from .fields import Count, Digest, JoinError, JoinRecord, Key, Name, Text, sanitize_text
from .task import Task

VERSION: Final = 1
FRAME_BYTES_MAX: Final = 1 << 20
DATA_BYTES_MAX: Final = 1 << 17
WINDOW_BYTES: Final = 1 << 22
"""The bytes that a stream's sender may have in flight. At a round trip of 100 ms that allows 40 MB/s."""
MEMORY = "memory"
"""The service of a guest that lends its memory, which is the RPC server of llama.cpp."""
COMPUTE = "compute"
"""The service of a guest that can be a tensor-parallel rank of the target."""

StreamId = Annotated[int, Field(ge=1, lt=2**32)]
Share = Annotated[bytes, Field(min_length=33, max_length=33)]
"""One side's public SPAKE2 message."""
Phase = Literal["idle", "fetching", "loading", "ready", "failed"]


class Knock(JoinRecord):
    """A guest's request to pair. `number` is the public part of the code."""

    version: Count
    number: Count
    key: Key
    name: Name


class Offer(JoinRecord):
    """The host's answer to KNOCK: its public key, its name, and its SPAKE2 share."""

    key: Key
    name: Name
    share: Share


class Proof(JoinRecord):
    """The guest's SPAKE2 share, and its proof that it knows the pairing code."""

    share: Share
    proof: Digest


class Confirm(JoinRecord):
    """The host's proof that it knows the pairing code."""

    proof: Digest


class Refuse(JoinRecord):
    """The host's refusal to pair. It is not authenticated, so it only selects an error message.

    After a wrong code, `tries` is the number of guesses that are left.
    """

    reason: Literal["version", "number", "code", "closed"]
    tries: Count = 0


class Hello(JoinRecord):
    """The first message from each end of a link. The peer may open streams to the `services`."""

    version: Count
    services: Annotated[tuple[Name, ...], Field(max_length=16)]
    release: Text | None = None
    """The sender's version of dspark."""
    allowed: Annotated[tuple[Name, ...], Field(max_length=16)] | None = None
    """The permissions that a host has given this guest. They are sent only to inform its user."""


class DraftSpeed(JoinRecord):
    """A guest's measurements of its task's draft model.

    `free_bytes` is its device's free memory before loading that model. `works_ahead` says whether it drafts the next
    round while the host still verifies.
    """

    pass_us: Annotated[int, Field(ge=1, lt=2**40)]
    batch_pass_us: Annotated[int, Field(ge=1, lt=2**40)]
    weight_bytes: Count
    free_bytes: Count
    works_ahead: bool
    can_quantize: bool
    """Whether its engine follows the task's `draft_quantization`."""


class Status(JoinRecord):
    """A guest's progress with the task whose number is `task`. `done` and `total` count the bytes of its files."""

    task: Count = 0
    phase: Phase = "idle"
    done: Count = 0
    total: Count = 0
    reason: Text = ""
    speed: DraftSpeed | None = None
    previous_task: Count | None = None
    """The task whose worker still drafts while the files of `task` are fetched."""


class Unused(JoinRecord):
    """The host's reason for not using a guest's worker, for display. It is empty once the worker is used again."""

    reason: Text


class Ping(JoinRecord):
    """A heartbeat, which the peer answers with a PONG of the same `number`."""

    number: Count


class Pong(JoinRecord):
    """The answer to the PING with this `number`."""

    number: Count


class Bye(JoinRecord):
    """Ends the link, and says why."""

    reason: Literal["leaving", "revoked", "replaced", "version", "fault"]


class Open(JoinRecord):
    """A request to open a stream to a service. For a download, `digest` names a file's piece and `offset` its start."""

    stream: StreamId
    service: Name
    digest: Digest | None = None
    offset: Count = 0


class Credit(JoinRecord):
    """Permission to send `size` more bytes on a stream."""

    stream: StreamId
    size: Count


class Close(JoinRecord):
    """Closes both directions of a stream."""

    stream: StreamId


@dataclass(frozen=True, slots=True)
class Data:
    """The next bytes of a stream."""

    stream: int
    payload: Buffer


DATA: Final = 0
TYPES: Final[dict[int, type[JoinRecord]]] = {
    **{1: Knock, 2: Offer, 3: Proof, 4: Confirm, 5: Refuse},  # the pairing
    **{16: Hello, 17: Task, 18: Status, 19: Ping, 20: Pong, 21: Bye, 22: Open, 23: Credit, 24: Close, 25: Unused},
}
DATA_HEAD: Final = struct.Struct("<BI")  # the type byte and the stream id
_TYPE_BYTES: Final = {kind: bytes([number]) for number, kind in TYPES.items()}
_ARRAY_ITEMS_MAX: Final = 8192


class _TaskHead(JoinRecord):
    number: Count


class InvalidTaskError(JoinError):
    """A TASK has a valid `number`, but something else that this release does not accept."""

    def __init__(self, reason: str, number: int) -> None:
        super().__init__(reason)
        self.number = number


def encode(message: JoinRecord | Data, head: bytes = b"") -> bytes:
    """Return `head` followed by the encoded message. Prepending it here saves a second copy of a payload."""
    if isinstance(message, Data):
        return head + DATA_HEAD.pack(DATA, message.stream) + message.payload
    return head + _TYPE_BYTES[type(message)] + bytes(msgpack.packb(message.model_dump(exclude_none=True)))


def decode(frame: Buffer) -> JoinRecord | Data | None:
    """Decode a frame, or return None for a type that a later release has added. Raises JoinError.

    The payload of a DATA is a view of `frame`.
    """
    view = memoryview(frame)
    if not 0 < len(view) <= FRAME_BYTES_MAX:
        raise JoinError(f"a frame of {len(view)} bytes")
    if view[0] == DATA:
        if not 0 < len(view) - DATA_HEAD.size <= DATA_BYTES_MAX:
            raise JoinError(f"a DATA of {len(view)} bytes")
        return Data(DATA_HEAD.unpack_from(view)[1], view[DATA_HEAD.size :])
    if (message_class := TYPES.get(view[0])) is None:
        return None
    # msgpack allocates the length that an array claims, at each level of nesting.
    max_items = min(_ARRAY_ITEMS_MAX, len(view))
    try:
        fields = msgpack.unpackb(view[1:], use_list=False, max_array_len=max_items, max_map_len=64, max_ext_len=0)
        return message_class.model_validate(fields)
    except ValidationError as error:
        first_error = error.errors(include_input=False)[0]
        fault = f"{'.'.join(map(str, first_error['loc']))}: {first_error['msg']}"
        if message_class is Task:
            with suppress(ValidationError):
                number = _TaskHead.model_validate(fields).number
                raise InvalidTaskError(sanitize_text(f"a bad TASK ({fault})"), number) from None
    except ValueError, TypeError, msgpack.UnpackException:
        fault = "no msgpack map"
    raise JoinError(sanitize_text(f"a bad {name_of(message_class)} ({fault})"))


def name_of(kind: type[object]) -> str:
    """Return the protocol's name of a message class, such as KNOCK."""
    return kind.__name__.upper()
