"""A disk cache of received weights, on a machine that computes offloaded layers for another machine (a *lender*).

With it, a model's weights cross the network only once. It replaces llama.cpp's cache, which has no size limit and
mistakes a truncated file for a complete file.

Each tensor is a file `HASH.DIGEST.tensor`, with the sender's hash and the SHA-256 of its content, which is checked at
every use. Earlier releases wrote `HASH.tensor`. Such a file is used only if HASH is a prefix of its SHA-256, as the
hashes from `RpcProxy` are.
"""

import hashlib
import logging
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from dspark import system
from dspark.process.files.user_folders import user_folder
from dspark_proto.buffers import Buffer

logger = logging.getLogger(__name__)

MIN_FREE_DISK_BYTES = 2 << 30
"""The disk space that the cache always leaves free."""
_ABANDONED_S = 3600
"""The age at which a partial file counts as abandoned, and is deleted."""


def default_folder() -> Path:
    return user_folder("cache") / "lent"


def _matches_digest(file: Path) -> bool:
    expected = file.stem.rpartition(".")[2]
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest().startswith(expected)


class TensorCache:
    """The cache as one connection uses it, with LRU eviction.

    A tensor that this connection has used is never evicted, or a model larger than `max_bytes` would get no hit at all.
    The constructor raises OSError unless the folder is private to this user.
    """

    def __init__(self, folder: Path, max_bytes: int) -> None:
        system.PrivateFolder(folder).close()
        self._folder = folder
        self._max_bytes = max_bytes
        self._used_bytes = 0
        self._evictable: dict[Path, int] = {}
        """The sizes of the files that this connection has not used, with the least recently used first."""
        self._files_by_hash: dict[str, Path] = {}
        stats = {file: file.stat() for file in folder.iterdir()}
        for file, stat in sorted(stats.items(), key=lambda item: item[1].st_mtime):
            if file.suffix == ".tensor":
                self._files_by_hash[file.name.partition(".")[0]] = file
                self._evictable[file] = stat.st_size
                self._used_bytes += stat.st_size
            elif file.suffix == ".part" and time.time() - stat.st_mtime > _ABANDONED_S:
                file.unlink()
        self._evict_for(0)

    def open(self, tensor_hash: bytes) -> BinaryIO | None:
        """Open a cached tensor and mark it as used, or return None on a miss. A damaged file is deleted."""
        file = self._files_by_hash.get(tensor_hash.hex())
        if file is None:
            return None
        with suppress(OSError):
            if _matches_digest(file):
                os.utime(file)
                self._evictable.pop(file, None)
                return file.open("rb")
            logger.warning("%s fails its checksum, so that tensor is fetched again", file)
            file.unlink()
            self._used_bytes -= self._evictable.pop(file, 0)
        return None

    def write_through(self, tensor_hash: bytes, size: int, chunks: Iterable[Buffer]) -> Iterator[Buffer]:
        """Yield all chunks of a tensor, and store them on the way.

        Disk errors do not interrupt the chunks. The file appears either complete or not at all.
        """
        partial_file = self._folder / f"{tensor_hash.hex()}.{os.getpid()}.part"
        digest = hashlib.sha256()
        unwritten_bytes = size
        output_file = None
        with suppress(OSError):
            output_file = partial_file.open("wb", buffering=0) if self._evict_for(size) else None
        try:
            for chunk in chunks:
                if output_file is not None:
                    digest.update(chunk)
                    with suppress(OSError):
                        unwritten_bytes -= output_file.write(chunk)
                yield chunk
            if output_file is not None and not unwritten_bytes:
                with suppress(OSError):
                    os.fsync(output_file.fileno())
                    self._used_bytes += output_file.tell()
                    output_file.close()
                    file = self._folder / f"{tensor_hash.hex()}.{digest.hexdigest()}.tensor"
                    self._files_by_hash[tensor_hash.hex()] = partial_file.replace(file)
        finally:
            if output_file is not None:
                with suppress(OSError):
                    output_file.close()
                    partial_file.unlink()

    def _evict_for(self, size: int) -> bool:
        """Evict tensors until `size` more bytes fit, and return whether they do.

        Nothing is evicted for a tensor that cannot fit anyway. A `size` of 0 trims the cache to its limits.
        """
        usable_disk_bytes = shutil.disk_usage(self._folder).free - MIN_FREE_DISK_BYTES
        available_bytes = min(self._max_bytes - self._used_bytes, usable_disk_bytes)
        while available_bytes < size and self._evictable:
            if size and available_bytes + sum(self._evictable.values()) < size:
                break
            file = next(iter(self._evictable))
            freed_bytes = self._evictable.pop(file)
            file.unlink(missing_ok=True)
            available_bytes += freed_bytes
            self._used_bytes -= freed_bytes
        return available_bytes >= size
