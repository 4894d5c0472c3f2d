"""Conformance cases for a drafter's handshake (family HEL) and version choice (VER). Spec: SPEC.md 3, 6, 16.

The verifier's HELLO has its *capacities* (limits such as slots and draft depth), `compat` (the model identities that
must match), and an *epoch* and *serial* that identify its process and this attempt. The drafter answers with REJECT, or
with ACCEPT and the minimum of each capacity. Versions are written as 0xMMmm, so 0x0201 is 2.1.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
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
from ..as_verifier.under_test import DrafterHarness
from ..forge import (
    EMPTY_CONTROL,
    INVALID_MSGPACK,
    NEWER_TYPE,
    encode_unchecked,
    field_index,
    patch_prefix,
    raw_frame,
    sparse_reply_bytes,
    with_fields,
)
from ..record import CaseFamily, Level, Role
from ..verdicts import CaseFailed

HEL = CaseFamily("HEL", Role.DRAFTER)
VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode
_CRC32C_BIT = 0b01
_XXH3_BIT = 0b10
"""The bits in HELLO's mask of checksum algorithms."""


@HEL.case(1, "HELLO is accepted, and a round follows", "REQ-HEL-10", bug="no answer, or one to another HELLO")
def valid_handshake(harness: DrafterHarness) -> None:
    accept = harness.connect()
    if accept.compat_hash != sha256(harness.facts.compatibility.encoded()).digest():
        raise CaseFailed("the compatibility hash of the HELLO", accept.compat_hash.hex())
    harness.open_slot()
    harness.run_round()


@HEL.case(
    2,
    "ACCEPT echoes epoch and serial of each HELLO",
    "REQ-HEL-10",
    bug="an answer that cannot be told from an older one",
)
def accept_echoes_hello(harness: DrafterHarness) -> None:
    for epoch in (1, 2**64 - 1, 7):
        harness.wire.epoch = epoch
        harness.connect()


def _agrees_on_minimum(name: str, harness: DrafterHarness) -> None:
    """Offer the lowest and the highest value of one capacity, and require the minimum of both sides in ACCEPT."""
    default_agreed_value = getattr(harness.connect(), name)
    field = next(capacity for capacity in CAPACITIES if capacity.name == name)
    for value in (field.minimum, field.maximum):
        parameters = with_fields(harness.handshake.parameters(), **{name: value})
        harness.handshake.serial += 1
        answer = harness.handshake.send_hello(hello_message(parameters, harness.handshake.serial))
        if isinstance(answer, Reject):
            raise CaseFailed("ACCEPT", f"REJECT {answer.code.name}")
        agreed_value = getattr(answer, name)
        if agreed_value > value or (value == field.minimum and agreed_value != value):
            raise CaseFailed(f"{name} at most {value}", str(agreed_value))
        if value == field.maximum and agreed_value < default_agreed_value:
            raise CaseFailed(f"{name} at least {default_agreed_value}", str(agreed_value))
        if answer.reply_bytes != sparse_reply_bytes(answer.max_depth, answer.max_support):
            raise CaseFailed("reply bytes that follow from depth and support", str(answer.reply_bytes))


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
def accept_has_tap_row_bytes(harness: DrafterHarness) -> None:
    expected_bytes = harness.facts.compatibility.tap_row_bytes
    # With a heartbeat of 1 ms, the first connection expires after 60 ms.
    for offer in ({"heartbeat_ms": 1}, {"checksums": _CRC32C_BIT}, {}):
        accept = harness.connect(**offer)
        if accept.tap_row_bytes != expected_bytes:
            raise CaseFailed(f"{expected_bytes} tap row bytes", str(accept.tap_row_bytes))


# Maps each field of `compat` to a function that takes the drafter's `Compatibility`, and returns a different value.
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
    "lanes": lambda c: c.lanes ^ 1 << (Lane.GREEDY - 1) or 1,  # toggles a bit of the mask, which must not become empty
    "wire_major": lambda c: 3,
}


def _hello_with(harness: DrafterHarness, compatibility: Compatibility) -> Hello:
    encoded = compatibility.encoded()
    return harness.handshake.make_hello(compat=encoded, compat_hash=sha256(encoded).digest())


def _rejects_incompatible(name: str, harness: DrafterHarness) -> None:
    """Change one field of `compat`, and require a REJECT with its name and both values. Then connect normally."""
    compatibility = harness.facts.compatibility
    if name.startswith("tap_"):
        harness.skip_unless(harness.facts.compatibility.reads_taps, "drafting from taps")
    incompatible = replace(compatibility, **{name: _OTHER_VALUE_OF[name](compatibility)})
    reject = harness.expect_reject(_hello_with(harness, incompatible), E.INCOMPATIBLE)
    if reject.field != name or not reject.drafter_value or not reject.verifier_value:
        raise CaseFailed(
            f"field {name} with both values", f"{reject.field} {reject.drafter_value} {reject.verifier_value}"
        )
    if reject.drafter_value == reject.verifier_value:
        raise CaseFailed("two different values", reject.drafter_value)
    harness.connect()


for _number, _name in enumerate(_OTHER_VALUE_OF, 11):
    HEL.add(
        _number,
        f"another {_name} is rejected by name",
        "REQ-HEL-3",
        "drafting for another model, or a refusal that nobody can act on",
        partial(_rejects_incompatible, _name),
    )


@HEL.case(30, "a hash that is not that of compat", "REQ-HEL-1", bug="trusting a declared hash")
def wrong_compat_hash(harness: DrafterHarness) -> None:
    harness.expect_reject(harness.handshake.make_hello(compat_hash=bytes(32)), E.BAD_FIELD)
    incompatible = replace(harness.facts.compatibility, vocab_size=harness.facts.compatibility.vocab_size + 1)
    valid_hash = sha256(harness.facts.compatibility.encoded()).digest()
    harness.expect_reject(
        harness.handshake.make_hello(compat=incompatible.encoded(), compat_hash=valid_hash), E.BAD_FIELD
    )
    harness.connect()


@HEL.case(31, "compat that is not canonical", "REQ-HEL-2", bug="decoding foreign bytes loosely")
def malformed_compat(harness: DrafterHarness) -> None:
    for compat, code in ((INVALID_MSGPACK, E.NONCANONICAL), (EMPTY_CONTROL, E.BAD_FIELD), (b"\x80", E.NONCANONICAL)):
        harness.expect_reject(harness.handshake.make_hello(compat=compat, compat_hash=sha256(compat).digest()), code)
    harness.connect()


@HEL.case(
    32, "unknown capability bits are ignored", "REQ-HEL-5", bug="refusing what a newer peer offers, or agreeing to it"
)
def unknown_capabilities(harness: DrafterHarness) -> None:
    accept = harness.connect(capabilities=2**63 | 2**40)
    if accept.capabilities:
        raise CaseFailed("capabilities 0", str(accept.capabilities))


@HEL.case(
    33, "unknown checksum bits are ignored", "REQ-HEL-5", bug="refusing what a newer peer offers, or agreeing to it"
)
def unknown_checksums(harness: DrafterHarness) -> None:
    harness.connect(checksums=2**15 | _CRC32C_BIT | _XXH3_BIT)
    harness.open_slot()
    harness.run_round()


def _chooses_checksum(mask: int, kind: Checksum, harness: DrafterHarness) -> None:
    accept = harness.connect(checksums=mask)
    if accept.checksum_kind is not kind:
        raise CaseFailed(kind.name, accept.checksum_kind.name)
    harness.open_slot()
    harness.run_round()


HEL.add(
    34,
    "CRC32C when it is all that is common",
    "REQ-HEL-8",
    "a mandatory checksum that is not implemented",
    partial(_chooses_checksum, _CRC32C_BIT, Checksum.CRC32C),
)
HEL.add(
    35,
    "XXH3-64 when both know it",
    "REQ-HEL-8",
    "another choice than the standard's",
    partial(_chooses_checksum, _CRC32C_BIT | _XXH3_BIT, Checksum.XXH3_64),
)


@HEL.case(36, "no common checksum", "REQ-HEL-8", bug="going on without checksums")
def no_common_checksum(harness: DrafterHarness) -> None:
    harness.expect_reject(harness.handshake.make_hello(checksums=2**14), E.NO_COMMON_CHECKSUM)
    harness.connect()


@HEL.case(
    37, "reply bytes that do not follow from the capacities", "REQ-HEL-7", bug="staging of another size than replies"
)
def wrong_reply_bytes(harness: DrafterHarness) -> None:
    valid_bytes = harness.handshake.make_hello().reply_bytes
    for wrong_bytes in (0, valid_bytes - 1, valid_bytes + 4, 2**32 - 1):
        harness.expect_reject(harness.handshake.make_hello(reply_bytes=wrong_bytes), E.BAD_NEGOTIATION)
    harness.connect()


@HEL.case(38, "auth that this version does not have", "REQ-HEL-11", bug="ignoring a secret that the peer relies on")
def unexpected_auth(harness: DrafterHarness) -> None:
    harness.skip_unless(not harness.facts.secret, "connections without a secret")
    for value in (b"\0", b"secret", bytes(64)):
        harness.expect_reject(harness.handshake.make_hello(auth=value), E.AUTH_UNSUPPORTED)
    harness.connect()


def _drops_out_of_range_hello(name: str, value: int, harness: DrafterHarness) -> None:
    """Require that a HELLO with a field out of range is only counted, and that the connection goes on."""
    harness.connect_and_open()
    hello = harness.handshake.make_hello()
    harness.expect_dropped(E.BAD_FIELD, encode_unchecked(hello, {field_index(Hello, name): value}))
    harness.expect_slot_works()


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
def second_hello(harness: DrafterHarness) -> None:
    old_slot = harness.connect_and_open()
    harness.run_round()
    key = old_slot.key
    harness.connect()
    harness.probe.expect_no_resources()
    harness.expect_dropped(E.SLOT_NOT_OPEN, raw_frame(MessageType.COMMIT, EMPTY_CONTROL, key))
    harness.open_slot()
    harness.run_round()


@HEL.case(61, "credit starts again with each HELLO", "REQ-LIF-4", bug="credit of the old connection that lives on")
def credit_restarts(harness: DrafterHarness) -> None:
    for _ in range(3):
        accept = harness.connect()
        harness.open_slot(prompt_rows=0)
        harness.send_context(0, min(accept.context_credit_rows, 8))
        harness.expect_slot_works()


@HEL.case(62, "a REJECT leaves no connection behind", "REQ-LIF-2", bug="slots for a verifier that was refused")
def reject_ends_connection(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    expected_code = E.AUTH_FAILED if harness.facts.secret else E.AUTH_UNSUPPORTED
    harness.expect_reject(harness.handshake.make_hello(auth=b"x"), expected_code)
    harness.probe.expect_disconnected()


@HEL.case(63, "frames before HELLO are dropped", "REQ-LIF-3", bug="a slot without negotiated limits")
def frames_before_hello(harness: DrafterHarness) -> None:
    for kind in (MessageType.OPEN, MessageType.STEP, MessageType.RESET):
        harness.wire.send(raw_frame(kind, EMPTY_CONTROL, Key(0, 1)))
    nonce = bytes(AUTH_NONCE_BYTES) if harness.facts.secret else b""
    answer_type = MessageType.CHALLENGE if harness.facts.secret else MessageType.ACCEPT
    harness.wire.send(hello_frame := bytes(encode_frame(harness.handshake.make_hello(auth=nonce))))
    earlier_messages = []
    while True:
        frame, _ = harness.wire.next_frame(answer_type.name)
        if frame.message.TYPE is answer_type:
            break
        earlier_messages.append(frame.message)
    if any(
        not isinstance(message, ErrorMessage) or message.scope is not Scope.CONNECTION for message in earlier_messages
    ):
        raise CaseFailed(
            f"nothing but ERROR HELLO_REQUIRED before {answer_type.name}", str(earlier_messages), hello_frame
        )
    harness.connect()
    harness.probe.expect_no_resources()


@HEL.case(
    64,
    "the first frame before HELLO gets ERROR HELLO_REQUIRED, once",
    "REQ-LIF-3",
    bug="a verifier that never learns of a restart",
    level=Level.SHOULD,
)
def hello_required_once(harness: DrafterHarness) -> None:
    ping = encode_frame(Ping(harness.wire.epoch, 1))
    harness.wire.send(ping)
    error, raw = harness.wire.expect_message(ErrorMessage, "ERROR HELLO_REQUIRED")
    if (error.code, error.scope) != (E.HELLO_REQUIRED, Scope.CONNECTION):
        raise CaseFailed(
            "HELLO_REQUIRED with scope CONNECTION", f"{error.code.name} {error.scope.name}", actual_frame=raw
        )
    harness.wire.send(ping, ping)
    harness.connect()


@HEL.case(
    65, "messages of the other direction", "REQ-LIF-1", bug="a state machine that takes messages from the wrong side"
)
def wrong_direction(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    key = harness.slots[0].key
    harness.expect_dropped(E.UNEXPECTED_MESSAGE, encode_frame(Drain(harness.wire.epoch, 1000)))
    row = Row(1, harness.wire.epoch, 0, 1, 1, 16, Representation.SPARSE, ())
    completion = Completion(1, harness.wire.epoch, 0, 0, bytes(8), 0, 0, 0, bytes(8))
    harness.expect_dropped(E.UNEXPECTED_MESSAGE, encode_frame(row, key), encode_frame(completion, key))
    reject = Reject(1, harness.wire.epoch, 1, E.INCOMPATIBLE, "", "", "")
    harness.expect_dropped(E.UNEXPECTED_MESSAGE, encode_frame(reject))
    harness.expect_slot_works()


@HEL.case(66, "the epoch stays the same in one process", "REQ-HEL-10", bug="an epoch that changes with each HELLO")
def constant_epoch(harness: DrafterHarness) -> None:
    epochs = {harness.connect().epoch for _ in range(3)}
    if len(epochs) != 1:
        raise CaseFailed("one epoch", str(epochs))


def _rejects_versions(versions: tuple[int, ...], harness: DrafterHarness) -> None:
    """Offer ``versions`` in a HELLO that is otherwise of version 2, and require a REJECT.

    A drafter that also speaks version 1 finds such a HELLO incompatible (REQ-HEL-15).
    """
    speaks_offered_version = harness.facts.version_1 and 0x0100 in versions
    expected_code = E.INCOMPATIBLE if speaks_offered_version else E.BAD_VERSION
    harness.expect_reject(harness.handshake.make_hello(wire_versions=versions), expected_code)
    harness.connect()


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
def later_minor_version(harness: DrafterHarness) -> None:
    """Offer only the minor version after the drafter's latest: 2.1 to a drafter of 2.0, and 2.2 to one of 2.1."""
    unsupported_version = 0x0201
    for version in (0x0201, 0x0202):
        answer = harness.handshake.send_hello(harness.handshake.make_hello(wire_versions=(version,)))
        if isinstance(answer, Accept) and answer.wire_version == version:
            unsupported_version = version + 1
    _rejects_versions((unsupported_version,), harness)


@VER.case(6, "2.0 among others is chosen", "REQ-HEL-4", bug="a silent upgrade or downgrade")
def chooses_version_2_0(harness: DrafterHarness) -> None:
    harness.skip_unless(not harness.facts.compatibility.reads_tokens, "version 2.0")
    for versions in ((0x0300, 0x0200), (0x0200, 0x0100), (0x0100, 0x0200, 0x0203, 0x0300)):
        accept = harness.connect(wire_versions=versions)
        if accept.wire_version != 0x0200:
            raise CaseFailed("version 0x0200", hex(accept.wire_version))
    harness.open_slot()
    harness.run_round()


@VER.case(7, "HELLO in another major version's frame", "REQ-PFX-4", bug="decoding the frame of another version")
def other_major_in_prefix(harness: DrafterHarness) -> None:
    harness.connect()
    harness.expect_dropped(E.BAD_VERSION, patch_prefix(bytes(encode_frame(harness.handshake.make_hello())), "major", 1))


@VER.case(8, "HELLO with another minor version in the prefix", "REQ-PFX-4", bug="refusing a newer minor version")
def other_minor_in_prefix(harness: DrafterHarness) -> None:
    answer = harness.handshake.send_hello(
        harness.handshake.make_hello(), lambda hello: patch_prefix(bytes(encode_frame(hello)), "minor", 3)
    )
    if isinstance(answer, Reject):
        raise CaseFailed("ACCEPT", f"REJECT {answer.code.name}")


@VER.case(9, "a newer message type is a counted drop", "REQ-VER-1", bug="an unknown type that ends the connection")
def newer_type(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    ping = bytes(encode_frame(Ping(harness.wire.epoch, 1)))
    harness.expect_dropped(E.UNKNOWN_TYPE, patch_prefix(ping, "type", NEWER_TYPE), patch_prefix(ping, "type", 64))
    harness.expect_slot_works()
