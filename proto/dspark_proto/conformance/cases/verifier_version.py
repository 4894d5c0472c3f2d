"""Conformance cases (family VER) for verifiers that can fall back to wire version 1. Spec: SPEC.md 6, 7.9, 16.

Version 1 allows only the greedy *lane* (acceptance rule). Its replies hold a 16-byte *record* with each drafted token,
and no distributions. A verifier may ask for it only after a REJECT with BAD_VERSION. All cases but two are skipped for
a verifier without version 1.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ...bodies import describe
from ...buffers import Buffer
from ...checksums import body_checksum
from ...frame import encode_frame
from ...hello import Accept, Hello, Reject
from ...messages import Open
from ...negotiation import hello_message
from ...prefix import NO_KEY
from ...registry import ErrorCode, Lane, Representation, SupportPolicy, WireVersion
from ...rows import ReplyLayout
from ..as_drafter import HonestReply, VerifierUnderTest
from ..blocks import EditableReply, opened, rewritten
from ..drafted_rows import one_hot, pack
from ..forge import raw_frame
from ..record import CaseFamily, Role
from ..verdicts import TimedOut, Unmet, Unsupported
from .verifier_hello import no_session

VER = CaseFamily("VER", Role.VERIFIER)
E = ErrorCode
V1 = int(WireVersion.V1_0)
V2 = int(WireVersion.V2_0)
_VERSION_1_FEATURE = "version 1"


def _reject(t: VerifierUnderTest, code: ErrorCode) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    t.peer.hello = None
    t.wire.say(Reject(t.peer.epoch, hello.epoch, hello.serial, code, "HELLO.wire_versions", "", ""))


def _force_version_1(t: VerifierUnderTest) -> Hello:
    """Reject version 2, and return the HELLO of version 1 that follows."""
    _reject(t, E.BAD_VERSION)
    try:
        hello = t.peer.await_hello(t.facts.deadline_ms)
    except TimedOut:
        raise Unsupported(_VERSION_1_FEATURE) from None
    if V1 not in hello.wire_versions:
        raise Unsupported(_VERSION_1_FEATURE)
    return hello


@VER.case(
    110, "HELLO of version 1 is right", "REQ-ONE-1", bug="lanes, major or sizes of version 2 in a HELLO of version 1"
)
def right_hello(t: VerifierUnderTest) -> None:
    hello = _force_version_1(t)
    expected_hello = hello_message(t.peer.parameters(hello), hello.serial, WireVersion.V1_0, hello.auth)
    if (hello.compat, hello.compat_hash) != (expected_hello.compat, expected_hello.compat_hash):
        raise Unmet("wire major 1 and the greedy lane alone", hello.compat.hex(), actual_frame=t.peer.hello_frame)
    if hello.reply_bytes != 16 * hello.max_depth:
        raise Unmet(f"{16 * hello.max_depth} reply bytes", str(hello.reply_bytes), actual_frame=t.peer.hello_frame)
    t.peer.connect()
    t.serves()


@VER.case(111, "rounds of version 1", "REQ-ONE-2", bug="a sampled request, or rows, for a drafter that has none")
def rounds(t: VerifierUnderTest) -> None:
    _force_version_1(t)
    t.peer.connect()
    for _ in range(6):
        t.serves()
    open_messages = [frame.message for frame in t.peer.log if isinstance(frame.message, Open)]
    expected_fields = (Lane.GREEDY, 0, SupportPolicy.K1)
    for open_message in open_messages:
        actual_fields = (open_message.lane, open_message.draft_temperature_micro, open_message.support)
        if actual_fields != expected_fields:
            raise Unmet("OPEN of lane greedy, temperature 0 and support 1", str(actual_fields))


def _refused(spoil: Callable[[HonestReply], Sequence[Buffer]], t: VerifierUnderTest) -> None:
    _force_version_1(t)
    t.peer.connect()
    t.serves()
    t.refuses(spoil)


def _as_sparse(reply: HonestReply) -> Sequence[Buffer]:
    """Re-encode a version 1 reply with the token ids and probabilities of version 2. Checksums stay valid."""
    layout = ReplyLayout(reply.row.depth, 1)
    records = reply.bodies[0]
    tokens = [int.from_bytes(records[offset : offset + 4], "little") for offset in range(0, len(records), 16)]
    packed = pack([one_hot(token) for token in tokens], 1, 0)
    block = EditableReply(bytearray(records + packed.ids + packed.q), layout, 0)
    block.seal()
    return _reencoded(reply, block, Representation.SPARSE)


def as_tokens(reply: HonestReply) -> Sequence[Buffer]:
    """Re-encode a reply with only its records, as in version 1. Checksums stay valid."""
    layout = ReplyLayout(reply.row.depth, 1, tokens_only=True)
    block = EditableReply(bytearray(reply.bodies[0]), layout, 0)
    for row in range(layout.depth):
        block.entries(row, 1)
    block.seal()
    return _reencoded(reply, block, Representation.TOKENS)


def _reencoded(reply: HonestReply, block: EditableReply, representation: Representation) -> Sequence[Buffer]:
    """Encode ``block`` as a reply in the given representation."""
    checksum_kind = reply.row.bodies[0].checksum_kind
    layout = block.layout
    parts = [bytes(block.data[start : start + length]) for start, length in layout.spans(0, layout.depth)]
    shapes = [shape[:4] for shape in layout.shapes(layout.depth)]
    descriptors = tuple(describe(*shape, part, checksum_kind) for shape, part in zip(shapes, parts, strict=True))
    row = replace(reply.row, support=1, representation=representation, bodies=descriptors)
    checksum = body_checksum(checksum_kind, bytes(block.data))
    completion = reply.with_completion(reply_bytes=layout.total_bytes, reply_checksum=checksum)
    return [encode_frame(row, reply.key, parts), completion]


def _two_entries(reply: HonestReply) -> Sequence[Buffer]:
    block = opened(reply, 0)
    block.entries(0, 2)
    block.seal()
    return rewritten(reply, block)


def _no_entries(reply: HonestReply) -> Sequence[Buffer]:
    block = opened(reply, 0)
    block.entries(block.layout.depth - 1, 0)
    block.seal()
    return rewritten(reply, block)


def _with_version_2_reply_bytes(reply: HonestReply) -> Sequence[Buffer]:
    return [reply.frames[0], reply.with_completion(reply_bytes=ReplyLayout(reply.row.depth, 1).total_bytes)]


_INVALID_REPLIES: tuple[tuple[int, str, str, str, Callable[[HonestReply], Sequence[Buffer]]], ...] = (
    (112, "sparse rows in version 1", "REQ-ONE-4", "rows of a version that was not agreed on", _as_sparse),
    (113, "two entries in a row of version 1", "REQ-ONE-3", "a record whose entries nobody looks at", _two_entries),
    (114, "no entries in a row of version 1", "REQ-ONE-3", "a record whose entries nobody looks at", _no_entries),
    (
        115,
        "reply bytes of version 2 in version 1",
        "REQ-ONE-3",
        "two sources for one size",
        _with_version_2_reply_bytes,
    ),
)
for _number, _title, _requirement, _bug, _spoil in _INVALID_REPLIES:
    VER.add(_number, _title, _requirement, _bug, partial(_refused, _spoil))


def _bad_accept(change: Callable[[Accept, Hello], dict[str, Any]], t: VerifierUnderTest) -> None:
    hello = _force_version_1(t)
    accept = t.peer.accept_for(hello)
    t.wire.say(replace(accept, **change(accept, hello)), NO_KEY)
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


VER.add(
    116,
    "ACCEPT of version 2 for a HELLO of version 1",
    "REQ-HEL-15",
    "a silent upgrade",
    partial(_bad_accept, lambda accept, hello: {"wire_version": V2}),
)
VER.add(
    117,
    "ACCEPT of version 1 with a capability",
    "REQ-HEL-13",
    "dense rows where there are no rows",
    partial(_bad_accept, lambda accept, hello: {"capabilities": 1}),
)


@VER.case(118, "version 2 is asked for again after version 1", "REQ-HEL-16", bug="a downgrade that lasts for ever")
def again(t: VerifierUnderTest) -> None:
    _force_version_1(t)
    t.peer.connect()
    t.serves()
    hello = t.peer.restart()
    if V2 not in hello.wire_versions:
        raise Unmet("HELLO of version 2 for another process", f"{hello.wire_versions}", actual_frame=t.peer.hello_frame)
    t.peer.connect()
    t.serves()


@VER.case(119, "a refusal for another reason is no reason for version 1", "REQ-HEL-16", bug="a downgrade by any fault")
def other_reasons(t: VerifierUnderTest) -> None:
    for code in (E.INCOMPATIBLE, E.NO_COMMON_CHECKSUM, E.BAD_NEGOTIATION):
        _reject(t, code)
        hello = t.peer.await_hello()
        if max(hello.wire_versions) < V2:
            raise Unmet(f"HELLO of version 2 after REJECT {code.name}", f"{hello.wire_versions}")
    t.peer.connect()
    t.serves()


@VER.case(120, "rows of tokens alone in version 2", "REQ-ONE-4", bug="a q that nobody sent")
def tokens_only(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    t.refuses(as_tokens)


@VER.case(121, "frames of version 1 have the same prefix", "REQ-VER-2", bug="two layouts for one connection")
def one_prefix(t: VerifierUnderTest) -> None:
    _force_version_1(t)
    t.peer.connect()
    t.accepts(lambda reply: [reply.frames[0], raw_frame(99, b"\x90"), reply.frames[1]])
    t.serves()
