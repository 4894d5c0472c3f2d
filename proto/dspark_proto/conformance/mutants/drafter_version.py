"""Drafters with one planted bug each in supporting both wire versions, which the conformance suite must detect.

Version 1 is for greedy requests, and its ROW replies hold only token ids. Version 2 adds the draft distributions and
further acceptance modes ("lanes"). HELLO lists the verifier's versions and its compatibility fields (`compat`), and
ACCEPT names the version that the drafter chose.

Each mutant filters the frames of a correct drafter. A filter that repairs an invalid frame simulates a missing check.
"""

from collections.abc import Callable
from copy import replace
from hashlib import sha256
from typing import Any

from ...bodies import describe
from ...canonical import decode_canonical
from ...checksums import body_checksum
from ...frame import Frame, encode_frame
from ...hello import Accept, Compatibility, Hello
from ...messages import Completion, Open, Row
from ...negotiation import compatibility_for
from ...registry import Capability, Lane, Representation, SupportPolicy, WireVersion
from ...rows import ReplyLayout
from .. import repairs
from ..blocks import EditableReply
from ..drafted_rows import one_hot, pack
from ..facts import reference_facts
from ..filters import (
    VOCAB_SIZE,
    Filter,
    FilteredPeer,
    FilterTable,
    edit_fields,
    filtered_drafter,
    on_message,
    reencode,
    try_decode,
)
from ..forge import MAJOR_BYTE, patch_prefix, sparse_reply_bytes
from .mutant import MutantTable

V1 = int(WireVersion.V1_0)
V2 = int(WireVersion.V2_0)
_GREEDY_LANE_MASK = 1 << (Lane.GREEDY - 1)
_LAST_HELLO = {"version": V2}
"""The version of the last HELLO on any connection, for the mutant that has one version for all."""


def _is_v1(peer: FilteredPeer) -> bool:
    terms = peer.inner.connection.negotiated
    return terms is not None and terms.tokens_only


def _edit_v1_accept(changes: Callable[[Accept], dict[str, Any]]) -> Filter:
    """Return a filter that changes fields of an ACCEPT of version 1."""
    return edit_fields(Accept, lambda peer, accept: changes(accept) if accept.wire_version == V1 else {})


def _remember_capabilities(peer: FilteredPeer, frame: Frame[Hello]) -> None:
    peer.memory["capabilities"] = frame.message.capabilities & Capability.DENSE_ROWS.mask


def _echo_capabilities(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    return {"capabilities": peer.memory["capabilities"]} if accept.wire_version == V1 else {}


def _hello_fields_for(version: WireVersion) -> dict[str, Any]:
    """Return the fields of a valid HELLO that offers only `version`."""
    compat = compatibility_for(reference_facts().compatibility, version).encoded()
    return {"wire_versions": (int(version),), "compat": compat, "compat_hash": sha256(compat).digest()}


def _repair_compat_field(name: str, valid_value: int) -> Filter:
    """Return a filter that makes one compatibility field of a version 1 HELLO valid."""

    def change(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
        if hello.wire_versions != (V1,):
            return {}
        compatibility = Compatibility.from_values(decode_canonical(hello.compat, "compat"))
        changes: dict[str, Any] = {name: valid_value}
        compat = replace(compatibility, **changes).encoded()
        return {"compat": compat, "compat_hash": sha256(compat).digest()}

    return edit_fields(Hello, change)


def _choose_version_by_compat(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Choose the version that `compat` was written for, instead of the highest that both peers support."""
    is_v1 = hello.compat == _hello_fields_for(WireVersion.V1_0)["compat"] and V1 in hello.wire_versions
    return {"wire_versions": (V1,)} if is_v1 else {}


def _stick_to_version(version: WireVersion) -> Filter:
    """Return a filter that forces every later HELLO to the version `version`, once a HELLO has offered only it."""

    def change(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
        offers_only_version = hello.wire_versions == (int(version),)
        peer.memory["stuck"] = peer.memory.get("stuck") or offers_only_version
        if not peer.memory["stuck"] or offers_only_version:
            return {}
        support = 0 if version is WireVersion.V1_0 else hello.max_support  # version 1 sends no entries
        reply_bytes = sparse_reply_bytes(hello.max_depth, support)
        return {**_hello_fields_for(version), "reply_bytes": reply_bytes, "capabilities": 0}

    return edit_fields(Hello, change)


def _note_version(peer: FilteredPeer, frame: Frame[Hello]) -> None:
    _LAST_HELLO["version"] = max(frame.message.wire_versions)


def _encode_row(peer: FilteredPeer, frame: Frame, block: EditableReply) -> list[bytes]:
    """Encode the ROW with `block` as its contents, and remember the bytes for COMPLETION's checksum."""
    row = frame.message
    layout = block.layout
    assert isinstance(row, Row)
    block.recompute_crcs()
    checksum_kind = row.bodies[0].checksum_kind
    parts = [bytes(block.data[start : start + length]) for start, length in layout.spans(0, layout.depth)]
    shapes = [shape[:4] for shape in layout.shapes(layout.depth)]  # each body's kind, dtype, rows and entries
    descriptors = tuple(describe(*shape, part, checksum_kind) for shape, part in zip(shapes, parts, strict=True))
    peer.memory["block"] = bytes(block.data)
    new_row = replace(row, representation=layout.representation, bodies=descriptors)
    return [bytes(encode_frame(new_row, frame.prefix.key, parts))]


def _edit_v1_replies(change: Callable[[FilteredPeer, Frame], EditableReply | None]) -> Filter:
    """Return a filter that replaces the contents of version 1 ROWs, and makes each COMPLETION match."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None:
            return [raw]
        message = frame.message
        if isinstance(message, Row) and message.representation is Representation.TOKENS:
            block = change(peer, frame)
            return [raw] if block is None else _encode_row(peer, frame, block)
        if isinstance(message, Completion) and "block" in peer.memory:
            block_bytes = peer.memory.pop("block")
            checksum = body_checksum(peer.inner.connection.negotiated.checksum, block_bytes)
            return [reencode(frame, replace(message, reply_bytes=len(block_bytes), reply_checksum=checksum))]
        return [raw]

    return apply


def _as_sparse(peer: FilteredPeer, frame: Frame) -> EditableReply:
    """Return the reply in the format of version 2, with a one-hot distribution for each token."""
    row = frame.message
    records = bytes(frame.bodies[0])
    assert isinstance(row, Row)
    tokens = [int.from_bytes(records[offset : offset + 4], "little") for offset in range(0, len(records), 16)]
    packed = pack([one_hot(token) for token in tokens], support=1, vocab_size=VOCAB_SIZE)
    return EditableReply(bytearray(records + packed.ids + packed.q), ReplyLayout(row.depth, 1), VOCAB_SIZE)


def _use_last_version(peer: FilteredPeer, frame: Frame) -> EditableReply | None:
    """Reply in the format of version 2 if the last HELLO of any connection asked for that version."""
    return _as_sparse(peer, frame) if _LAST_HELLO["version"] == V2 else None


def _redraft_on_retry(peer: FilteredPeer, frame: Frame) -> EditableReply | None:
    """Change the first token of a reply that has been sent before."""
    row = frame.message
    answered_keys = peer.memory.setdefault("seen", set())
    assert isinstance(row, Row)
    if frame.prefix.key not in answered_keys:
        answered_keys.add(frame.prefix.key)
        return None
    block = EditableReply(bytearray(frame.bodies[0]), ReplyLayout(row.depth, 1, tokens_only=True), VOCAB_SIZE)
    block.set_token(0, 500)
    return block


def _repair_v1_open(changes: dict[str, Any]) -> Filter:
    """Return a filter that overwrites fields of OPEN with the values that version 1 requires."""
    return edit_fields(Open, lambda peer, opened: changes if _is_v1(peer) else {})


def _repair_temperature(peer: FilteredPeer, open_message: Open) -> dict[str, Any]:
    greedy = _is_v1(peer) and open_message.lane is Lane.GREEDY
    return {"draft_temperature_micro": 0} if greedy else {}


def _accept_v1_prefix(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Accept frames with major version 1 in their prefix on a connection of version 1."""
    is_v1 = _is_v1(peer) and repairs.has_valid_prefix(raw) and raw[MAJOR_BYTE] == 1
    return [patch_prefix(raw, "major", 2) if is_v1 else raw]


_INCOMING: FilterTable = (
    ("v1-any-lanes", "does not compare the lanes of version 1", _repair_compat_field("lanes", _GREEDY_LANE_MASK)),
    ("v1-any-major", "does not compare the wire major of version 1", _repair_compat_field("wire_major", 1)),
    ("v1-by-compat", "takes the version of compat", edit_fields(Hello, _choose_version_by_compat)),
    ("v1-any-lane", "drafts in any lane of version 1", _repair_v1_open({"lane": Lane.GREEDY})),
    ("v1-any-temperature", "drafts at any temperature of version 1", edit_fields(Open, _repair_temperature)),
    ("v1-any-support", "accepts any support in version 1", _repair_v1_open({"support": SupportPolicy.K1})),
    ("v1-for-ever", "stays with version 1", _stick_to_version(WireVersion.V1_0)),
    ("v2-for-ever", "stays with version 2", _stick_to_version(WireVersion.V2_0)),
    ("v1-prefix", "accepts prefixes of major 1 in version 1", _accept_v1_prefix),
)

_OUTGOING: FilterTable = (
    ("v1-upgrades", "reports version 1 as version 2", _edit_v1_accept(lambda accept: {"wire_version": V2})),
    (
        "v1-bytes",
        "has reply bytes of version 2 in version 1",
        _edit_v1_accept(lambda accept: {"reply_bytes": sparse_reply_bytes(accept.max_depth, accept.max_support)}),
    ),
    ("v1-rows", "sends ids and counts in version 1", _edit_v1_replies(_as_sparse)),
    ("v1-redraws", "drafts again on a retry of version 1", _edit_v1_replies(_redraft_on_retry)),
)

MUTANTS: MutantTable = (
    *((name, bug, filtered_drafter(incoming=change)) for name, bug, change in _INCOMING),
    *((name, bug, filtered_drafter(outgoing=change)) for name, bug, change in _OUTGOING),
    (
        "v1-capabilities",
        "has capabilities in version 1",
        filtered_drafter(on_message(Hello, _remember_capabilities), edit_fields(Accept, _echo_capabilities)),
    ),
    (
        "one-version",
        "has one version for all connections",
        filtered_drafter(on_message(Hello, _note_version), _edit_v1_replies(_use_last_version)),
    ),
)
