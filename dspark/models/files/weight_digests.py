"""The digests by which a verifier and its workers tell that they have the same weights."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

import xxhash

END_BYTES = 1 << 20


def file_digest(paths: list[Path], whole: bool = False) -> str:
    """The identity of weights in HELLO. Peers of every release can compute that of the ends, so it is the default."""
    return _whole_digest(paths) if whole else ends_digest(map(_ends, paths))


def _whole_digest(paths: list[Path]) -> str:
    """XXH3 keeps up with any disk. The prefix tells the reader of a mismatch which side has the option."""
    digest = xxhash.xxh3_128()
    for path in paths:
        with path.open("rb") as file:
            while piece := file.read(1 << 20):
                digest.update(piece)
    return f"digest-whole-files:{digest.hexdigest()}"


def ends_digest(files: Iterable[tuple[int, bytes, bytes]]) -> str:
    """SHA-256 over the size and the first and last MiB of each file."""
    digest = hashlib.sha256()
    for size, first, last in files:
        digest.update(size.to_bytes(8, "little") + first + last)
    return digest.hexdigest()


def _ends(path: Path) -> tuple[int, bytes, bytes]:
    size = path.stat().st_size
    with path.open("rb") as file:
        first = file.read(END_BYTES)
        file.seek(max(0, size - END_BYTES))
        return size, first, file.read(END_BYTES)
