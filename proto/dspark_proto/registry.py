"""The wire protocol's numeric ids as enumerations: message types, error codes, checksums, dtypes and so on.

``proto/registry.toml`` is their source, and a test compares both. It is not read at run time, so an installed package
does not need it. SPEC.md 12 explains each error code, and SPEC.md 1 the protocol's terms.
"""

from enum import IntEnum
from typing import Final


class MessageType(IntEnum):
    """The type of a frame, which is byte 6 of its header."""

    HELLO = 1
    ACCEPT = 2
    REJECT = 3
    CHALLENGE = 4
    OPEN = 16
    CONTEXT = 17
    STEP = 18
    ROW = 19
    COMPLETION = 20
    COMMIT = 21
    RESET = 22
    CANCEL = 23
    CLOSE = 24
    PING = 32
    PONG = 33
    DRAIN = 34
    ERROR = 35
    STATS = 36


class WireVersion(IntEnum):
    """A version of the exchange, ``major << 8 | minor``; all have the same frame layout."""

    V1_0 = 0x0100
    V2_0 = 0x0200
    V2_1 = 0x0201
    V2_2 = 0x0202

    @property
    def major(self) -> int:
        """The major version, which both sides must share."""
        return self >> 8

    @property
    def text(self) -> str:
        """The version in dotted form, such as ``2.1``."""
        return version_text(self)


def version_text(number: int) -> str:
    """Format a version number from HELLO or ACCEPT as ``major.minor``. The version need not be known."""
    return f"{number >> 8}.{number & 0xFF}"


class Scope(IntEnum):
    """How much an error ends: a frame, a round of drafting, a slot's state, a request, or the connection."""

    FRAME = 1
    ROUND = 2
    SLOT = 3
    SESSION = 4
    CONNECTION = 5


class ErrorCode(IntEnum):
    """Why a frame, round, slot or connection was refused. 0 is reserved for "no error"."""

    BAD_MAGIC = 1
    BAD_PREFIX_CRC = 2
    BAD_VERSION = 3
    UNKNOWN_TYPE = 4
    RESERVED_NOT_ZERO = 5
    WRONG_SIZE = 6
    LIMIT_EXCEEDED = 7
    BAD_CONTROL_CRC = 8
    NONCANONICAL = 9
    BAD_FIELD = 10
    BAD_DESCRIPTOR = 11
    BAD_PADDING = 12
    BAD_BODY_CHECKSUM = 13

    HELLO_REQUIRED = 32
    UNEXPECTED_MESSAGE = 33
    INCOMPATIBLE = 34
    NO_COMMON_CHECKSUM = 35
    BAD_NEGOTIATION = 36
    WRONG_EPOCH = 37
    DRAINING = 38
    AUTH_UNSUPPORTED = 39
    PEER_SILENT = 40
    STALE_HELLO = 41
    AUTH_REQUIRED = 42
    AUTH_FAILED = 43

    SLOT_OUT_OF_RANGE = 64
    SLOT_BUSY = 65
    SLOT_NOT_OPEN = 66
    WRONG_SESSION = 67
    STALE_GENERATION = 68
    STALE_ROUND = 69
    ROUND_KEY_REUSED = 70
    ROUND_UNRESOLVED = 71
    CONTEXT_GAP = 72
    ANCHOR_MISMATCH = 73
    DIGEST_MISMATCH = 74
    COMMIT_MISMATCH = 75
    DEPTH_OUT_OF_RANGE = 76
    LANE_MISMATCH = 77
    SUPPORT_OUT_OF_RANGE = 78
    CREDIT_EXCEEDED = 79
    SLOT_NEEDS_RESET = 80
    GENERATION_EXHAUSTED = 81
    STAGING_EXHAUSTED = 82
    DUPLICATE = 83
    LATE = 84
    TOKEN_OUT_OF_RANGE = 85

    ROWS_MISSING = 96
    BAD_ROW_RECORD = 97
    BAD_ROW_CRC = 98
    BAD_REPLY_CHECKSUM = 99
    COMPLETION_MISMATCH = 100
    STEP_TIMED_OUT = 101
    DRAFT_FAILED = 102
    DRAFT_NOT_FINITE = 103

    @property
    def counter(self) -> str:
        """Name of this cause in the connections' ``counters``."""
        return self.name.lower()


class Checksum(IntEnum):
    """The checksum of a frame's arrays and of a whole reply. A frame's header and fields always use CRC32C."""

    CRC32C = 1
    XXH3_64 = 2


class SemanticId(IntEnum):
    """The encoding of a draft distribution q. In DYADIC24, its values are integer counts that add up to 2^24."""

    DYADIC24_STANDARD_V1 = 1


class VerifierId(IntEnum):
    """The arithmetic of the verifier's acceptance test (SPEC.md 9)."""

    TARGET60_STANDARD_V1 = 1


class RngAbi(IntEnum):
    """The generator and the key layout of the random numbers with which drafts are sampled."""

    PHILOX4X32_10_DSPARK1 = 1


class Precision(IntEnum):
    """The arithmetic with which the drafter rounds probabilities to integer counts."""

    FP64_LARGEST_REMAINDER = 1


class DraftLayout(IntEnum):
    """Whether the draft checkpoint is used as published or was adapted."""

    NATIVE = 1
    ADAPTED = 2


class Lane(IntEnum):
    """A request's acceptance rule.

    RATIO is rejection sampling, which accepts with probability min(1, p/q). MATCH needs no q, and accepts a draft x
    with probability p(x). GREEDY accepts the target's argmax.
    """

    RATIO = 1
    MATCH = 2
    GREEDY = 3


class SupportPolicy(IntEnum):
    """The number of entries in each draft distribution: the top K tokens, or with DENSE the whole vocabulary."""

    DENSE = 0
    K1 = 1
    K16 = 16
    K32 = 32
    K64 = 64
    K256 = 256


class Representation(IntEnum):
    """How a reply stores its draft distributions. TOKENS, of version 1, has none."""

    SPARSE = 1
    DENSE = 2
    TOKENS = 3


class Capability(IntEnum):
    """An optional feature, which is used only if both sides offer it.

    DENSE_ROWS allows draft distributions over the whole vocabulary, and BARE_TOKENS a CONTEXT with only token ids.
    """

    DENSE_ROWS = 1
    BARE_TOKENS = 2

    @property
    def mask(self) -> int:
        """Its bit in HELLO and ACCEPT."""
        return 1 << (self - 1)


class Dtype(IntEnum):
    """Element type of a body, little-endian."""

    BYTES = 0
    BF16 = 1
    FP32 = 2
    INT32 = 3


DTYPE_BYTES: Final[dict[Dtype, int]] = {Dtype.BYTES: 1, Dtype.BF16: 2, Dtype.FP32: 4, Dtype.INT32: 4}


class BodyKind(IntEnum):
    """What an array in a frame holds.

    TAPS are the target's hidden states, and TOKENS committed token ids. A reply has RECORDS with the drafts, and the
    IDS and probabilities Q of their distributions.
    """

    TAPS = 1
    TOKENS = 2
    RECORDS = 3
    IDS = 4
    Q = 5


class Cause(IntEnum):
    """Why a RESET, CANCEL or CLOSE was sent."""

    FINISHED = 1
    CLIENT_GONE = 2
    ROUND_TIMED_OUT = 3
    REPLY_REFUSED = 4
    PREEMPTED = 5
    REBALANCED = 6
    SHUTDOWN = 7


LANES_ALL: Final = 0b111
"""The mask of all lanes, in which each lane has bit ``lane - 1``."""

CHECKSUMS_ALL: Final = 0b11
"""The mask of all checksums, in which each checksum has bit ``checksum - 1``."""

_SCOPE_RANGES: Final = (  # the first error code, the last error code, and their default scope
    (1, 13, Scope.FRAME),
    (32, 43, Scope.CONNECTION),
    (64, 85, Scope.SLOT),
    (96, 103, Scope.ROUND),
)
_SCOPE_EXCEPTIONS: Final[dict[ErrorCode, Scope]] = {
    ErrorCode.BAD_VERSION: Scope.CONNECTION,
    ErrorCode.UNEXPECTED_MESSAGE: Scope.FRAME,
    ErrorCode.WRONG_EPOCH: Scope.FRAME,
    ErrorCode.DRAINING: Scope.SESSION,
    ErrorCode.STALE_HELLO: Scope.FRAME,
    ErrorCode.SLOT_OUT_OF_RANGE: Scope.SESSION,
    ErrorCode.SLOT_BUSY: Scope.SESSION,
    ErrorCode.SLOT_NOT_OPEN: Scope.FRAME,
    ErrorCode.WRONG_SESSION: Scope.FRAME,
    ErrorCode.STALE_GENERATION: Scope.FRAME,
    ErrorCode.STALE_ROUND: Scope.FRAME,
    ErrorCode.SLOT_NEEDS_RESET: Scope.FRAME,
    ErrorCode.DUPLICATE: Scope.FRAME,
    ErrorCode.LATE: Scope.FRAME,
    ErrorCode.STAGING_EXHAUSTED: Scope.ROUND,
    ErrorCode.DRAFT_FAILED: Scope.SLOT,
    ErrorCode.DRAFT_NOT_FINITE: Scope.SLOT,
    ErrorCode.STEP_TIMED_OUT: Scope.SLOT,
}


def _scopes() -> dict[ErrorCode, Scope]:
    table = {code: scope for low, high, scope in _SCOPE_RANGES for code in ErrorCode if low <= code <= high}
    return table | _SCOPE_EXCEPTIONS


SCOPES: Final[dict[ErrorCode, Scope]] = _scopes()
