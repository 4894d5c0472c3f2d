"""Conformance cases (family VER) for verifiers that can fall back to wire version 1. Spec: SPEC.md 6, 7.9, 16.

Version 1 allows only the greedy lane. Its replies hold a 16-byte *record* with each drafted token, and no
distributions. A verifier may ask for it only after a REJECT with BAD_VERSION. All cases but two are skipped for a
verifier without version 1.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable, Sequence
from copy import replace
from functools import partial
from typing import Any

from ...bodies import describe
from ...buffers import Buffer
from ...checksums import body_checksum
from ...frame import encode_frame
from ...hello import Accept, Hello
from ...messages import Open
from ...negotiation import hello_message
from ...registry import ErrorCode, Lane, Representation, SupportPolicy, WireVersion
from ...rows import ReplyLayout
from ..as_drafter import Tamper, ValidReply, VerifierHarness
from ..blocks import EditableReply, editable_copy, encode_edited
from ..drafted_rows import one_hot, pack
from ..forge import EMPTY_CONTROL, raw_frame
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed, TimedOut, Unsupported
from .verifier_hello import refuses_changed_accept

VER = CaseFamily("VER", Role.VERIFIER)
E = ErrorCode
V1 = int(WireVersion.V1_0)
V2 = int(WireVersion.V2_0)
_VERSION_1_FEATURE = "version 1"


def _send_reject(harness: VerifierHarness, code: ErrorCode) -> None:
    hello = harness.drafter.current_hello()
    harness.drafter.hello = None
    harness.drafter.reject(hello, code, "HELLO.wire_versions")


def _force_version_1(harness: VerifierHarness) -> Hello:
    """Reject version 2, and return the HELLO of version 1 that follows."""
    _send_reject(harness, E.BAD_VERSION)
    try:
        hello = harness.drafter.await_hello(harness.facts.deadline_ms)
    except TimedOut:
        raise Unsupported(_VERSION_1_FEATURE) from None
    if V1 not in hello.wire_versions:
        raise Unsupported(_VERSION_1_FEATURE)
    return hello


@VER.case(
    110, "HELLO of version 1 is right", "REQ-ONE-1", bug="lanes, major or sizes of version 2 in a HELLO of version 1"
)
def valid_v1_hello(harness: VerifierHarness) -> None:
    hello = _force_version_1(harness)
    expected_hello = hello_message(harness.drafter.parameters(hello), hello.serial, WireVersion.V1_0, hello.auth)
    if (hello.compat, hello.compat_hash) != (expected_hello.compat, expected_hello.compat_hash):
        raise CaseFailed(
            "wire major 1 and the greedy lane alone", hello.compat.hex(), actual_frame=harness.drafter.hello_frame
        )
    if hello.reply_bytes != 16 * hello.max_depth:
        raise CaseFailed(
            f"{16 * hello.max_depth} reply bytes", str(hello.reply_bytes), actual_frame=harness.drafter.hello_frame
        )
    harness.connect_and_run_round()


@VER.case(111, "rounds of version 1", "REQ-ONE-2", bug="a sampled request, or rows, for a drafter that has none")
def v1_rounds(harness: VerifierHarness) -> None:
    _force_version_1(harness)
    harness.drafter.connect()
    harness.run_valid_rounds(6)
    open_messages = [frame.message for frame in harness.drafter.received_frames if isinstance(frame.message, Open)]
    expected_fields = (Lane.GREEDY, 0, SupportPolicy.K1)
    for open_message in open_messages:
        actual_fields = (open_message.lane, open_message.draft_temperature_micro, open_message.support)
        if actual_fields != expected_fields:
            raise CaseFailed("OPEN of lane greedy, temperature 0 and support 1", str(actual_fields))


def _refuses_v1_reply(tamper: Tamper, harness: VerifierHarness) -> None:
    _force_version_1(harness)
    harness.connect_and_run_round()
    harness.expect_refused(tamper)


def _as_sparse(reply: ValidReply) -> Sequence[Buffer]:
    """Re-encode a version 1 reply with the token ids and probabilities of version 2. Checksums stay valid."""
    layout = ReplyLayout(reply.row.depth, support=1)
    records = reply.bodies[0]
    tokens = [int.from_bytes(records[offset : offset + 4], "little") for offset in range(0, len(records), 16)]
    packed = pack([one_hot(token) for token in tokens], support=1, vocab_size=0)
    block = EditableReply(bytearray(records + packed.ids + packed.q), layout, vocab_size=0)
    block.recompute_crcs()
    return _reencoded(reply, block, Representation.SPARSE)


def _as_tokens_only(reply: ValidReply) -> Sequence[Buffer]:
    """Re-encode a reply with only its records, as in version 1. Checksums stay valid."""
    layout = ReplyLayout(reply.row.depth, support=1, tokens_only=True)
    block = EditableReply(bytearray(reply.bodies[0]), layout, vocab_size=0)
    for row in range(layout.depth):
        block.set_entry_count(row, 1)
    block.recompute_crcs()
    return _reencoded(reply, block, Representation.TOKENS)


def _reencoded(reply: ValidReply, block: EditableReply, representation: Representation) -> Sequence[Buffer]:
    """Encode ``block`` as a reply in the given representation."""
    checksum_kind = reply.row.bodies[0].checksum_kind
    layout = block.layout
    parts = [bytes(block.data[start : start + length]) for start, length in layout.spans(0, layout.depth)]
    shapes = [shape[:4] for shape in layout.shapes(layout.depth)]  # each body's kind, dtype, rows and entries
    descriptors = tuple(describe(*shape, part, checksum_kind) for shape, part in zip(shapes, parts, strict=True))
    row = replace(reply.row, support=1, representation=representation, bodies=descriptors)
    checksum = body_checksum(checksum_kind, bytes(block.data))
    completion = reply.with_completion(reply_bytes=layout.total_bytes, reply_checksum=checksum)
    return [encode_frame(row, reply.key, parts), completion]


def _with_two_entries(reply: ValidReply) -> Sequence[Buffer]:
    block = editable_copy(reply, vocab_size=0)
    block.set_entry_count(0, 2)
    block.recompute_crcs()
    return encode_edited(reply, block)


def _with_no_entries(reply: ValidReply) -> Sequence[Buffer]:
    block = editable_copy(reply, vocab_size=0)
    block.set_entry_count(block.layout.depth - 1, 0)
    block.recompute_crcs()
    return encode_edited(reply, block)


def _with_version_2_reply_bytes(reply: ValidReply) -> Sequence[Buffer]:
    return [reply.row_frame, reply.with_completion(reply_bytes=ReplyLayout(reply.row.depth, 1).total_bytes)]


_INVALID_REPLIES: tuple[tuple[int, str, str, str, Tamper], ...] = (
    (112, "sparse rows in version 1", "REQ-ONE-4", "rows of a version that was not agreed on", _as_sparse),
    (
        113,
        "two entries in a row of version 1",
        "REQ-ONE-3",
        "a record whose entries nobody looks at",
        _with_two_entries,
    ),
    (114, "no entries in a row of version 1", "REQ-ONE-3", "a record whose entries nobody looks at", _with_no_entries),
    (
        115,
        "reply bytes of version 2 in version 1",
        "REQ-ONE-3",
        "two sources for one size",
        _with_version_2_reply_bytes,
    ),
)
for _number, _title, _requirement, _bug, _tamper in _INVALID_REPLIES:
    VER.add(_number, _title, _requirement, _bug, partial(_refuses_v1_reply, _tamper))


def _refuses_changed_v1_accept(change: Callable[[Accept, Hello], dict[str, Any]], harness: VerifierHarness) -> None:
    _force_version_1(harness)
    refuses_changed_accept(change, harness)


@VER.case(116, "ACCEPT of version 2 for a HELLO of version 1", "REQ-HEL-15", bug="a silent upgrade")
def v2_accept_for_v1_hello(harness: VerifierHarness) -> None:
    _refuses_changed_v1_accept(lambda accept, hello: {"wire_version": V2}, harness)


@VER.case(117, "ACCEPT of version 1 with a capability", "REQ-HEL-13", bug="dense rows where there are no rows")
def v1_accept_with_capability(harness: VerifierHarness) -> None:
    _refuses_changed_v1_accept(lambda accept, hello: {"capabilities": 1}, harness)


@VER.case(118, "version 2 is asked for again after version 1", "REQ-HEL-16", bug="a downgrade that lasts for ever")
def retries_version_2(harness: VerifierHarness) -> None:
    _force_version_1(harness)
    harness.connect_and_run_round()
    hello = harness.drafter.restart()
    if V2 not in hello.wire_versions:
        raise CaseFailed(
            "HELLO of version 2 for another process", f"{hello.wire_versions}", actual_frame=harness.drafter.hello_frame
        )
    harness.connect_and_run_round()


@VER.case(119, "a refusal for another reason is no reason for version 1", "REQ-HEL-16", bug="a downgrade by any fault")
def no_fallback_for_other_codes(harness: VerifierHarness) -> None:
    for code in (E.INCOMPATIBLE, E.NO_COMMON_CHECKSUM, E.BAD_NEGOTIATION):
        _send_reject(harness, code)
        hello = harness.drafter.await_hello()
        if max(hello.wire_versions) < V2:
            raise CaseFailed(f"HELLO of version 2 after REJECT {code.name}", f"{hello.wire_versions}")
    harness.connect_and_run_round()


@VER.case(120, "rows of tokens alone in version 2", "REQ-ONE-4", bug="a q that nobody sent")
def v1_reply_in_version_2(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    harness.expect_refused(_as_tokens_only)


@VER.case(121, "frames of version 1 have the same prefix", "REQ-VER-2", bug="two layouts for one connection")
def same_prefix_in_both_versions(harness: VerifierHarness) -> None:
    _force_version_1(harness)
    harness.drafter.connect()
    harness.expect_committed(lambda reply: [reply.row_frame, raw_frame(99, EMPTY_CONTROL), reply.completion_frame])
    harness.run_valid_round()
