"""Computes digests of weight files, by which processes check that they have the same model.

- `digest_weights` covers every byte. Whatever must compute the same logits compares it: ranks, stages and replicas.
- `file_digest` names a model in the handshake with a drafter worker. By default it covers only the ends of each file,
  since a worker downloads only a part of its target, and wrong weights there cannot change an answer.

Digests of every byte are cached in `file_cache`. They use XXH3, which keeps up with any disk. It detects mistakes, and
is no defence against a file that was made to collide.
"""

import hashlib
import logging
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO

import xxhash

from dspark import system
from dspark.models.files import file_cache

logger = logging.getLogger(__name__)

END_BYTES = 1 << 20
_CHUNK_BYTES = 1 << 20
_MIN_ANNOUNCED_BYTES = 2 * 10**9
"""The size from which reading takes long enough for a line in the log."""


def digest_weights(paths: Iterable[Path]) -> str:
    """Return a digest of every byte of these files, whatever their names. Raises OSError."""
    return xxhash.xxh3_128_hexdigest("".join(_digest_paths([path]) for path in paths).encode())


def file_digest(paths: list[Path], whole: bool = False) -> str:
    """Return the weights' identity for the handshake. With `whole`, a prefix shows that `--digest-whole-files` is set.

    Model stubs for workers and prefix cache files store these values, so they must not change.
    """
    return f"digest-whole-files:{_digest_paths(paths)}" if whole else ends_digest(map(_read_size_and_ends, paths))


def digest_contents(files: Sequence[BinaryIO]) -> str:
    """Return the digest of these open files' concatenated bytes, read by descriptor. Raises OSError."""

    def compute() -> str:
        digest = xxhash.xxh3_128()
        for file in files:
            size_bytes = file_cache.FileVersion.of(file.fileno()).size_bytes
            if size_bytes >= _MIN_ANNOUNCED_BYTES:
                logger.info("reading %s (%.1f GB) once for its digest", file.name, size_bytes / 1e9)
            offset = 0
            while chunk := system.read_at(file.fileno(), offset, _CHUNK_BYTES):
                digest.update(chunk)
                offset += len(chunk)
        return digest.hexdigest()

    return file_cache.cached("xxh3-128", [file.fileno() for file in files], compute)


def _digest_paths(paths: Iterable[Path]) -> str:
    with ExitStack() as stack:
        return digest_contents([stack.enter_context(path.open("rb")) for path in paths])


def ends_digest(files: Iterable[tuple[int, bytes, bytes]]) -> str:
    """Return the SHA-256 of the size and the first and last MiB of each file."""
    digest = hashlib.sha256()
    for size, first, last in files:
        digest.update(size.to_bytes(8, "little") + first + last)
    return digest.hexdigest()


def _read_size_and_ends(path: Path) -> tuple[int, bytes, bytes]:
    size = path.stat().st_size
    with path.open("rb") as file:
        first = file.read(END_BYTES)
        file.seek(max(0, size - END_BYTES))
        return size, first, file.read(END_BYTES)
