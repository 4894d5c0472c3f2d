"""Conformance cases (family VER) for drafters that speak wire version 1 as well as 2. Spec: SPEC.md 6, 7.9, 16.

Version 1 allows only the greedy *lane* (acceptance rule). Its replies hold a 16-byte *record* with each drafted token,
and no distributions (*rows*). `compat` holds the model identities in HELLO that both sides must share. These cases are
skipped unless the drafter's facts file declares version 1.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...frame import encode_frame
from ...hello import Accept, Hello
from ...messages import Ping
from ...negotiation import compatibility_for, hello_message
from ...registry import ErrorCode, Lane, SupportPolicy, WireVersion
from ..as_verifier import DrafterUnderTest
from ..forge import patched
from ..judging import same
from ..record import CaseFamily, Role
from ..verdicts import Unmet

VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode
V1 = WireVersion.V1_0
V2 = WireVersion.V2_0


def _offer(t: DrafterUnderTest, **changes: Any) -> Hello:
    """Build a HELLO of version 1. ``changes`` overrides its fields."""
    t.require(t.facts.version_1, "version 1")
    t.handshake.serial += 1
    return replace(hello_message(t.handshake.parameters(), t.handshake.serial, V1), **changes)


def _connect_version_1(t: DrafterUnderTest, **changes: Any) -> Accept:
    accept = t.handshake.greet(_offer(t, **changes))
    same("ACCEPT version", hex(V1), hex(accept.wire_version))
    return accept


def _compat(t: DrafterUnderTest, **changes: Any) -> dict[str, Any]:
    """Return the HELLO fields for version 1's `compat`, with ``changes`` applied."""
    encoded = replace(compatibility_for(t.facts.compatibility, V1), **changes).encoded()
    return {"compat": encoded, "compat_hash": sha256(encoded).digest()}


@VER.case(10, "HELLO of version 1 gets version 1", "REQ-HEL-15", bug="a silent upgrade")
def accepted(t: DrafterUnderTest) -> None:
    hello = _offer(t)
    accept = t.handshake.greet(hello)
    same("ACCEPT version", hex(V1), hex(accept.wire_version))
    same("compatibility hash", hello.compat_hash.hex(), accept.compat_hash.hex())
    t.open()
    t.round()


@VER.case(11, "reply bytes of version 1", "REQ-ONE-1", bug="reply memory for rows that never come")
def reply_bytes(t: DrafterUnderTest) -> None:
    accept = _connect_version_1(t)
    same("reply bytes", 16 * accept.max_depth, accept.reply_bytes)
    same("tap row bytes", t.facts.compatibility.tap_row_bytes, accept.tap_row_bytes)


@VER.case(12, "capabilities of a HELLO of version 1 are ignored", "REQ-ONE-1", bug="dense rows where there are no rows")
def capabilities(t: DrafterUnderTest) -> None:
    same("capabilities", 0, _connect_version_1(t, capabilities=1 | 1 << 40).capabilities)
    t.open()
    t.round()


def _rejects_incompatible(field: str, changes: dict[str, Any], versions: tuple[int, ...], t: DrafterUnderTest) -> None:
    hello = _offer(t, wire_versions=versions, **_compat(t, **changes))
    same("the field that differs", field, t.rejected(hello, E.INCOMPATIBLE).field)
    _connect_version_1(t)


for _number, _title, _requirement, _bug, _field, _changes, _versions in (
    (
        13,
        "compat of version 1 with every lane",
        "REQ-ONE-1",
        "lanes that version 1 does not have",
        "lanes",
        {"lanes": 0b111},
        (V1,),
    ),
    (
        14,
        "compat of version 1 with wire major 2",
        "REQ-ONE-1",
        "a major that nobody compares",
        "wire_major",
        {"wire_major": 2},
        (V1,),
    ),
    (
        15,
        "compat of version 1 where both versions are listed",
        "REQ-HEL-15",
        "a downgrade by compat",
        "lanes",
        {},
        (V1, V2),
    ),
):
    VER.add(
        _number,
        _title,
        _requirement,
        _bug,
        partial(_rejects_incompatible, _field, _changes, tuple(map(int, _versions))),
    )


@VER.case(16, "rounds of version 1 are records alone", "REQ-ONE-3", bug="rows in a version that has none")
def rounds(t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    t.open()
    for accept in (0, 2, 5, 1):
        t.round(accept=accept)
    t.commit(accepted=1)
    t.round(accept=None, tap_rows=0)


@VER.case(17, "a retry in version 1", "REQ-STP-7", bug="drafts that are made again")
def retry(t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    t.open()
    item = t.make.item()
    t.step(item)
    first_reply = t.reply(item)
    t.wire.send(t.make.step_frame(item))
    t.same_bytes(first_reply.frames, t.reply(item).frames)


def _refuses_opens(code: ErrorCode, changes: tuple[dict[str, Any], ...], t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    for field_changes in changes:
        message, key = t.make.open_message(**field_changes)
        t.refuses(code, encode_frame(message, key), key)
    t.probe.holds_nothing()
    t.open()
    t.round()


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
def upgraded(t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    t.open()
    t.round()
    same("ACCEPT version", hex(V2), hex(t.hello().wire_version))
    t.open()
    t.round()


@VER.case(22, "version 1 after version 2", "REQ-VER-2", bug="an upgrade that lasts for ever")
def downgraded(t: DrafterUnderTest) -> None:
    t.require(t.facts.version_1, "version 1")
    t.hello()
    t.open()
    t.round()
    _connect_version_1(t)
    t.open()
    t.round()


@VER.case(23, "two verifiers of two versions", "REQ-VER-2", bug="one version for all connections")
def both(t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    t.open()
    t.round()
    second_verifier = t.second()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.hello()
    second_verifier.open()
    for accept in (0, 2):
        second_verifier.round(accept=accept)
        t.round(accept=accept)
    second_verifier.close()


@VER.case(24, "the prefix of version 1 is version 2's", "REQ-VER-2", bug="two frame layouts")
def one_prefix(t: DrafterUnderTest) -> None:
    _connect_version_1(t)
    ping = bytes(encode_frame(Ping(t.wire.epoch, 1)))
    t.drops(E.BAD_VERSION, patched(ping, "major", 1))
    if t.probe.barrier():
        raise Unmet("PONG alone", "other frames")
