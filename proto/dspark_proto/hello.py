"""The handshake messages between a verifier and a drafter: HELLO, ACCEPT, REJECT and CHALLENGE (SPEC.md 6).

HELLO has the *compatibility* fields, which identify the models and must be equal on both sides. They travel as one byte
string with its SHA-256. A drafter compares the hashes, and decodes the fields only to name the first difference. HELLO
also has *capacities*, which are limits of which both sides take the minimum. An *epoch* is a random number that
identifies a process. No field is silently upgraded or downgraded, and every deadline is bounded.
"""

from dataclasses import dataclass
from typing import ClassVar, Final

from .canonical import encode_canonical
from .errors import LocalProtocolError
from .fields import Bin, Field, Record, Text, UInt, UInts, enum_field, fixed_bin
from .limits import (
    AUTH_BYTES_MAX,
    AUTH_NONCE_BYTES,
    AUTH_PROOF_BYTES,
    COMPAT_BYTES_MAX,
    CONTEXT_CREDIT_ROWS_MAX,
    DEADLINE_MS_MAX,
    DEADLINE_MS_MIN,
    DEPTH_MAX,
    FINAL_NORM,
    IN_FLIGHT_MAX,
    IN_FLIGHT_MIN,
    SLOTS_MAX,
    SUPPORT_MAX,
    TAP_LAYERS_MAX,
    TAP_WIDTH_MAX,
    U16_MAX,
    U32_MAX,
    U64_MAX,
    VOCAB_MAX,
    WIRE_VERSIONS_MAX,
)
from .messages import Message
from .prefix import MAJOR
from .registry import (
    DTYPE_BYTES,
    LANES_ALL,
    Checksum,
    DraftLayout,
    Dtype,
    ErrorCode,
    MessageType,
    Precision,
    RngAbi,
    SemanticId,
    VerifierId,
)

HASH_BYTES: Final = 32

CAPACITIES: Final = (
    UInt("max_slots", SLOTS_MAX, 1),
    UInt("max_depth", DEPTH_MAX, 1),
    UInt("max_support", SUPPORT_MAX, 1),
    UInt("max_in_flight", IN_FLIGHT_MAX, IN_FLIGHT_MIN),
    UInt("context_credit_rows", CONTEXT_CREDIT_ROWS_MAX, 1),
    UInt("heartbeat_ms", DEADLINE_MS_MAX, DEADLINE_MS_MIN),
    UInt("step_deadline_ms", DEADLINE_MS_MAX, DEADLINE_MS_MIN),
)
"""The negotiated limits, each as (name, maximum, minimum). *Support* is the top-k of a draft distribution."""


@dataclass(frozen=True, slots=True)
class Compatibility(Record):
    """What must be equal on both sides, so that they agree on the models and on the meaning of a draft.

    - ``token_map_hash`` (draft ids to target ids) and ``tokenizer_hash`` are SHA-256 digests.
    - The identities are short ASCII names that include a digest of the weights.
    - ``tap_layers`` are the 0-based target layers whose hidden states (*taps*) the drafter reads, each of ``tap_width``
      elements. ``FINAL_NORM`` in place of a layer names the LM head's input (version 2.2).
    - A drafter that reads only token ids (version 2.1) has no tap layers, width 0 and dtype BF16.
    - ``lanes`` has the bit ``lane - 1`` for each acceptance rule (`Lane`) in use.
    - The fields from ``semantic_id`` to ``precision`` name the sampling arithmetic, and have one value each so far.
    """

    vocab_size: int
    token_map_hash: bytes
    draft_identity: str
    target_identity: str
    tokenizer_hash: bytes
    tap_layers: tuple[int, ...]
    tap_dtype: Dtype
    tap_width: int
    draft_layout: DraftLayout = DraftLayout.NATIVE
    semantic_id: SemanticId = SemanticId.DYADIC24_STANDARD_V1
    verifier_id: VerifierId = VerifierId.TARGET60_STANDARD_V1
    rng_abi: RngAbi = RngAbi.PHILOX4X32_10_DSPARK1
    precision: Precision = Precision.FP64_LARGEST_REMAINDER
    lanes: int = LANES_ALL
    wire_major: int = MAJOR

    NAME: ClassVar[str] = "COMPATIBILITY"
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        UInt("vocab_size", VOCAB_MAX, 1),
        fixed_bin("token_map_hash", HASH_BYTES),
        Text("draft_identity"),
        Text("target_identity"),
        fixed_bin("tokenizer_hash", HASH_BYTES),
        UInts("tap_layers", U16_MAX, TAP_LAYERS_MAX),
        enum_field("tap_dtype", Dtype),
        UInt("tap_width", TAP_WIDTH_MAX),
        enum_field("draft_layout", DraftLayout),
        enum_field("semantic_id", SemanticId),
        enum_field("verifier_id", VerifierId),
        enum_field("rng_abi", RngAbi),
        enum_field("precision", Precision),
        UInt("lanes", LANES_ALL, 1),
        UInt("wire_major", U16_MAX),
    )

    def __post_init__(self) -> None:
        Record.__post_init__(self)
        if self.tap_dtype not in (Dtype.BF16, Dtype.FP32):
            raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.tap_dtype", "must be BF16 or FP32")
        if self.tap_layers and not self.tap_width:
            raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.tap_width", "must be 1 or more with tap layers")
        if not self.tap_layers and (self.tap_width or self.tap_dtype is not Dtype.BF16):
            remedy = "name a layer, or for a drafter without taps give tap_width 0 and tap_dtype BF16"
            raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.tap_layers", remedy)

    @property
    def reads_taps(self) -> bool:
        """Whether the drafter reads the target's hidden states; if not, token ids travel in their place."""
        return bool(self.tap_layers)

    @property
    def reads_final_norm(self) -> bool:
        """Whether one of its taps is ``FINAL_NORM``; token ids then travel beside all taps."""
        return FINAL_NORM in self.tap_layers

    @property
    def reads_tokens(self) -> bool:
        """Whether the drafter gets every token of its context. Such a drafter may stop early, and pad its reply."""
        return self.reads_final_norm or not self.tap_layers

    @property
    def tap_row_bytes(self) -> int:
        """Bytes of the taps of one position."""
        return len(self.tap_layers) * self.tap_width * DTYPE_BYTES[self.tap_dtype]

    def encoded(self) -> bytes:
        """Return the canonical encoding, whose SHA-256 is the compatibility hash."""
        return encode_canonical(self.values())


@dataclass(frozen=True, slots=True)
class Hello(Message):
    """The verifier's offer. ``serial`` counts its HELLOs, so that a late answer to an earlier HELLO is recognised.

    ``compat`` is the encoded :class:`Compatibility`. ``checksums`` and ``capabilities`` are bit masks of what the
    verifier supports, and ``reply_bytes`` is the size of the largest reply that its capacities allow.

    ``auth`` is empty, or the verifier's nonce (32 bytes), followed by its proof (32 bytes) after a CHALLENGE.
    """

    wire_versions: tuple[int, ...]
    compat_hash: bytes
    compat: bytes
    epoch: int
    serial: int
    max_slots: int
    max_depth: int
    max_support: int
    max_in_flight: int
    context_credit_rows: int
    heartbeat_ms: int
    step_deadline_ms: int
    checksums: int
    reply_bytes: int
    capabilities: int
    auth: bytes

    NAME: ClassVar[str] = "HELLO"
    TYPE: ClassVar[MessageType] = MessageType.HELLO
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        UInts("wire_versions", U16_MAX, WIRE_VERSIONS_MAX, 1),
        fixed_bin("compat_hash", HASH_BYTES),
        Bin("compat", COMPAT_BYTES_MAX, 1),
        UInt("epoch", U64_MAX),
        UInt("serial", U32_MAX),
        *CAPACITIES,
        UInt("checksums", U16_MAX, 1),
        UInt("reply_bytes", U32_MAX),
        UInt("capabilities", U64_MAX),
        Bin("auth", AUTH_BYTES_MAX, 0),
    )


@dataclass(frozen=True, slots=True)
class Accept(Message):
    """The drafter's acceptance of a HELLO: the negotiated values, and body sizes that the verifier must recompute.

    ``epoch`` is the drafter's epoch. ``verifier_epoch`` and ``serial`` repeat the HELLO that is answered. ``auth`` is
    empty, or the drafter's proof (32 bytes).
    """

    wire_version: int
    compat_hash: bytes
    epoch: int
    verifier_epoch: int
    serial: int
    max_slots: int
    max_depth: int
    max_support: int
    max_in_flight: int
    context_credit_rows: int
    heartbeat_ms: int
    step_deadline_ms: int
    checksum_kind: Checksum
    tap_row_bytes: int
    reply_bytes: int
    capabilities: int
    auth: bytes = b""

    NAME: ClassVar[str] = "ACCEPT"
    TYPE: ClassVar[MessageType] = MessageType.ACCEPT
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        UInt("wire_version", U16_MAX),
        fixed_bin("compat_hash", HASH_BYTES),
        UInt("epoch", U64_MAX),
        UInt("verifier_epoch", U64_MAX),
        UInt("serial", U32_MAX),
        *CAPACITIES,
        enum_field("checksum_kind", Checksum),
        UInt("tap_row_bytes", U32_MAX),
        UInt("reply_bytes", U32_MAX),
        UInt("capabilities", U64_MAX),
        Bin("auth", AUTH_PROOF_BYTES, 0),
    )


@dataclass(frozen=True, slots=True)
class Reject(Message):
    """The drafter's refusal of a HELLO. ``field`` and the two values describe the first difference."""

    epoch: int
    verifier_epoch: int
    serial: int
    code: ErrorCode
    field: str
    drafter_value: str
    verifier_value: str

    NAME: ClassVar[str] = "REJECT"
    TYPE: ClassVar[MessageType] = MessageType.REJECT
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        UInt("epoch", U64_MAX),
        UInt("verifier_epoch", U64_MAX),
        UInt("serial", U32_MAX),
        enum_field("code", ErrorCode),
        Text("field"),
        Text("drafter_value"),
        Text("verifier_value"),
    )


@dataclass(frozen=True, slots=True)
class Challenge(Message):
    """The drafter's request to prove the shared secret for the echoed HELLO. ``nonce`` is valid for one proof."""

    epoch: int
    verifier_epoch: int
    serial: int
    nonce: bytes

    NAME: ClassVar[str] = "CHALLENGE"
    TYPE: ClassVar[MessageType] = MessageType.CHALLENGE
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        UInt("epoch", U64_MAX),
        UInt("verifier_epoch", U64_MAX),
        UInt("serial", U32_MAX),
        fixed_bin("nonce", AUTH_NONCE_BYTES),
    )
