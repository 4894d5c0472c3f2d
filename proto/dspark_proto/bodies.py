"""Describes a frame's *bodies*, the raw arrays that follow its fields, such as hidden states or token ids.

The fields (the frame's *control*) end with a descriptor for each body. Spec: SPEC.md 4.3.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import unpack
from typing import Annotated, ClassVar, Final

from .buffers import Buffer
from .checksums import BODY_CHECKSUM_BYTES, body_checksum
from .fields import Record, UInt, fixed_bin
from .limits import BODY_BYTES_MAX, CONTEXT_CHUNK_ROWS_MAX
from .registry import DTYPE_BYTES, BodyKind, Checksum, Dtype

TOKEN_BYTES: Final = DTYPE_BYTES[Dtype.INT32]


@dataclass(frozen=True, slots=True)
class BodyDescriptor(Record):
    """The type, shape and checksum of a body, which has ``rows`` rows of ``entries`` elements each.

    The control's checksum protects the descriptor, so a body can be checked against it.
    """

    kind: BodyKind
    dtype: Dtype
    rows: Annotated[int, UInt(CONTEXT_CHUNK_ROWS_MAX)]
    entries: Annotated[int, UInt(BODY_BYTES_MAX)]
    body_bytes: Annotated[int, UInt(BODY_BYTES_MAX)]
    checksum_kind: Checksum
    checksum: Annotated[bytes, fixed_bin(BODY_CHECKSUM_BYTES)]

    NAME: ClassVar[str] = "BODY"

    @property
    def shape(self) -> tuple[BodyKind, Dtype, int, int, int]:
        """The fields that do not depend on the body's contents."""
        return self.kind, self.dtype, self.rows, self.entries, self.body_bytes


def tokens_shape(rows: int) -> tuple[BodyKind, Dtype, int, int, int]:
    """Return the shape of a body with the token ids of ``rows`` positions."""
    return BodyKind.TOKENS, Dtype.INT32, rows, 1, rows * TOKEN_BYTES


def tokens_of(body: Buffer) -> tuple[int, ...]:
    """Decode a TOKENS body. The ids are read as unsigned, so a negative id fails the vocabulary check."""
    return unpack(f"<{len(body) // TOKEN_BYTES}I", body)


def have_shapes(bodies: Sequence[BodyDescriptor], shapes: Sequence[tuple[BodyKind, Dtype, int, int, int]]) -> bool:
    """Return whether the bodies have exactly these shapes, in order. A shape is as in `BodyDescriptor.shape`."""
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
    """Return the descriptor of a body of ``rows`` rows with ``entries`` elements each."""
    return BodyDescriptor(kind, dtype, rows, entries, len(body), checksum, body_checksum(checksum, body))
