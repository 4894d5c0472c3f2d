"""Body descriptors: what a frame's bodies hold, under the control checksum.

Spec: SPEC.md, section "Bodies".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import unpack
from typing import ClassVar, Final

from .buffers import Buffer
from .checksums import BODY_CHECKSUM_BYTES, body_checksum
from .fields import Field, Record, UInt, enum_field, fixed_bin
from .limits import BODY_BYTES_MAX, CONTEXT_CHUNK_ROWS_MAX
from .registry import DTYPE_BYTES, BodyKind, Checksum, Dtype

TOKEN_BYTES: Final = DTYPE_BYTES[Dtype.INT32]


@dataclass(frozen=True, slots=True)
class BodyDescriptor(Record):
    """What one body holds; it is under the control checksum, so a body is trusted through it."""

    kind: BodyKind
    dtype: Dtype
    rows: int
    entries: int
    body_bytes: int
    checksum_kind: Checksum
    checksum: bytes

    NAME: ClassVar[str] = "BODY"
    LAYOUT: ClassVar[tuple[Field, ...]] = (
        enum_field("kind", BodyKind),
        enum_field("dtype", Dtype),
        UInt("rows", CONTEXT_CHUNK_ROWS_MAX),
        UInt("entries", BODY_BYTES_MAX),
        UInt("body_bytes", BODY_BYTES_MAX),
        enum_field("checksum_kind", Checksum),
        fixed_bin("checksum", BODY_CHECKSUM_BYTES),
    )

    @property
    def shape(self) -> tuple[BodyKind, Dtype, int, int, int]:
        """Everything but the checksum."""
        return self.kind, self.dtype, self.rows, self.entries, self.body_bytes


def tokens_shape(rows: int) -> tuple[BodyKind, Dtype, int, int, int]:
    """The shape of the TOKENS body of ``rows`` positions."""
    return BodyKind.TOKENS, Dtype.INT32, rows, 1, rows * TOKEN_BYTES


def tokens_of(body: Buffer) -> tuple[int, ...]:
    """The ids of a TOKENS body, unsigned as the digest takes them: a negative one is beyond every vocabulary."""
    return unpack(f"<{len(body) // TOKEN_BYTES}I", body)


def have_shapes(bodies: Sequence[BodyDescriptor], shapes: Sequence[tuple[BodyKind, Dtype, int, int, int]]) -> bool:
    """Whether the bodies are exactly those of ``shapes``."""
    if len(bodies) != len(shapes):
        return False
    for body, (kind, dtype, rows, entries, body_bytes) in zip(bodies, shapes, strict=True):
        if (
            body.kind is not kind
            or body.dtype is not dtype
            or body.rows != rows
            or body.entries != entries
            or body.body_bytes != body_bytes
        ):
            return False
    return True


def describe(kind: BodyKind, dtype: Dtype, rows: int, entries: int, body: Buffer, checksum: Checksum) -> BodyDescriptor:
    """Descriptor of a body of ``rows`` rows with ``entries`` elements each."""
    return BodyDescriptor(kind, dtype, rows, entries, len(body), checksum, body_checksum(checksum, body))
