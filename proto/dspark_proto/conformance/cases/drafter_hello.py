"""Conformance cases for a drafter's handshake (family HEL) and version choice (VER). Spec: SPEC.md 3, 6, 16.

The verifier's HELLO has its *capacities* (limits such as slots and draft depth), `compat` (the model identities that
must match), and an *epoch* and *serial* that identify its process and this attempt. The drafter answers with REJECT, or
with ACCEPT and the minimum of each capacity. *Taps* are the target's hidden states.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...frame import encode_frame
from ...hello import CAPACITIES, Accept, Compatibility, Hello, Reject
from ...limits import AUTH_NONCE_BYTES
from ...messages import Completion, Drain, ErrorMessage, Ping, Row
from ...negotiation import hello_message
from ...prefix import Key
from ...registry import Checksum, DraftLayout, Dtype, ErrorCode, Lane, MessageType, Representation, Scope
from ..as_verifier import DrafterUnderTest
from ..forge import NEWER_TYPE, changed, patched, position_of, raw_frame, with_values
from ..record import CaseFamily, Level, Role
from ..verdicts import Unmet

HEL = CaseFamily("HEL", Role.DRAFTER)
VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode


@HEL.case(1, "HELLO is accepted, and a round follows", "REQ-HEL-10", bug="no answer, or one to another HELLO")
def happy(t: DrafterUnderTest) -> None:
    accept = t.hello()
    if accept.compat_hash != sha256(t.facts.compatibility.encoded()).digest():
        raise Unmet("the compatibility hash of the HELLO", accept.compat_hash.hex())
    t.open()
    t.round()


@HEL.case(
    2,
    "ACCEPT echoes epoch and serial of each HELLO",
    "REQ-HEL-10",
    bug="an answer that cannot be told from an older one",
)
def echo(t: DrafterUnderTest) -> None:
    for epoch in (1, 2**64 - 1, 7):
        t.wire.epoch = epoch
        t.hello()


def _agrees_on_minimum(name: str, t: DrafterUnderTest) -> None:
    """Offer the lowest and the highest value of one capacity, and require the minimum of both sides in ACCEPT."""
    default_agreed_value = getattr(t.hello(), name)
    field = next(capacity for capacity in CAPACITIES if capacity.name == name)
    for value in (field.minimum, field.maximum):
        parameters = changed(t.handshake.parameters(), **{name: value})
        t.handshake.serial += 1
        answer = t.handshake.answer_to(hello_message(parameters, t.handshake.serial))
        if isinstance(answer, Reject):
            raise Unmet("ACCEPT", f"REJECT {answer.code.name}")
        agreed_value = getattr(answer, name)
        if agreed_value > value or (value == field.minimum and agreed_value != value):
            raise Unmet(f"{name} at most {value}", str(agreed_value))
        if value == field.maximum and agreed_value < default_agreed_value:
            raise Unmet(f"{name} at least {default_agreed_value}", str(agreed_value))
        # Each drafted row has a 16-byte record, and 8 bytes per entry.
        if answer.reply_bytes != answer.max_depth * (16 + 8 * answer.max_support):
            raise Unmet("reply bytes that follow from depth and support", str(answer.reply_bytes))


for _number, _capacity in enumerate(CAPACITIES, 3):
    HEL.add(
        _number,
        f"{_capacity.name}: the minimum of both sides",
        "REQ-HEL-6",
        "a capacity taken from one side",
        partial(_agrees_on_minimum, _capacity.name),
    )


@HEL.case(
    10, "ACCEPT has the tap row bytes that follow from HELLO", "REQ-HEL-7", bug="sizes that the two sides compute apart"
)
def tap_bytes(t: DrafterUnderTest) -> None:
    expected_bytes = t.facts.compatibility.tap_row_bytes
    for offer in ({"heartbeat_ms": 1}, {"checksums": 0b01}, {}):  # the first connection expires after 60 ms
        accept = t.hello(**offer)
        if accept.tap_row_bytes != expected_bytes:
            raise Unmet(f"{expected_bytes} tap row bytes", str(accept.tap_row_bytes))


_OTHER_VALUE_OF: dict[str, Any] = {
    "vocab_size": lambda c: c.vocab_size + 1,
    "token_map_hash": lambda c: bytes(32),
    "draft_identity": lambda c: c.draft_identity[:90] + "x",
    "target_identity": lambda c: c.target_identity[:90] + "x",
    "tokenizer_hash": lambda c: bytes(32),
    "tap_layers": lambda c: (*c.tap_layers[:-1], (c.tap_layers[-1] + 1) % 2**16),
    "tap_dtype": lambda c: Dtype.FP32 if c.tap_dtype is Dtype.BF16 else Dtype.BF16,
    "tap_width": lambda c: c.tap_width + 1,
    "draft_layout": lambda c: DraftLayout.ADAPTED if c.draft_layout is DraftLayout.NATIVE else DraftLayout.NATIVE,
    "lanes": lambda c: c.lanes ^ 1 << (Lane.GREEDY - 1) or 1,
    "wire_major": lambda c: 3,
}
"""Maps each field of `compat` to a function that returns a different value for it."""


def _hello_with(t: DrafterUnderTest, compatibility: Compatibility) -> Hello:
    encoded = compatibility.encoded()
    return t.handshake.offer(compat=encoded, compat_hash=sha256(encoded).digest())


def _rejects_incompatible(name: str, t: DrafterUnderTest) -> None:
    """Change one field of `compat`, and require a REJECT with its name and both values.

    A valid HELLO must then work.
    """
    compatibility = t.facts.compatibility
    if name.startswith("tap_"):
        t.require(t.facts.compatibility.reads_taps, "drafting from taps")
    incompatible = replace(compatibility, **{name: _OTHER_VALUE_OF[name](compatibility)})
    reject = t.rejected(_hello_with(t, incompatible), E.INCOMPATIBLE)
    if reject.field != name or not reject.drafter_value or not reject.verifier_value:
        raise Unmet(f"field {name} with both values", f"{reject.field} {reject.drafter_value} {reject.verifier_value}")
    if reject.drafter_value == reject.verifier_value:
        raise Unmet("two different values", reject.drafter_value)
    t.hello()


for _number, _name in enumerate(_OTHER_VALUE_OF, 11):
    HEL.add(
        _number,
        f"another {_name} is rejected by name",
        "REQ-HEL-3",
        "drafting for another model, or a refusal that nobody can act on",
        partial(_rejects_incompatible, _name),
    )


@HEL.case(30, "a hash that is not that of compat", "REQ-HEL-1", bug="trusting a declared hash")
def wrong_hash(t: DrafterUnderTest) -> None:
    t.rejected(t.handshake.offer(compat_hash=bytes(32)), E.BAD_FIELD)
    incompatible = replace(t.facts.compatibility, vocab_size=t.facts.compatibility.vocab_size + 1)
    valid_hash = sha256(t.facts.compatibility.encoded()).digest()
    t.rejected(t.handshake.offer(compat=incompatible.encoded(), compat_hash=valid_hash), E.BAD_FIELD)
    t.hello()


@HEL.case(31, "compat that is not canonical", "REQ-HEL-2", bug="decoding foreign bytes loosely")
def loose_compat(t: DrafterUnderTest) -> None:
    for compat, code in ((b"\xc1", E.NONCANONICAL), (b"\x90", E.BAD_FIELD), (b"\x80", E.NONCANONICAL)):
        t.rejected(t.handshake.offer(compat=compat, compat_hash=sha256(compat).digest()), code)
    t.hello()


@HEL.case(
    32, "unknown capability bits are ignored", "REQ-HEL-5", bug="refusing what a newer peer offers, or agreeing to it"
)
def capabilities(t: DrafterUnderTest) -> None:
    accept = t.hello(capabilities=2**63 | 2**40)
    if accept.capabilities:
        raise Unmet("capabilities 0", str(accept.capabilities))


@HEL.case(
    33, "unknown checksum bits are ignored", "REQ-HEL-5", bug="refusing what a newer peer offers, or agreeing to it"
)
def checksum_bits(t: DrafterUnderTest) -> None:
    t.hello(checksums=2**15 | 0b11)
    t.open()
    t.round()


def _chooses_checksum(mask: int, kind: Checksum, t: DrafterUnderTest) -> None:
    accept = t.hello(checksums=mask)
    if accept.checksum_kind is not kind:
        raise Unmet(kind.name, accept.checksum_kind.name)
    t.open()
    t.round()


HEL.add(
    34,
    "CRC32C when it is all that is common",
    "REQ-HEL-8",
    "a mandatory checksum that is not implemented",
    partial(_chooses_checksum, 0b01, Checksum.CRC32C),
)
HEL.add(
    35,
    "XXH3-64 when both know it",
    "REQ-HEL-8",
    "another choice than the standard's",
    partial(_chooses_checksum, 0b11, Checksum.XXH3_64),
)


@HEL.case(36, "no common checksum", "REQ-HEL-8", bug="going on without checksums")
def no_checksum(t: DrafterUnderTest) -> None:
    t.rejected(t.handshake.offer(checksums=2**14), E.NO_COMMON_CHECKSUM)
    t.hello()


@HEL.case(
    37, "reply bytes that do not follow from the capacities", "REQ-HEL-7", bug="staging of another size than replies"
)
def reply_bytes(t: DrafterUnderTest) -> None:
    valid_bytes = t.handshake.offer().reply_bytes
    for wrong_bytes in (0, valid_bytes - 1, valid_bytes + 4, 2**32 - 1):
        t.rejected(t.handshake.offer(reply_bytes=wrong_bytes), E.BAD_NEGOTIATION)
    t.hello()


@HEL.case(38, "auth that this version does not have", "REQ-HEL-11", bug="ignoring a secret that the peer relies on")
def auth(t: DrafterUnderTest) -> None:
    t.require(not t.facts.secret, "connections without a secret")
    for value in (b"\0", b"secret", bytes(64)):
        t.rejected(t.handshake.offer(auth=value), E.AUTH_UNSUPPORTED)
    t.hello()


def _drops_out_of_range_hello(name: str, value: int, t: DrafterUnderTest) -> None:
    """Require that a HELLO with a field out of range is only counted, and that the connection goes on."""
    t.hello()
    t.open()
    hello = t.handshake.offer()
    t.drops(E.BAD_FIELD, with_values(hello, {position_of(Hello, name): value}))
    t.alive()


for _number, _name, _value, _requirement in (
    (40, "heartbeat_ms", 0, "REQ-HEL-9"),
    (41, "heartbeat_ms", 600_001, "REQ-HEL-9"),
    (42, "step_deadline_ms", 0, "REQ-HEL-9"),
    (43, "step_deadline_ms", 600_001, "REQ-HEL-9"),
    (44, "max_slots", 0, "REQ-LIM-1"),
    (45, "max_slots", 1025, "REQ-LIM-1"),
    (46, "max_depth", 0, "REQ-LIM-1"),
    (47, "max_depth", 33, "REQ-LIM-1"),
    (48, "max_support", 257, "REQ-LIM-1"),
    (49, "max_in_flight", 1, "REQ-LIM-1"),
    (50, "checksums", 0, "REQ-CRC-4"),
):
    HEL.add(
        _number,
        f"HELLO with {_name} {_value}",
        _requirement,
        "an absurd limit that is agreed to",
        partial(_drops_out_of_range_hello, _name, _value),
    )


@HEL.case(
    60,
    "HELLO on a live connection ends it first",
    "REQ-LIF-4",
    bug="slots and replies of the old connection that live on",
)
def second_hello(t: DrafterUnderTest) -> None:
    t.hello()
    old = t.open()
    t.round()
    key = old.key
    t.hello()
    t.probe.holds_nothing()
    t.drops(E.SLOT_NOT_OPEN, raw_frame(MessageType.COMMIT, b"\x90", key))
    t.open()
    t.round()


@HEL.case(61, "credit starts again with each HELLO", "REQ-LIF-4", bug="credit of the old connection that lives on")
def credit_again(t: DrafterUnderTest) -> None:
    for _ in range(3):
        accept = t.hello()
        t.open(prompt=0)
        t.context(0, min(accept.context_credit_rows, 8))
        t.alive()


@HEL.case(62, "a REJECT leaves no connection behind", "REQ-LIF-2", bug="slots for a verifier that was refused")
def after_reject(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    t.rejected(t.handshake.offer(auth=b"x"), E.AUTH_FAILED if t.facts.secret else E.AUTH_UNSUPPORTED)
    t.probe.is_disconnected()


@HEL.case(63, "frames before HELLO are dropped", "REQ-LIF-3", bug="a slot without negotiated limits")
def early(t: DrafterUnderTest) -> None:
    for kind in (MessageType.OPEN, MessageType.STEP, MessageType.RESET):
        t.wire.send(raw_frame(kind, b"\x90", Key(0, 1)))
    nonce = bytes(AUTH_NONCE_BYTES) if t.facts.secret else b""
    answer_type = MessageType.CHALLENGE if t.facts.secret else MessageType.ACCEPT
    t.wire.send(hello_frame := bytes(encode_frame(t.handshake.offer(auth=nonce))))
    earlier_messages = []
    while True:
        frame, _ = t.wire.next(answer_type.name)
        if frame.message.TYPE is answer_type:
            break
        earlier_messages.append(frame.message)
    if any(
        not isinstance(message, ErrorMessage) or message.scope is not Scope.CONNECTION for message in earlier_messages
    ):
        raise Unmet(f"nothing but ERROR HELLO_REQUIRED before {answer_type.name}", str(earlier_messages), hello_frame)
    t.hello()
    t.probe.holds_nothing()


@HEL.case(
    64,
    "the first frame before HELLO gets ERROR HELLO_REQUIRED, once",
    "REQ-LIF-3",
    bug="a verifier that never learns of a restart",
    level=Level.SHOULD,
)
def told_once(t: DrafterUnderTest) -> None:
    ping = encode_frame(Ping(t.wire.epoch, 1))
    t.wire.send(ping)
    frame, raw = t.wire.expect(ErrorMessage, "ERROR HELLO_REQUIRED")
    error = frame.message
    assert isinstance(error, ErrorMessage)
    if (error.code, error.scope) != (E.HELLO_REQUIRED, Scope.CONNECTION):
        raise Unmet("HELLO_REQUIRED with scope CONNECTION", f"{error.code.name} {error.scope.name}", actual_frame=raw)
    t.wire.send(ping, ping)
    t.hello()


@HEL.case(
    65, "messages of the other direction", "REQ-LIF-1", bug="a state machine that takes messages from the wrong side"
)
def wrong_side(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    key = t.slots[0].key
    t.drops(E.UNEXPECTED_MESSAGE, encode_frame(Drain(t.wire.epoch, 1000)))
    row = Row(1, t.wire.epoch, 0, 1, 1, 16, Representation.SPARSE, ())
    completion = Completion(1, t.wire.epoch, 0, 0, bytes(8), 0, 0, 0, bytes(8))
    t.drops(E.UNEXPECTED_MESSAGE, encode_frame(row, key), encode_frame(completion, key))
    reject = Reject(1, t.wire.epoch, 1, E.INCOMPATIBLE, "", "", "")
    t.drops(E.UNEXPECTED_MESSAGE, encode_frame(reject))
    t.alive()


@HEL.case(66, "the epoch stays the same in one process", "REQ-HEL-10", bug="an epoch that changes with each HELLO")
def epoch(t: DrafterUnderTest) -> None:
    epochs = {t.hello().epoch for _ in range(3)}
    if len(epochs) != 1:
        raise Unmet("one epoch", str(epochs))


def _rejects_versions(versions: tuple[int, ...], t: DrafterUnderTest) -> None:
    """Offer ``versions`` in a HELLO that is otherwise of version 2, and require a REJECT.

    A drafter that also speaks version 1 finds such a HELLO incompatible (REQ-HEL-15).
    """
    speaks_offered_version = t.facts.version_1 and 0x0100 in versions
    t.rejected(t.handshake.offer(wire_versions=versions), E.INCOMPATIBLE if speaks_offered_version else E.BAD_VERSION)
    t.hello()


for _number, _title, _offered in (
    (1, "a version 1 verifier", (0x0100,)),
    (2, "a version 3 verifier", (0x0300,)),
    (4, "8 unknown versions", tuple(range(0x0900, 0x0908))),
    (5, "version 0", (0,)),
):
    VER.add(
        _number,
        f"{_title} is rejected",
        "REQ-HEL-4",
        "a silent upgrade or downgrade",
        partial(_rejects_versions, _offered),
    )


@VER.case(3, "a verifier of a later minor version only is rejected", "REQ-HEL-4", bug="a silent upgrade or downgrade")
def later_minor(t: DrafterUnderTest) -> None:
    """Offer only the minor version after the drafter's latest: 2.1 to a drafter of 2.0, and 2.2 to one of 2.1."""
    unsupported_version = 0x0201
    for version in (0x0201, 0x0202):
        answer = t.handshake.answer_to(t.handshake.offer(wire_versions=(version,)))
        if isinstance(answer, Accept) and answer.wire_version == version:
            unsupported_version = version + 1
    _rejects_versions((unsupported_version,), t)


@VER.case(6, "2.0 among others is chosen", "REQ-HEL-4", bug="a silent upgrade or downgrade")
def among(t: DrafterUnderTest) -> None:
    t.require(not t.facts.compatibility.reads_tokens, "version 2.0")
    for versions in ((0x0300, 0x0200), (0x0200, 0x0100), (0x0100, 0x0200, 0x0203, 0x0300)):
        accept = t.hello(wire_versions=versions)
        if accept.wire_version != 0x0200:
            raise Unmet("version 0x0200", hex(accept.wire_version))
    t.open()
    t.round()


@VER.case(7, "HELLO in another major version's frame", "REQ-PFX-4", bug="decoding the frame of another version")
def major(t: DrafterUnderTest) -> None:
    t.hello()
    t.drops(E.BAD_VERSION, patched(bytes(encode_frame(t.handshake.offer())), "major", 1))


@VER.case(8, "HELLO with another minor version in the prefix", "REQ-PFX-4", bug="refusing a newer minor version")
def minor(t: DrafterUnderTest) -> None:
    answer = t.handshake.answer_to(t.handshake.offer(), lambda hello: patched(bytes(encode_frame(hello)), "minor", 3))
    if isinstance(answer, Reject):
        raise Unmet("ACCEPT", f"REJECT {answer.code.name}")


@VER.case(9, "a newer message type is a counted drop", "REQ-VER-1", bug="an unknown type that ends the connection")
def newer_type(t: DrafterUnderTest) -> None:
    t.hello()
    t.open()
    ping = bytes(encode_frame(Ping(t.wire.epoch, 1)))
    t.drops(E.UNKNOWN_TYPE, patched(ping, "type", NEWER_TYPE), patched(ping, "type", 64))
    t.alive()
