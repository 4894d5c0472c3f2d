"""Conformance cases (family VER) for drafters that speak wire version 1 as well as 2. Spec: SPEC.md 6, 7.9, 16.

Version 1 allows only the greedy lane. Its replies hold a 16-byte *record* with each drafted token, and no rows. HELLO's
field `compat` holds the model identities that both sides must share. These cases are skipped unless the drafter's facts
file, which describes it to the harness, declares version 1.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...frame import encode_frame
from ...hello import Accept, Hello
from ...messages import Ping
from ...negotiation import compatibility_for, hello_message
from ...registry import ErrorCode, Lane, SupportPolicy, WireVersion
from ..as_verifier.steps import run_round_and_retry
from ..as_verifier.under_test import DrafterHarness
from ..forge import patch_prefix
from ..judging import expect_equal
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed

VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode
V1 = WireVersion.V1_0
V2 = WireVersion.V2_0


def _make_v1_hello(harness: DrafterHarness, **changes: Any) -> Hello:
    """Build a HELLO of version 1. ``changes`` overrides its fields."""
    harness.skip_unless(harness.facts.version_1, "version 1")
    harness.handshake.serial += 1
    return replace(hello_message(harness.handshake.parameters(), harness.handshake.serial, V1), **changes)


def _connect_version_1(harness: DrafterHarness, **changes: Any) -> Accept:
    accept = harness.handshake.expect_accept(_make_v1_hello(harness, **changes))
    expect_equal("ACCEPT version", hex(V1), hex(accept.wire_version))
    return accept


def _v1_compat_fields(harness: DrafterHarness, **changes: Any) -> dict[str, Any]:
    """Return the HELLO fields for version 1's `compat`, with ``changes`` applied."""
    encoded = replace(compatibility_for(harness.facts.compatibility, V1), **changes).encoded()
    return {"compat": encoded, "compat_hash": sha256(encoded).digest()}


@VER.case(10, "HELLO of version 1 gets version 1", "REQ-HEL-15", bug="a silent upgrade")
def accept_has_version_1(harness: DrafterHarness) -> None:
    hello = _make_v1_hello(harness)
    accept = harness.handshake.expect_accept(hello)
    expect_equal("ACCEPT version", hex(V1), hex(accept.wire_version))
    expect_equal("compatibility hash", hello.compat_hash.hex(), accept.compat_hash.hex())
    harness.open_slot()
    harness.run_round()


@VER.case(11, "reply bytes of version 1", "REQ-ONE-1", bug="reply memory for rows that never come")
def accept_has_v1_sizes(harness: DrafterHarness) -> None:
    accept = _connect_version_1(harness)
    expect_equal("reply bytes", 16 * accept.max_depth, accept.reply_bytes)
    expect_equal("tap row bytes", harness.facts.compatibility.tap_row_bytes, accept.tap_row_bytes)


@VER.case(12, "capabilities of a HELLO of version 1 are ignored", "REQ-ONE-1", bug="dense rows where there are no rows")
def capabilities_are_ignored(harness: DrafterHarness) -> None:
    expect_equal("capabilities", 0, _connect_version_1(harness, capabilities=1 | 1 << 40).capabilities)
    harness.open_slot()
    harness.run_round()


def _rejects_incompatible(
    field: str, changes: dict[str, Any], versions: tuple[int, ...], harness: DrafterHarness
) -> None:
    """Offer ``versions`` with a changed `compat` of version 1, and require a REJECT that names ``field``."""
    hello = _make_v1_hello(harness, wire_versions=tuple(map(int, versions)), **_v1_compat_fields(harness, **changes))
    expect_equal("the field that differs", field, harness.expect_reject(hello, E.INCOMPATIBLE).field)
    _connect_version_1(harness)


@VER.case(13, "compat of version 1 with every lane", "REQ-ONE-1", bug="lanes that version 1 does not have")
def compat_with_all_lanes(harness: DrafterHarness) -> None:
    _rejects_incompatible("lanes", {"lanes": 0b111}, (V1,), harness)


@VER.case(14, "compat of version 1 with wire major 2", "REQ-ONE-1", bug="a major that nobody compares")
def compat_with_major_2(harness: DrafterHarness) -> None:
    _rejects_incompatible("wire_major", {"wire_major": 2}, (V1,), harness)


@VER.case(15, "compat of version 1 where both versions are listed", "REQ-HEL-15", bug="a downgrade by compat")
def compat_1_with_both_versions(harness: DrafterHarness) -> None:
    _rejects_incompatible("lanes", {}, (V1, V2), harness)


@VER.case(16, "rounds of version 1 are records alone", "REQ-ONE-3", bug="rows in a version that has none")
def v1_rounds(harness: DrafterHarness) -> None:
    _connect_version_1(harness)
    harness.open_slot()
    for accept in (0, 2, 5, 1):
        harness.run_round(accept=accept)
    harness.send_commit(accepted=1)
    harness.run_round(accept=None, tap_rows=0)


@VER.case(17, "a retry in version 1", "REQ-STP-7", bug="drafts that are made again")
def retry_gets_same_bytes(harness: DrafterHarness) -> None:
    _connect_version_1(harness)
    harness.open_slot()
    run_round_and_retry(harness)


def _refuses_opens(code: ErrorCode, changes: tuple[dict[str, Any], ...], harness: DrafterHarness) -> None:
    """Send an OPEN for each set of changed fields, and require that each is refused with ``code``."""
    _connect_version_1(harness)
    for field_changes in changes:
        message, key = harness.make.open_message(**field_changes)
        harness.expect_error(code, encode_frame(message, key), key)
    harness.probe.expect_no_resources()
    harness.open_slot()
    harness.run_round()


_OTHER_LANES = tuple({"lane": lane, "draft_temperature_micro": 0} for lane in (Lane.RATIO, Lane.MATCH))
_OTHER_SUPPORTS = tuple({"support": support} for support in (SupportPolicy.K16, SupportPolicy.DENSE))
for _number, _title, _code, _open_changes in (
    (18, "another lane than greedy", E.LANE_MISMATCH, _OTHER_LANES),
    (19, "a draft temperature", E.LANE_MISMATCH, ({"draft_temperature_micro": 1},)),
    (20, "another support than 1", E.SUPPORT_OUT_OF_RANGE, _OTHER_SUPPORTS),
):
    VER.add(
        _number,
        f"OPEN of version 1 with {_title}",
        "REQ-ONE-2",
        "a sampled request in the greedy exchange",
        partial(_refuses_opens, _code, _open_changes),
    )


@VER.case(21, "version 2 after version 1", "REQ-VER-2", bug="a downgrade that lasts for ever")
def v2_after_v1(harness: DrafterHarness) -> None:
    _connect_version_1(harness)
    harness.open_slot()
    harness.run_round()
    expect_equal("ACCEPT version", hex(V2), hex(harness.connect().wire_version))
    harness.open_slot()
    harness.run_round()


@VER.case(22, "version 1 after version 2", "REQ-VER-2", bug="an upgrade that lasts for ever")
def v1_after_v2(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.version_1, "version 1")
    harness.connect_and_open()
    harness.run_round()
    _connect_version_1(harness)
    harness.open_slot()
    harness.run_round()


@VER.case(23, "two verifiers of two versions", "REQ-VER-2", bug="one version for all connections")
def version_per_connection(harness: DrafterHarness) -> None:
    _connect_version_1(harness)
    harness.open_slot()
    harness.run_round()
    second_verifier = harness.open_second_connection()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.connect_and_open()
    for accept in (0, 2):
        second_verifier.run_round(accept=accept)
        harness.run_round(accept=accept)
    second_verifier.close_slot()


@VER.case(24, "the prefix of version 1 is version 2's", "REQ-VER-2", bug="two frame layouts")
def same_prefix_in_both_versions(harness: DrafterHarness) -> None:
    _connect_version_1(harness)
    ping = bytes(encode_frame(Ping(harness.wire.epoch, 1)))
    harness.expect_dropped(E.BAD_VERSION, patch_prefix(ping, "major", 1))
    if harness.probe.ping_barrier():
        raise CaseFailed("PONG alone", "other frames")
