"""The wire protocol's type for byte buffers, and helpers for viewing them and for 64-byte alignment."""

from typing import Final

from .limits import ALIGNMENT_BYTES

Buffer = bytes | bytearray | memoryview
"""A C-contiguous byte buffer. numpy arrays and tensors pass as ``memoryview(array).cast("B")``."""

ZEROS: Final = bytes(ALIGNMENT_BYTES)


def byte_view(buffer: Buffer) -> memoryview:
    """Return a flat view of ``buffer`` as unsigned bytes, without a copy. Raises TypeError unless C-contiguous."""
    view = buffer if type(buffer) is memoryview else memoryview(buffer)
    if view.format == "B" and view.ndim == 1:
        return view
    return view.cast("B")


def aligned(length_bytes: int) -> int:
    """Round ``length_bytes`` up to the protocol's 64-byte alignment."""
    return (length_bytes + ALIGNMENT_BYTES - 1) & -ALIGNMENT_BYTES
