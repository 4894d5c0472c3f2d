"""Provides one valid frame of every wire message, for the conformance cases that corrupt frames to test a codec.

The values are small and arbitrary. Positional fields are in wire order, as SPEC.md 6 to 8 lists them.
"""

from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

from ..bodies import describe
from ..frame import encode_frame
from ..hello import Accept, Challenge, Hello, Reject
from ..limits import AUTH_NONCE_BYTES
from ..messages import (
    Cancel,
    Close,
    Commit,
    Completion,
    Context,
    Drain,
    ErrorMessage,
    Message,
    Open,
    Ping,
    Pong,
    Reset,
    Row,
    Stats,
    StatsCounter,
    Step,
    StepItem,
)
from ..prefix import NO_KEY, Key
from ..registry import (
    CHECKSUMS_ALL,
    BodyKind,
    Cause,
    Checksum,
    Dtype,
    ErrorCode,
    Lane,
    Representation,
    Scope,
    SupportPolicy,
)
from .facts import reference_facts
from .forge import sparse_reply_bytes

KEY = Key(slot=1, generation=7, round=3)
DIGEST = bytes(range(8))
_SESSION = 5
_VERIFIER_EPOCH = 1
_DRAFTER_EPOCH = 2
_SERIAL = 1
# The capacities are slots, depth, support, rounds in flight, credit rows, heartbeat ms and step deadline ms.
_CAPACITIES = (4, 5, 32, 4, 64, 1000, 1000)
_REPLY_BYTES = sparse_reply_bytes(depth=5, support=32)


class Example(NamedTuple):
    """The parts of a frame."""

    message: Message
    key: Key
    bodies: tuple[bytes, ...] = ()


def _hello() -> Hello:
    compat = reference_facts().compatibility.encoded()
    versions = (0x0200,)
    digest = sha256(compat).digest()
    return Hello(versions, digest, compat, _VERIFIER_EPOCH, _SERIAL, *_CAPACITIES, CHECKSUMS_ALL, _REPLY_BYTES, 0, b"")


def _accept() -> Accept:
    handshake_ids = (_DRAFTER_EPOCH, _VERIFIER_EPOCH, _SERIAL)
    tap_row_bytes = 48
    return Accept(0x0200, bytes(32), *handshake_ids, *_CAPACITIES, Checksum.XXH3_64, tap_row_bytes, _REPLY_BYTES, 0)


def _step() -> Example:
    taps = bytes(range(48))
    item = StepItem(_SESSION, 1, 7, 3, 42, 9, DIGEST, depth=2, lane=Lane.RATIO, tap_first=8, tap_rows=1, taps=taps)
    body = describe(BodyKind.TAPS, Dtype.BF16, 1, 24, taps, Checksum.XXH3_64)
    return Example(Step((item,), (body,)), KEY, (taps,))


def _context() -> Example:
    bodies = (bytes(96), bytes(8))
    taps = describe(BodyKind.TAPS, Dtype.BF16, 2, 24, bodies[0], Checksum.XXH3_64)
    tokens = describe(BodyKind.TOKENS, Dtype.INT32, 2, 1, bodies[1], Checksum.XXH3_64)
    return Example(Context(_SESSION, first_position=0, rows=2, bodies=(taps, tokens)), KEY, bodies)


def _row() -> Example:
    bodies = (bytes(32), bytes(128), bytes(128))
    records = describe(BodyKind.RECORDS, Dtype.BYTES, 2, 16, bodies[0], Checksum.XXH3_64)
    ids = describe(BodyKind.IDS, Dtype.INT32, 2, 16, bodies[1], Checksum.XXH3_64)
    q = describe(BodyKind.Q, Dtype.FP32, 2, 16, bodies[2], Checksum.XXH3_64)
    row = Row(_SESSION, _DRAFTER_EPOCH, 0, 2, 2, 16, Representation.SPARSE, (records, ids, q))
    return Example(row, KEY, bodies)


@lru_cache(maxsize=1)
def examples() -> dict[str, Example]:
    """Return the example of each message type by its name, in the order of the types' numbers."""
    rejection = Reject(_DRAFTER_EPOCH, _VERIFIER_EPOCH, _SERIAL, ErrorCode.INCOMPATIBLE, "vocab_size", "1000", "1001")
    all_examples = [
        Example(_hello(), NO_KEY),
        Example(_accept(), NO_KEY),
        Example(rejection, NO_KEY),
        Example(Challenge(_DRAFTER_EPOCH, _VERIFIER_EPOCH, _SERIAL, bytes(AUTH_NONCE_BYTES)), NO_KEY),
        Example(Open(_SESSION, 2**64 - 5, 700_000, SupportPolicy.K32, Lane.RATIO, 0, 0, DIGEST, 1, 2, 3), Key(1, 7)),
        _context(),
        _step(),
        _row(),
        Example(Completion(_SESSION, _DRAFTER_EPOCH, 9, 0, DIGEST, 0, 2, sparse_reply_bytes(2, 16), DIGEST, 300), KEY),
        Example(Commit(_SESSION, accepted_count=1, token=42, position=11, prefix_digest=DIGEST), KEY),
        Example(Reset(_SESSION, Cause.PREEMPTED, context_start=0, start_digest=DIGEST), Key(1, 8)),
        Example(Cancel(_SESSION, Cause.CLIENT_GONE), Key(1, 8)),
        Example(Close(_SESSION, Cause.FINISHED), Key(1, 8)),
        Example(Ping(_VERIFIER_EPOCH, nonce=300), NO_KEY),
        Example(Pong(_DRAFTER_EPOCH, nonce=300, load_permille=10, credit_limit=64), NO_KEY),
        Example(Drain(_DRAFTER_EPOCH, deadline_ms=1000), NO_KEY),
        Example(ErrorMessage(ErrorCode.CONTEXT_GAP, Scope.SLOT, _SESSION, "STEP.tap_first"), KEY),
        Example(Stats(_DRAFTER_EPOCH, 1, 1, 0, 1, 4, (StatsCounter(ErrorCode.BAD_MAGIC, 3),)), NO_KEY),
    ]
    return {example.message.NAME: example for example in sorted(all_examples, key=lambda example: example.message.TYPE)}


def example_frame(name: str) -> bytes:
    message, key, bodies = examples()[name]
    return bytes(encode_frame(message, key, bodies))
