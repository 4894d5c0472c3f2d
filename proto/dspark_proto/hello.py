"""The handshake messages between a verifier and a drafter: HELLO, ACCEPT, REJECT and CHALLENGE (SPEC.md 6).

HELLO has the *compatibility* fields, which identify the models and must be equal on both sides. They travel as one byte
string with its SHA-256. A drafter compares the hashes, and decodes the fields only to name the first difference. HELLO
also has *capacities*, which are limits of which both sides take the minimum. No field is silently upgraded or
downgraded, and every deadline is bounded.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from .canonical import encode_canonical
from .errors import LocalProtocolError
from .fields import U32, U64, Bin, Record, Text, UInt, UInts, fixed_bin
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


class Capacity(UInt):
    """A limit that the two sides negotiate. *Support* is the top-k of a draft distribution."""


_Hash = Annotated[bytes, fixed_bin(HASH_BYTES)]
_MaxSlots = Annotated[int, Capacity(SLOTS_MAX, 1)]
_MaxDepth = Annotated[int, Capacity(DEPTH_MAX, 1)]
_MaxSupport = Annotated[int, Capacity(SUPPORT_MAX, 1)]
_MaxInFlight = Annotated[int, Capacity(IN_FLIGHT_MAX, IN_FLIGHT_MIN)]
_CreditRows = Annotated[int, Capacity(CONTEXT_CREDIT_ROWS_MAX, 1)]
_Milliseconds = Annotated[int, Capacity(DEADLINE_MS_MAX, DEADLINE_MS_MIN)]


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

    vocab_size: Annotated[int, UInt(VOCAB_MAX, 1)]
    token_map_hash: _Hash
    draft_identity: Annotated[str, Text()]
    target_identity: Annotated[str, Text()]
    tokenizer_hash: _Hash
    tap_layers: Annotated[tuple[int, ...], UInts(U16_MAX, TAP_LAYERS_MAX)]
    tap_dtype: Dtype
    tap_width: Annotated[int, UInt(TAP_WIDTH_MAX)]
    draft_layout: DraftLayout = DraftLayout.NATIVE
    semantic_id: SemanticId = SemanticId.DYADIC24_STANDARD_V1
    verifier_id: VerifierId = VerifierId.TARGET60_STANDARD_V1
    rng_abi: RngAbi = RngAbi.PHILOX4X32_10_DSPARK1
    precision: Precision = Precision.FP64_LARGEST_REMAINDER
    lanes: Annotated[int, UInt(LANES_ALL, 1)] = LANES_ALL
    wire_major: Annotated[int, UInt(U16_MAX)] = MAJOR

    NAME: ClassVar[str] = "COMPATIBILITY"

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

    wire_versions: Annotated[tuple[int, ...], UInts(U16_MAX, WIRE_VERSIONS_MAX, 1)]
    compat_hash: _Hash
    compat: Annotated[bytes, Bin(COMPAT_BYTES_MAX, 1)]
    epoch: U64
    serial: U32
    max_slots: _MaxSlots
    max_depth: _MaxDepth
    max_support: _MaxSupport
    max_in_flight: _MaxInFlight
    context_credit_rows: _CreditRows
    heartbeat_ms: _Milliseconds
    step_deadline_ms: _Milliseconds
    checksums: Annotated[int, UInt(U16_MAX, 1)]
    reply_bytes: U32
    capabilities: U64
    auth: Annotated[bytes, Bin(AUTH_BYTES_MAX, 0)]

    TYPE: ClassVar[MessageType] = MessageType.HELLO


CAPACITIES: Final = tuple(field for field in Hello.LAYOUT if isinstance(field, Capacity))


@dataclass(frozen=True, slots=True)
class Accept(Message):
    """The drafter's acceptance of a HELLO: the negotiated values, and body sizes that the verifier must recompute.

    ``epoch`` is the drafter's epoch. ``verifier_epoch`` and ``serial`` repeat the HELLO that is answered. ``auth`` is
    empty, or the drafter's proof (32 bytes).
    """

    wire_version: Annotated[int, UInt(U16_MAX)]
    compat_hash: _Hash
    epoch: U64
    verifier_epoch: U64
    serial: U32
    max_slots: _MaxSlots
    max_depth: _MaxDepth
    max_support: _MaxSupport
    max_in_flight: _MaxInFlight
    context_credit_rows: _CreditRows
    heartbeat_ms: _Milliseconds
    step_deadline_ms: _Milliseconds
    checksum_kind: Checksum
    tap_row_bytes: U32
    reply_bytes: U32
    capabilities: U64
    auth: Annotated[bytes, Bin(AUTH_PROOF_BYTES, 0)] = b""

    TYPE: ClassVar[MessageType] = MessageType.ACCEPT


@dataclass(frozen=True, slots=True)
class Reject(Message):
    """The drafter's refusal of a HELLO. ``field`` and the two values describe the first difference."""

    epoch: U64
    verifier_epoch: U64
    serial: U32
    code: ErrorCode
    field: Annotated[str, Text()]
    drafter_value: Annotated[str, Text()]
    verifier_value: Annotated[str, Text()]

    TYPE: ClassVar[MessageType] = MessageType.REJECT


@dataclass(frozen=True, slots=True)
class Challenge(Message):
    """The drafter's request to prove the shared secret for the echoed HELLO. ``nonce`` is valid for one proof."""

    epoch: U64
    verifier_epoch: U64
    serial: U32
    nonce: Annotated[bytes, fixed_bin(AUTH_NONCE_BYTES)]

    TYPE: ClassVar[MessageType] = MessageType.CHALLENGE
