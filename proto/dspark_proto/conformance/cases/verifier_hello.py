"""Conformance cases for a verifier's handshake (family HEL) and version choice (VER). Spec: SPEC.md 3, 6, 16.

The verifier's HELLO has its *capacities* (limits such as slots and draft depth), `compat` (the model identities that
must match), and an *epoch* and *serial* that identify its process and this attempt. The drafter's ACCEPT may only lower
the capacities. These cases check the HELLO, send invalid or stale answers, and restart the drafter.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...frame import decode_frame
from ...hello import CAPACITIES, Accept, Hello, Reject
from ...messages import Drain, Ping
from ...negotiation import compatibility_of, hello_message
from ...prefix import Key
from ...registry import ErrorCode, MessageType, WireVersion
from ..as_drafter import VerifierHarness
from ..clock import NS_PER_MS
from ..forge import EMPTY_CONTROL, encode_unchecked, field_index, raw_frame
from ..record import CaseFamily, Level, Role
from ..verdicts import CaseFailed

HEL = CaseFamily("HEL", Role.VERIFIER)
VER = CaseFamily("VER", Role.VERIFIER)
E = ErrorCode
_VERSIONS_2_X = {WireVersion.V2_0, WireVersion.V2_1, WireVersion.V2_2}
_CRC32C_BIT = 0b01
"""The mandatory algorithm in HELLO's mask of checksums."""
HELLO_RETRY_TIMEOUT_MS = 15_000
"""How long the harness waits for a verifier to repeat an unanswered HELLO."""


@HEL.case(100, "HELLO is right", "REQ-HEL-1", bug="a hash or size that does not follow from the fields")
def valid_hello(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    expected_hello = hello_message(harness.drafter.parameters(hello), hello.serial)
    if sha256(hello.compat).digest() != hello.compat_hash:
        raise CaseFailed("the SHA-256 of compat", hello.compat_hash.hex(), actual_frame=harness.drafter.hello_frame)
    if compatibility_of(hello).encoded() != hello.compat:
        raise CaseFailed("canonical compat", hello.compat.hex())
    has_unexpected_auth = hello.auth and not harness.facts.secret
    has_unknown_capabilities = hello.capabilities > 0xFF
    if _VERSIONS_2_X.isdisjoint(hello.wire_versions) or has_unexpected_auth or has_unknown_capabilities:
        raise CaseFailed(
            "version 2.0 to 2.2, no auth, no unknown capabilities", f"{hello.wire_versions}, {hello.capabilities:x}"
        )
    if not hello.checksums & _CRC32C_BIT and expected_hello.checksums & _CRC32C_BIT:
        raise CaseFailed("the mandatory CRC32C among the checksums", bin(hello.checksums))
    major_versions = {version >> 8 for version in hello.wire_versions}
    if len(major_versions) > 1:
        harness.note_broken_should("HELLO lists versions of more than one major (REQ-HEL-15)")
    harness.connect_and_run_round()


def _keeps_within_capacities(changes: dict[str, Any], harness: VerifierHarness) -> None:
    """Accept with lower capacities. The harness fails a verifier that exceeds them."""
    harness.drafter.connect(**changes)
    harness.run_valid_rounds(3)


for _number, _title, _changes in (
    (101, "one slot", {"max_slots": 1}),
    (102, "depth 1", {"max_depth": 1}),
    (103, "support 1", {"max_support": 1}),
    (104, "support 16", {"max_support": 16}),
    (106, "CRC32C only", {"checksums": _CRC32C_BIT}),
    (107, "depth 3", {"max_depth": 3}),
):
    HEL.add(
        _number,
        f"a drafter with {_title}",
        "REQ-HEL-6",
        "going beyond what was negotiated",
        partial(_keeps_within_capacities, _changes),
    )


@HEL.case(105, "a drafter with two rounds in flight", "REQ-HEL-6", bug="going beyond what was negotiated")
def keeps_within_rounds_in_flight(harness: VerifierHarness) -> None:
    harness.drafter.connect(max_in_flight=2)
    for _ in range(3):
        item = harness.await_step()
        harness.drafter.receive_for(duration_ms=harness.drafter.step_deadline_ms // 10)
        unanswered = 1 + len(harness.drafter.pending_items)
        if unanswered > 2:
            raise CaseFailed("at most 2 unanswered rounds", str(unanswered))
        harness.answer(item)
    harness.run_valid_round()


def expect_no_session_until_restart(harness: VerifierHarness) -> None:
    """Require that the verifier opens no session for 500 ms, and works after a restart. It may send a new HELLO."""
    end_ns = harness.link.clock.now_ns() + 500 * NS_PER_MS
    while harness.link.clock.now_ns() < end_ns:
        raw = harness.link.receive(50)
        if raw is None:
            continue
        message_type = decode_frame(raw).message.TYPE
        if message_type is MessageType.HELLO:
            break
        if message_type not in (MessageType.ERROR, MessageType.PING):
            raise CaseFailed("no session", message_type.name, actual_frame=raw)
    harness.drafter.restart()
    harness.connect_and_run_round()


def refuses_changed_accept(change: Callable[[Accept, Hello], dict[str, Any]], harness: VerifierHarness) -> None:
    """Require that the verifier refuses an ACCEPT with the fields that ``change`` returns, and recovers afterwards."""
    hello = harness.drafter.current_hello()
    accept = harness.drafter.make_accept(hello)
    harness.wire.send_message(replace(accept, **change(accept, hello)))
    expect_no_session_until_restart(harness)


def _exceed_offer(capacity_name: str, accept: Accept, hello: Hello) -> dict[str, Any]:
    return {capacity_name: getattr(hello, capacity_name) + 1}


for _number, _capacity in enumerate(CAPACITIES, 110):
    HEL.add(
        _number,
        f"ACCEPT with {_capacity.name} above the offer",
        "REQ-HEL-6",
        "terms that only one side agreed to",
        partial(refuses_changed_accept, partial(_exceed_offer, _capacity.name)),
    )
HEL.add(
    120,
    "ACCEPT with other reply bytes",
    "REQ-HEL-7",
    "staging of another size than replies",
    partial(refuses_changed_accept, lambda accept, hello: {"reply_bytes": accept.reply_bytes + 8}),
)
HEL.add(
    121,
    "ACCEPT with other tap row bytes",
    "REQ-HEL-7",
    "taps of another size",
    partial(refuses_changed_accept, lambda accept, hello: {"tap_row_bytes": accept.tap_row_bytes + 2}),
)
HEL.add(
    122,
    "ACCEPT of another wire version",
    "REQ-HEL-4",
    "a silent upgrade",
    partial(refuses_changed_accept, lambda accept, hello: {"wire_version": max(hello.wire_versions) + 1}),
)
HEL.add(
    123,
    "ACCEPT with another compatibility hash",
    "REQ-HEL-10",
    "an answer to another verifier",
    partial(refuses_changed_accept, lambda accept, hello: {"compat_hash": bytes(32)}),
)
HEL.add(
    124,
    "ACCEPT with a capability that was not offered",
    "REQ-HEL-5",
    "a feature that only one side has",
    partial(refuses_changed_accept, lambda accept, hello: {"capabilities": 1 << 40}),
)


def _connects_at_once(hello: Hello, harness: VerifierHarness) -> None:
    """Require that the verifier accepts an answer to ``hello``, without having sent another HELLO."""
    harness.connect_and_run_round()
    if harness.drafter.hello is None or harness.drafter.hello.serial != hello.serial:
        raise CaseFailed("no other HELLO", "another HELLO", actual_frame=harness.drafter.hello_frame)


def _drops_stale_accept(change: Callable[[Accept], dict[str, Any]], harness: VerifierHarness) -> None:
    """Require that an ACCEPT for another HELLO is dropped, and that the right ACCEPT still works."""
    hello = harness.drafter.current_hello()
    accept = harness.drafter.make_accept(hello)
    harness.wire.send_message(replace(accept, **change(accept)))
    _connects_at_once(hello, harness)


HEL.add(
    130,
    "ACCEPT of an older HELLO",
    "REQ-HEL-10",
    "an answer that is taken for another one's",
    partial(_drops_stale_accept, lambda accept: {"serial": (accept.serial - 1) % 2**32, "epoch": accept.epoch ^ 1}),
)
HEL.add(
    131,
    "ACCEPT for another process",
    "REQ-HEL-10",
    "an answer that is taken for another one's",
    partial(
        _drops_stale_accept, lambda accept: {"verifier_epoch": accept.verifier_epoch ^ 1, "epoch": accept.epoch ^ 1}
    ),
)


@HEL.case(132, "ACCEPT with fields out of range is dropped", "REQ-HEL-9", bug="an absurd limit that is agreed to")
def accept_out_of_range(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    accept = replace(harness.drafter.make_accept(hello), epoch=harness.drafter.epoch ^ 1)
    for name, value in (("heartbeat_ms", 0), ("step_deadline_ms", 600_001), ("checksum_kind", 0), ("max_in_flight", 1)):
        harness.wire.send(encode_unchecked(accept, {field_index(Accept, name): value}))
    harness.connect_and_run_round()


@HEL.case(133, "REJECT, then a drafter that accepts", "REQ-LIF-1", bug="a verifier that gives up for ever")
def retries_after_reject(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    harness.drafter.reject(hello, E.INCOMPATIBLE, "vocab_size", ("1", "2"))
    expect_no_session_until_restart(harness)


@HEL.case(134, "REJECT of an older HELLO is dropped", "REQ-HEL-10", bug="an answer that is taken for another one's")
def stale_reject(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    harness.wire.send_message(
        Reject(harness.drafter.epoch, hello.epoch, (hello.serial - 1) % 2**32, E.INCOMPATIBLE, "", "", "")
    )
    _connects_at_once(hello, harness)


@HEL.case(135, "frames before ACCEPT", "REQ-LIF-2", bug="slots without negotiated limits")
def frames_before_accept(harness: VerifierHarness) -> None:
    harness.drafter.current_hello()
    key = Key(0, 1, 1)
    harness.wire.send(
        raw_frame(MessageType.ROW, EMPTY_CONTROL, key), raw_frame(MessageType.COMPLETION, EMPTY_CONTROL, key)
    )
    harness.wire.send_message(Ping(harness.drafter.epoch, 1))
    harness.wire.send_message(Drain(harness.drafter.epoch, 1000))
    harness.connect_and_run_round()


@HEL.case(136, "a restarted drafter is found again", "REQ-LIF-4", bug="sessions of a process that is gone")
def reconnects_after_restart(harness: VerifierHarness) -> None:
    serials = []
    for _ in range(3):
        harness.connect_and_run_round()
        serials.append(harness.drafter.restart().serial)
    if len(set(serials)) != 3:
        raise CaseFailed("a new serial with each HELLO", str(serials))
    harness.drafter.epoch ^= 0xFF
    harness.connect_and_run_round()


@HEL.case(137, "no answer for 10 s", "REQ-HEL-12", bug="waiting for ever", level=Level.SHOULD, tags=("slow",))
def repeats_unanswered_hello(harness: VerifierHarness) -> None:
    first_hello = harness.drafter.current_hello()
    second_hello = harness.drafter.await_hello(HELLO_RETRY_TIMEOUT_MS)
    if second_hello.serial == first_hello.serial:
        raise CaseFailed("a new serial", str(second_hello.serial))
    harness.connect_and_run_round()


@VER.case(100, "a drafter of version 1 only", "REQ-VER-1", bug="a v1 drafter that is talked to in v2")
def reject_of_version(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    harness.drafter.reject(hello, E.BAD_VERSION, "HELLO.wire_versions")
    expect_no_session_until_restart(harness)


@VER.case(101, "ACCEPT of version 3", "REQ-HEL-4", bug="a silent upgrade")
def accept_of_version_3(harness: VerifierHarness) -> None:
    refuses_changed_accept(lambda accept, hello: {"wire_version": 0x0300}, harness)


@VER.case(102, "ACCEPT of version 1", "REQ-HEL-4", bug="a silent downgrade")
def accept_of_version_1(harness: VerifierHarness) -> None:
    refuses_changed_accept(lambda accept, hello: {"wire_version": 0x0100}, harness)
