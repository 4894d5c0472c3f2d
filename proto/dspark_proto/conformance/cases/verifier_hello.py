"""Conformance cases for a verifier's handshake (family HEL) and version choice (VER). Spec: SPEC.md 3, 6, 16.

The verifier's HELLO has its *capacities* (limits such as slots and draft depth), `compat` (the model identities that
must match), and an *epoch* and *serial* that identify its process and this attempt. The drafter's ACCEPT may only lower
the capacities. These cases check the HELLO, send invalid or stale answers, and restart the drafter.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...frame import decode_frame
from ...hello import CAPACITIES, Accept, Hello, Reject
from ...messages import Drain, Ping
from ...negotiation import compatibility_of, hello_message
from ...prefix import Key
from ...registry import ErrorCode, MessageType
from ..as_drafter import VerifierUnderTest
from ..forge import position_of, raw_frame, with_values
from ..record import CaseFamily, Level, Role
from ..verdicts import Unmet

HEL = CaseFamily("HEL", Role.VERIFIER)
VER = CaseFamily("VER", Role.VERIFIER)
E = ErrorCode
PATIENCE_MS = 15_000
"""How long the harness waits for a verifier to repeat an unanswered HELLO."""


@HEL.case(100, "HELLO is right", "REQ-HEL-1", bug="a hash or size that does not follow from the fields")
def right_hello(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    expected_hello = hello_message(t.peer.parameters(hello), hello.serial)
    if sha256(hello.compat).digest() != hello.compat_hash:
        raise Unmet("the SHA-256 of compat", hello.compat_hash.hex(), actual_frame=t.peer.hello_frame)
    if compatibility_of(hello).encoded() != hello.compat:
        raise Unmet("canonical compat", hello.compat.hex())
    if (
        not {0x0200, 0x0201, 0x0202} & set(hello.wire_versions)
        or (hello.auth and not t.facts.secret)
        or hello.capabilities >> 8
    ):
        raise Unmet(
            "version 2.0 to 2.2, no auth, no unknown capabilities", f"{hello.wire_versions}, {hello.capabilities:x}"
        )
    if not hello.checksums & 0b01 and expected_hello.checksums & 0b01:
        raise Unmet("the mandatory CRC32C among the checksums", bin(hello.checksums))
    if len({version >> 8 for version in hello.wire_versions}) > 1:
        t.tolerate("HELLO lists versions of more than one major (REQ-HEL-15)")
    t.peer.connect()
    t.serves()


def _serves_within(changes: dict[str, Any], t: VerifierUnderTest) -> None:
    """Accept with lower capacities. The harness fails a verifier that exceeds them."""
    t.peer.connect(**changes)
    for _ in range(3):
        t.serves()


for _number, _title, _changes in (
    (101, "one slot", {"max_slots": 1}),
    (102, "depth 1", {"max_depth": 1}),
    (103, "support 1", {"max_support": 1}),
    (104, "support 16", {"max_support": 16}),
    (106, "CRC32C only", {"checksums": 0b01}),
    (107, "depth 3", {"max_depth": 3}),
):
    HEL.add(
        _number,
        f"a drafter with {_title}",
        "REQ-HEL-6",
        "going beyond what was negotiated",
        partial(_serves_within, _changes),
    )


@HEL.case(105, "a drafter with two rounds in flight", "REQ-HEL-6", bug="going beyond what was negotiated")
def in_flight(t: VerifierUnderTest) -> None:
    t.peer.connect(max_in_flight=2)
    for _ in range(3):
        item = t.await_step()
        t.peer.watch(t.peer.step_ms // 10)
        unanswered = 1 + len(t.peer.waiting())
        if unanswered > 2:
            raise Unmet("at most 2 unanswered rounds", str(unanswered))
        t.answer(item)
    t.serves()


def no_session(t: VerifierUnderTest) -> None:
    """Require that the verifier opens no session for 500 ms. It may send a new HELLO."""
    end_ns = t.link.clock.now_ns() + 500 * 1_000_000
    while t.link.clock.now_ns() < end_ns:
        raw = t.link.receive(50)
        if raw is None:
            continue
        message_type = decode_frame(raw).message.TYPE
        if message_type is MessageType.HELLO:
            break
        if message_type not in (MessageType.ERROR, MessageType.PING):
            raise Unmet("no session", message_type.name, actual_frame=raw)


def bad_accept(change: Callable[[Accept, Hello], dict[str, Any]], t: VerifierUnderTest) -> None:
    """Require that the verifier refuses a changed ACCEPT, and works after the drafter has restarted."""
    hello = t.peer.hello or t.peer.await_hello()
    accept = t.peer.accept_for(hello)
    t.wire.say(replace(accept, **change(accept, hello)))
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


for _number, _capacity in enumerate(CAPACITIES, 110):

    def _exceed_offer(accept: Accept, hello: Hello, name: str = _capacity.name) -> dict[str, Any]:
        return {name: getattr(hello, name) + 1}

    HEL.add(
        _number,
        f"ACCEPT with {_capacity.name} above the offer",
        "REQ-HEL-6",
        "terms that only one side agreed to",
        partial(bad_accept, _exceed_offer),
    )
HEL.add(
    120,
    "ACCEPT with other reply bytes",
    "REQ-HEL-7",
    "staging of another size than replies",
    partial(bad_accept, lambda accept, hello: {"reply_bytes": accept.reply_bytes + 8}),
)
HEL.add(
    121,
    "ACCEPT with other tap row bytes",
    "REQ-HEL-7",
    "taps of another size",
    partial(bad_accept, lambda accept, hello: {"tap_row_bytes": accept.tap_row_bytes + 2}),
)
HEL.add(
    122,
    "ACCEPT of another wire version",
    "REQ-HEL-4",
    "a silent upgrade",
    partial(bad_accept, lambda accept, hello: {"wire_version": max(hello.wire_versions) + 1}),
)
HEL.add(
    123,
    "ACCEPT with another compatibility hash",
    "REQ-HEL-10",
    "an answer to another verifier",
    partial(bad_accept, lambda accept, hello: {"compat_hash": bytes(32)}),
)
HEL.add(
    124,
    "ACCEPT with a capability that was not offered",
    "REQ-HEL-5",
    "a feature that only one side has",
    partial(bad_accept, lambda accept, hello: {"capabilities": 1 << 40}),
)


def _connects_at_once(hello: Hello, t: VerifierUnderTest) -> None:
    """Require that the verifier accepts an answer to ``hello``, without having sent another HELLO."""
    t.peer.connect()
    t.serves()
    if t.peer.hello is None or t.peer.hello.serial != hello.serial:
        raise Unmet("no other HELLO", "another HELLO", actual_frame=t.peer.hello_frame)


def _drops_stale_accept(change: Callable[[Accept], dict[str, Any]], t: VerifierUnderTest) -> None:
    """Require that an ACCEPT for another HELLO is dropped, and that the right ACCEPT still works."""
    hello = t.peer.hello or t.peer.await_hello()
    accept = t.peer.accept_for(hello)
    t.wire.say(replace(accept, **change(accept)))
    _connects_at_once(hello, t)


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
def absurd(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    accept = replace(t.peer.accept_for(hello), epoch=t.peer.epoch ^ 1)
    for name, value in (("heartbeat_ms", 0), ("step_deadline_ms", 600_001), ("checksum_kind", 0), ("max_in_flight", 1)):
        t.wire.send(with_values(accept, {position_of(Accept, name): value}))
    t.peer.connect()
    t.serves()


@HEL.case(133, "REJECT, then a drafter that accepts", "REQ-LIF-1", bug="a verifier that gives up for ever")
def rejected(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    t.wire.say(Reject(t.peer.epoch, hello.epoch, hello.serial, E.INCOMPATIBLE, "vocab_size", "1", "2"))
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


@HEL.case(134, "REJECT of an older HELLO is dropped", "REQ-HEL-10", bug="an answer that is taken for another one's")
def stale_reject(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    t.wire.say(Reject(t.peer.epoch, hello.epoch, (hello.serial - 1) % 2**32, E.INCOMPATIBLE, "", "", ""))
    _connects_at_once(hello, t)


@HEL.case(135, "frames before ACCEPT", "REQ-LIF-2", bug="slots without negotiated limits")
def early(t: VerifierUnderTest) -> None:
    t.peer.hello or t.peer.await_hello()
    key = Key(0, 1, 1)
    t.wire.send(raw_frame(MessageType.ROW, b"\x90", key), raw_frame(MessageType.COMPLETION, b"\x90", key))
    t.wire.say(Ping(t.peer.epoch, 1))
    t.wire.say(Drain(t.peer.epoch, 1000))
    t.peer.connect()
    t.serves()


@HEL.case(136, "a restarted drafter is found again", "REQ-LIF-4", bug="sessions of a process that is gone")
def restarted(t: VerifierUnderTest) -> None:
    serials = []
    for _ in range(3):
        t.peer.connect()
        t.serves()
        serials.append(t.peer.restart().serial)
    if len(set(serials)) != 3:
        raise Unmet("a new serial with each HELLO", str(serials))
    t.peer.epoch ^= 0xFF
    t.peer.connect()
    t.serves()


@HEL.case(137, "no answer for 10 s", "REQ-HEL-12", bug="waiting for ever", level=Level.SHOULD, tags=("slow",))
def no_answer(t: VerifierUnderTest) -> None:
    first_hello = t.peer.hello or t.peer.await_hello()
    second_hello = t.peer.await_hello(PATIENCE_MS)
    if second_hello.serial == first_hello.serial:
        raise Unmet("a new serial", str(second_hello.serial))
    t.peer.connect()
    t.serves()


@VER.case(100, "a drafter of version 1 only", "REQ-VER-1", bug="a v1 drafter that is talked to in v2")
def version_one(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    t.wire.say(Reject(t.peer.epoch, hello.epoch, hello.serial, E.BAD_VERSION, "HELLO.wire_versions", "", ""))
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


VER.add(
    101,
    "ACCEPT of version 3",
    "REQ-HEL-4",
    "a silent upgrade",
    partial(bad_accept, lambda accept, hello: {"wire_version": 0x0300}),
)
VER.add(
    102,
    "ACCEPT of version 1",
    "REQ-HEL-4",
    "a silent downgrade",
    partial(bad_accept, lambda accept, hello: {"wire_version": 0x0100}),
)
