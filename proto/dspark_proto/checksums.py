"""Computes the wire protocol's checksums, CRC32C and XXH3-64 (SPEC.md 4.4).

They detect damage in transport, and do not authenticate a peer. The checksum of a *body*, a raw array in a frame,
always has 8 bytes, so that the frame's size never depends on its value.
"""

from collections.abc import Callable, Sequence
from typing import Final

import xxhash
from crc32c import crc32c as crc32c

from .buffers import Buffer
from .registry import Checksum

BODY_CHECKSUM_BYTES: Final = 8
NO_CHECKSUM: Final = bytes(BODY_CHECKSUM_BYTES)


def _crc32c_bytes(data: Buffer) -> bytes:
    return crc32c(data).to_bytes(BODY_CHECKSUM_BYTES, "little")


def xxh3_64_bytes(data: Buffer) -> bytes:
    """Return the XXH3-64 (seed 0) of ``data`` as 8 little-endian bytes."""
    return xxhash.xxh3_64_intdigest(data).to_bytes(BODY_CHECKSUM_BYTES, "little")


def _crc32c_of_pieces(pieces: Sequence[Buffer]) -> bytes:
    crc = 0
    for piece in pieces:
        crc = crc32c(piece, crc)
    return crc.to_bytes(BODY_CHECKSUM_BYTES, "little")


def _xxh3_64_of_pieces(pieces: Sequence[Buffer]) -> bytes:
    state = xxhash.xxh3_64()
    for piece in pieces:
        state.update(piece)
    return state.intdigest().to_bytes(BODY_CHECKSUM_BYTES, "little")


BODY_CHECKSUMS: Final[dict[Checksum, Callable[[Buffer], bytes]]] = {
    Checksum.CRC32C: _crc32c_bytes,
    Checksum.XXH3_64: xxh3_64_bytes,
}


def body_checksum(kind: Checksum, data: Buffer) -> bytes:
    """Return the checksum of one body without its padding, zero-extended to 8 little-endian bytes."""
    return BODY_CHECKSUMS[kind](data)


_PIECES_CHECKSUMS: Final[dict[Checksum, Callable[[Sequence[Buffer]], bytes]]] = {
    Checksum.CRC32C: _crc32c_of_pieces,
    Checksum.XXH3_64: _xxh3_64_of_pieces,
}


def pieces_checksum(kind: Checksum, pieces: Sequence[Buffer]) -> bytes:
    """Return the :func:`body_checksum` of the concatenated ``pieces``, without copying them."""
    return _PIECES_CHECKSUMS[kind](pieces)
