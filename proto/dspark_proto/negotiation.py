"""The rules of the handshake between a verifier and a drafter, as functions without I/O (SPEC.md 6).

The verifier's HELLO offers *compatibility* fields, which identify the models and must equal the drafter's, and
*capacities*, of which both sides take the minimum. The result is the connection's *terms*. A verifier accepts only the
version that it asked for, no term above its offer, and no size that differs from its own calculation.
"""

from copy import replace
from dataclasses import dataclass, fields
from hashlib import sha256
from typing import Final

from .auth import Authentication
from .canonical import decode_canonical
from .errors import LocalProtocolError, RemoteProtocolError
from .hello import CAPACITIES, Accept, Compatibility, Hello
from .limits import BODY_BYTES_MAX, BODY_COUNT_MAX, STEP_ITEMS_MAX, TEXT_BYTES_MAX
from .registry import (
    CHECKSUMS_ALL,
    Capability,
    Checksum,
    Dtype,
    ErrorCode,
    Lane,
    SupportPolicy,
    WireVersion,
    version_text,
)
from .rows import ReplyLayout

_GREEDY_LANE_MASK: Final = 1 << (Lane.GREEDY - 1)

DRAFTER_NEEDS_2_1: Final = "2.1 only: this drafter reads no taps; upgrade the verifier and name the same drafter there"
"""The drafter's text in a REJECT with BAD_VERSION. It has the remedy, which a verifier of 2.0 cannot know."""

VERIFIER_NEEDS_2_1: Final = "2.1 only: this verifier sends no taps"
"""The verifier's own text for such a REJECT, since a drafter of 2.0 leaves that empty."""

DRAFTER_NEEDS_2_2: Final = "2.2 only: this drafter is an MTP head; upgrade the verifier and name the same drafter there"
VERIFIER_NEEDS_2_2: Final = "2.2 only: this verifier sends the tap behind the final norm"
"""The same two texts for version 2.2, which has the tap ``FINAL_NORM``."""

REMARK: Final = "; "
"""The separator between a REJECT's ``verifier_value`` and a remark for the operator."""
REMARK_AFTER: Final = 24
"""The characters of that value that are kept before a remark."""


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The first compatibility field that differs, with both values as text."""

    field: str
    local: str
    peer: str


@dataclass(frozen=True, slots=True)
class HelloParameters:
    """One side's settings for the handshake. ``epoch`` is a random u64 that identifies its process.

    - ``dense_rows`` allows rows over the whole vocabulary. Each reply then needs ``max_depth * vocab_size * 4`` bytes.
      A verifier holds ``max_in_flight`` replies, and a drafter ``max_slots``.
    - ``versions`` comes from :func:`spoken_versions`. A verifier asks for the first, unless its caller names another.
    - ``authentication`` refuses any peer that cannot prove the same secret.
    - ``bare_tokens`` allows a CONTEXT with only token ids. A drafter that offers it takes texts of any length.
    """

    compatibility: Compatibility
    epoch: int
    max_slots: int = 16
    max_depth: int = 8
    max_support: int = 256
    max_in_flight: int = 16
    context_credit_rows: int = 4096
    heartbeat_ms: int = 1000
    step_deadline_ms: int = 1000
    checksums: int = CHECKSUMS_ALL
    dense_rows: bool = False
    versions: tuple[WireVersion, ...] = (WireVersion.V2_0,)
    authentication: Authentication | None = None
    bare_tokens: bool = False

    def __post_init__(self) -> None:
        if not self.versions or not all(isinstance(version, WireVersion) for version in self.versions):
            raise LocalProtocolError(ErrorCode.BAD_VERSION, "HELLO.wire_versions", "name one WireVersion or more")
        if not self.compatibility.reads_taps and set(self.versions) != {WireVersion.V2_1}:
            raise LocalProtocolError(ErrorCode.BAD_VERSION, "HELLO.wire_versions", "without taps, name V2_1 alone")
        if self.compatibility.reads_final_norm and set(self.versions) != {WireVersion.V2_2}:
            raise LocalProtocolError(ErrorCode.BAD_VERSION, "HELLO.wire_versions", "with FINAL_NORM, name V2_2 alone")
        hello_message(self, serial=0)  # only to check the ranges of all fields
        if WireVersion.V1_0 in self.versions and not self.compatibility.lanes & _GREEDY_LANE_MASK:
            raise LocalProtocolError(ErrorCode.LANE_MISMATCH, "HELLO.compat", "version 1 is the greedy lane")
        if self.dense_rows and _dense_row(self.compatibility.vocab_size).body_bytes(1) > BODY_BYTES_MAX:
            raise LocalProtocolError(
                ErrorCode.LIMIT_EXCEEDED, "HELLO.capabilities", "a dense row of this vocabulary needs two frames"
            )

    @property
    def reply_bytes(self) -> int:
        """Bytes of the largest reply that these parameters allow in version 2."""
        return largest_reply(self.max_depth, self.max_support, self.dense_rows, self.compatibility.vocab_size)


@dataclass(frozen=True, slots=True)
class Negotiated:
    """The terms of an accepted connection. ``peer_epoch`` identifies the other process.

    ``tap_row_bytes`` is the size of one position's taps, and ``reply_bytes`` the size of the largest reply. ``lanes``
    is a bit mask of the allowed lanes. :class:`HelloParameters` explains ``dense_rows`` and ``bare_tokens``.
    """

    max_slots: int
    max_depth: int
    max_support: int
    max_in_flight: int
    context_credit_rows: int
    heartbeat_ms: int
    step_deadline_ms: int
    checksum: Checksum
    tap_row_bytes: int
    reply_bytes: int
    vocab_size: int
    lanes: int
    tap_dtype: Dtype
    peer_epoch: int
    dense_rows: bool = False
    version: WireVersion = WireVersion.V2_0
    reads_final_norm: bool = False
    bare_tokens: bool = False

    @property
    def tokens_only(self) -> bool:
        """Whether replies hold only the drafted tokens, without distributions, as in version 1."""
        return self.version is WireVersion.V1_0

    @property
    def reads_taps(self) -> bool:
        """Whether CONTEXT and STEP carry taps; if not, they carry token ids."""
        return self.tap_row_bytes > 0

    @property
    def reads_tokens(self) -> bool:
        """Whether CONTEXT and STEP must carry token ids, in place of taps or beside them."""
        return self.reads_final_norm or not self.tap_row_bytes

    @property
    def step_items(self) -> int:
        """The most items with new context positions in one STEP."""
        return BODY_COUNT_MAX // 2 if self.reads_final_norm else STEP_ITEMS_MAX

    def takes(self, support: SupportPolicy) -> bool:
        """Whether a session may ask for rows of this policy."""
        if self.tokens_only:
            return support is SupportPolicy.K1
        return self.dense_rows if support is SupportPolicy.DENSE else support <= self.max_support

    def takes_lane(self, lane: Lane, draft_temperature_micro: int) -> bool:
        """Whether a session may run in this lane on drafts of this temperature."""
        return bool(self.lanes & 1 << (lane - 1)) and not (self.tokens_only and draft_temperature_micro)

    def layout(self, depth: int, support: SupportPolicy) -> ReplyLayout:
        """Return the byte layout of a reply with ``depth`` rows. The terms must allow ``support``."""
        return ReplyLayout(depth, int(support), 0 if support else self.vocab_size, self.tokens_only)


def _dense_row(vocab_size: int) -> ReplyLayout:
    return ReplyLayout(1, SupportPolicy.DENSE, vocab_size)


def spoken_versions(compatibility: Compatibility, *, drafter: bool, allow_v1: bool = False) -> tuple[WireVersion, ...]:
    """Return the wire versions for a drafter's or a verifier's :class:`HelloParameters`.

    An MTP head needs 2.2, and a drafter without taps needs 2.1. Otherwise a verifier asks for 2.0, which every drafter
    knows. Such a drafter speaks 2.1 too, so that it can tell a verifier without taps which field differs.
    """
    if compatibility.reads_final_norm:
        return (WireVersion.V2_2,)
    if not compatibility.reads_taps:
        return (WireVersion.V2_1,)
    versions = (WireVersion.V2_0, WireVersion.V2_1) if drafter else (WireVersion.V2_0,)
    return (*versions, WireVersion.V1_0) if allow_v1 else versions


def compatibility_for(compatibility: Compatibility, version: WireVersion) -> Compatibility:
    """Return the compatibility fields as they are sent in ``version``. Version 1 has only the greedy lane."""
    if version is not WireVersion.V1_0:
        return compatibility
    return replace(compatibility, lanes=_GREEDY_LANE_MASK, wire_major=version.major)


def largest_reply(
    depth: int, support: int, dense_rows: bool, vocab_size: int, version: WireVersion = WireVersion.V2_0
) -> int:
    """Return the size of the largest reply with ``depth`` drafts, which is sparse, dense or of version 1."""
    if version is WireVersion.V1_0:
        return ReplyLayout(depth, 1, tokens_only=True).total_bytes
    sparse = ReplyLayout(depth, support).total_bytes
    return max(sparse, ReplyLayout(depth, 0, vocab_size).total_bytes) if dense_rows else sparse


def hello_message(
    parameters: HelloParameters, serial: int, version: WireVersion | None = None, auth: bytes = b""
) -> Hello:
    """Build the HELLO that ``parameters`` describe, for ``version`` or else for their first version.

    Raises :class:`LocalProtocolError` for a value out of range.
    """
    version = version or parameters.versions[0]
    dense = parameters.dense_rows and version is not WireVersion.V1_0
    depth = parameters.max_depth
    support = parameters.max_support
    compat = compatibility_for(parameters.compatibility, version).encoded()
    return Hello(
        wire_versions=(int(version),),
        compat_hash=sha256(compat).digest(),
        compat=compat,
        epoch=parameters.epoch,
        serial=serial,
        **capacities_of(parameters),
        checksums=parameters.checksums,
        reply_bytes=largest_reply(depth, support, dense, parameters.compatibility.vocab_size, version),
        capabilities=_capabilities(parameters, version),
        auth=auth,
    )


def _capabilities(side: HelloParameters | Negotiated, version: WireVersion) -> int:
    if version is WireVersion.V1_0:
        return 0
    dense_rows_bit = Capability.DENSE_ROWS.mask if side.dense_rows else 0
    bare_tokens_bit = Capability.BARE_TOKENS.mask if side.bare_tokens else 0
    return dense_rows_bit | bare_tokens_bit


def capacities_of(source: HelloParameters | Hello | Accept | Negotiated) -> dict[str, int]:
    return {capacity.name: getattr(source, capacity.name) for capacity in CAPACITIES}


def compatibility_of(hello: Hello) -> Compatibility:
    """Decode the compatibility fields of a HELLO.

    Raises :class:`RemoteProtocolError` if they are invalid, or do not match their declared hash.
    """
    if sha256(hello.compat).digest() != hello.compat_hash:
        raise RemoteProtocolError(ErrorCode.BAD_FIELD, "HELLO.compat_hash")
    try:
        return Compatibility.from_values(decode_canonical(hello.compat, "HELLO.compat"))
    except LocalProtocolError as error:
        error.as_remote()


def first_mismatch(local: Compatibility, hello: Hello, version: WireVersion = WireVersion.V2_0) -> Mismatch | None:
    """Return the first compatibility field in which ``hello`` differs from ``local``, or None if all are equal.

    Raises :class:`RemoteProtocolError` when its contents are no compatibility fields of ``version``.
    """
    encoded = local.encoded()
    if hello.compat_hash == sha256(encoded).digest() and hello.compat == encoded:
        return None
    peer = compatibility_of(hello)
    if not peer.reads_taps and version < WireVersion.V2_1:
        raise RemoteProtocolError(ErrorCode.BAD_FIELD, f"{peer.NAME}.tap_layers")
    values = ((field.name, getattr(local, field.name), getattr(peer, field.name)) for field in fields(local))
    name, local_value, peer_value = next(entry for entry in values if entry[1] != entry[2])
    return Mismatch(name, _shown(local_value), _shown(peer_value))


def _shown(value: object) -> str:
    """Format a compatibility value as at most 96 printable ASCII characters."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple):
        return ",".join(str(item) for item in value)[:TEXT_BYTES_MAX]
    return str(value)[:TEXT_BYTES_MAX]


def with_remark(value: str, remark: str) -> str:
    """Append ``remark`` to a REJECT's ``verifier_value``. The verifier knows that value, so most of it may be cut."""
    printable = "".join(letter if " " <= letter <= "~" else "?" for letter in remark)
    return f"{value[:REMARK_AFTER]}{REMARK}{printable}"[:TEXT_BYTES_MAX] if remark else value


def common_version(local: HelloParameters, hello: Hello) -> WireVersion:
    """Return the highest version that both sides list. The drafter calls this.

    Raises :class:`RemoteProtocolError` BAD_VERSION when there is none.
    """
    common = [version for version in local.versions if version in hello.wire_versions]
    if not common:
        raise RemoteProtocolError(ErrorCode.BAD_VERSION, "HELLO.wire_versions")
    return max(common)


def refusal_values(local: HelloParameters, hello: Hello, error: RemoteProtocolError) -> Mismatch:
    """Return the text fields of the drafter's REJECT for ``error``."""
    if error.code is not ErrorCode.BAD_VERSION:
        return Mismatch(error.where, "", "")
    offered_versions = ",".join(map(version_text, hello.wire_versions))
    if local.compatibility.reads_tokens:
        drafter_text = DRAFTER_NEEDS_2_2 if local.compatibility.reads_final_norm else DRAFTER_NEEDS_2_1
        return Mismatch(error.where, drafter_text, offered_versions)
    return Mismatch(error.where, "", offered_versions if hello.wire_versions == (WireVersion.V2_2,) else "")


def negotiate(local: HelloParameters, hello: Hello, version: WireVersion = WireVersion.V2_0) -> Negotiated:
    """Return the connection's terms, with the minimum of both sides' capacities. The drafter calls this.

    Raises :class:`RemoteProtocolError` NO_COMMON_CHECKSUM or BAD_NEGOTIATION.
    """
    dense = version is not WireVersion.V1_0 and bool(hello.capabilities & Capability.DENSE_ROWS.mask)
    vocab_size = local.compatibility.vocab_size
    if hello.reply_bytes != largest_reply(hello.max_depth, hello.max_support, dense, vocab_size, version):
        raise RemoteProtocolError(ErrorCode.BAD_NEGOTIATION, "HELLO.reply_bytes")
    offered = capacities_of(hello)
    capacities = {name: min(value, offered[name]) for name, value in capacities_of(local).items()}
    checksum = _common_checksum(local.checksums & hello.checksums)
    capabilities = hello.capabilities & _capabilities(local, version)
    return _negotiated(local, capacities, checksum, hello.epoch, capabilities, version)


def _common_checksum(mask: int) -> Checksum:
    """Return the fastest body checksum in the bit mask of those that both sides support."""
    for kind in (Checksum.XXH3_64, Checksum.CRC32C):
        if mask & 1 << (kind - 1):
            return kind
    raise RemoteProtocolError(ErrorCode.NO_COMMON_CHECKSUM, "HELLO.checksums")


def _negotiated(
    local: HelloParameters,
    capacities: dict[str, int],
    checksum: Checksum,
    peer_epoch: int,
    capabilities: int,
    version: WireVersion,
) -> Negotiated:
    compatibility = compatibility_for(local.compatibility, version)
    depth = capacities["max_depth"]
    support = capacities["max_support"]
    dense_rows = bool(capabilities & Capability.DENSE_ROWS.mask)
    return Negotiated(
        **capacities,
        checksum=checksum,
        tap_row_bytes=compatibility.tap_row_bytes,
        reply_bytes=largest_reply(depth, support, dense_rows, compatibility.vocab_size, version),
        vocab_size=compatibility.vocab_size,
        lanes=compatibility.lanes,
        tap_dtype=compatibility.tap_dtype,
        peer_epoch=peer_epoch,
        dense_rows=dense_rows,
        version=version,
        reads_final_norm=compatibility.reads_final_norm,
        bare_tokens=bool(capabilities & Capability.BARE_TOKENS.mask),
    )


def accept_message(local: HelloParameters, hello: Hello, agreed: Negotiated) -> Accept:
    """Build the ACCEPT that answers ``hello`` with the terms ``agreed``."""
    return Accept(
        wire_version=int(agreed.version),
        compat_hash=hello.compat_hash,
        epoch=local.epoch,
        verifier_epoch=hello.epoch,
        serial=hello.serial,
        **capacities_of(agreed),
        checksum_kind=agreed.checksum,
        tap_row_bytes=agreed.tap_row_bytes,
        reply_bytes=agreed.reply_bytes,
        capabilities=_capabilities(agreed, agreed.version),
        auth=b"",
    )


def accepted_terms(local: HelloParameters, accept: Accept, version: WireVersion) -> Negotiated:
    """Check an ACCEPT against what this verifier offered for ``version``, and return its terms.

    Raises :class:`RemoteProtocolError` BAD_NEGOTIATION when a value exceeds the offer or a size is miscalculated.
    """
    if accept.wire_version != version:
        raise RemoteProtocolError(ErrorCode.BAD_VERSION, "ACCEPT.wire_version")
    if accept.compat_hash != sha256(compatibility_for(local.compatibility, version).encoded()).digest():
        raise RemoteProtocolError(ErrorCode.INCOMPATIBLE, "ACCEPT.compat_hash")
    capacities = capacities_of(accept)
    for name, value in capacities.items():
        if value > getattr(local, name):
            raise RemoteProtocolError(ErrorCode.BAD_NEGOTIATION, f"ACCEPT.{name}")
    if not local.checksums & 1 << (accept.checksum_kind - 1):
        raise RemoteProtocolError(ErrorCode.NO_COMMON_CHECKSUM, "ACCEPT.checksum_kind")
    if accept.capabilities & ~_capabilities(local, version):
        raise RemoteProtocolError(ErrorCode.BAD_NEGOTIATION, "ACCEPT.capabilities")
    agreed = _negotiated(local, capacities, accept.checksum_kind, accept.epoch, accept.capabilities, version)
    if (accept.tap_row_bytes, accept.reply_bytes) != (agreed.tap_row_bytes, agreed.reply_bytes):
        raise RemoteProtocolError(ErrorCode.BAD_NEGOTIATION, "ACCEPT.reply_bytes")
    return agreed
