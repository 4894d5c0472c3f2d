"""Caches a model's packed weights on disk, so that a later `dspark run` maps them instead of packing them again.

Packing is quick, but it needs new memory, which the operating system must zero. That is a third of a large model's
start. Only the server of a single answer uses this cache. Any other runs for long enough to want memory of its own,
which has huge pages on any file system, is interleaved across NUMA nodes, and cannot be evicted.

An entry is one file: the weights, a `_Trailer` in JSON, the trailer's length, and a checksum of all that. Its name
stands for a model's path and options. Its *key* is a digest of all else that the bytes depend on.

Invariants:

- An entry is used only if its key is the expected one and the checksum of all its bytes is right. Any other is a miss.
- An entry is mapped read-only, and is never changed in place. So deleting or replacing it disturbs no running process.
- The entries stay within their budget, and a disk that is full, slow or read-only costs at most `MAX_WRITE_S`.
"""

import math
import mmap
import os
import re
import shutil
import threading
import time
from collections.abc import Buffer, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import msgspec
import numpy as np
import xxhash
from msgspec import Struct

from dspark import __version__, models, system
from dspark.errors import UserError
from dspark.models.files.file_cache import FileVersion
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import gguf_files
from dspark.native.loader import FOLDER as NATIVE_FOLDER
from dspark.process.children import link
from dspark.process.children.signals import exit_on_signals
from dspark.process.files import derived_cache
from dspark.process.files.shared_files import put, put_bytes

BUDGET_VARIABLE = "DSPARK_WEIGHT_CACHE_GIB"
DEFAULT_BUDGET_GIB = 8.0
MIN_WEIGHT_BYTES = 1 << 30
"""Smaller weights are packed in about a tenth of a start, which is not worth their space."""
MAX_WRITE_S = 7.0
"""The longest that a write may delay the end of `dspark run`, which kills its server after 10 s."""
_RETRY_AFTER_S = 24 * 3600.0
"""The time for which an empty entry, which a write that was too slow has left, prevents another attempt."""
_RECENT_USE_S = 24 * 3600.0
"""An entry that was used this recently is not evicted. Else models that take turns would be written at every start."""
_ABANDONED_AFTER_S = 600.0
"""The age at which a temporary file must be that of a killed process."""
_FREE_DISK_FACTOR = 4
"""An entry takes at most one part in this many of the free disk space."""
_CHUNK_BYTES = 1 << 24
_LENGTH_BYTES = 8
_CHECKSUM_BYTES = xxhash.xxh3_128().digest_size
_ENTRY_NAME = re.compile(r"packed-[0-9a-f]{32}")
_TEMPORARY_NAME = re.compile(r"\.[0-9a-f]{32}")


class MatrixLayout(Struct, frozen=True, array_like=True):
    """The fields of a matrix's C structure that packing sets."""

    format: int
    int8_activations: int
    out_features: int
    column_bytes: int


class _Trailer(Struct, frozen=True):
    key: str
    layouts: dict[str, MatrixLayout]


class MappedWeights(Struct, frozen=True):
    """The read-only weights of an intact entry. They begin at the address `base`, and live as long as `mapping`."""

    mapping: mmap.mmap
    base: int
    key: str
    layouts: dict[str, MatrixLayout]


def read_budget_bytes() -> int:
    """Return the disk space that all entries may take together. Raises UserError."""
    text = os.environ.get(BUDGET_VARIABLE) or str(DEFAULT_BUDGET_GIB)
    with suppress(ValueError):
        if 0 <= (budget_gib := float(text)) < math.inf:
            return int(budget_gib * 2**30)
    raise UserError(f"{BUDGET_VARIABLE}={text} is no size", remedy="give a number of GiB, or 0 to store no weights")


def make_key(source: TargetSource, tensors: Mapping[str, StoredTensor], *settings: object) -> str:
    """Return a digest of all that the packed bytes of these tensors depend on, including the `repr` of the `settings`.

    Any write to the model's files changes it, and so does one to the code that reads and packs weights.
    """
    path = source.path
    if path.is_dir():
        files = [*path.glob("*.json"), *path.glob("*.safetensors")]
    else:
        files = [path.with_name(name) for name in gguf_files(path.name)]
    files += [*Path(models.__file__).parent.rglob("*.py"), *NATIVE_FOLDER.glob("_step*")]
    versions = []
    for file in sorted(files):
        with suppress(OSError):  # a server outlives the deletion of its files
            versions.append(FileVersion.of(file))
    formats = [(name, tensor.kind, tensor.packed_kind, tensor.shape) for name, tensor in tensors.items()]
    dependencies = (__version__, versions, source.weights_digest(), formats, settings)
    return xxhash.xxh3_128_hexdigest(repr(dependencies).encode())


class WeightCacheEntry:
    """The entry for the model and options that `identity` describes. It may not exist yet."""

    def __init__(self, identity: str, budget_bytes: int) -> None:
        self.path = derived_cache.folder() / "weights" / f"packed-{xxhash.xxh3_128_hexdigest(os.fsencode(identity))}"
        self._budget_bytes = budget_bytes
        self._reader: threading.Thread | None = None
        self._weights: MappedWeights | None = None

    def begin_reading(self) -> bool:
        """Map the entry and verify its checksum in a thread, beside the server's imports. Return whether it exists."""
        try:
            with self.path.open("rb") as file:
                mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            reader = threading.Thread(target=self._verify, args=(mapping,), name="dspark-weight-cache", daemon=True)
            reader.start()
        except OSError, ValueError, RuntimeError:  # it is missing or empty, or no further thread can be started
            return False
        self._reader = reader
        return True

    def take(self, key: str) -> MappedWeights | None:
        """Wait for `begin_reading`, and return the weights if they are intact and were stored under this key."""
        if self._reader is not None:
            self._reader.join()
        weights, self._weights = self._weights, None
        if weights is None or weights.key != key:
            return None
        with suppress(OSError):
            os.utime(self.path)  # eviction goes by the last use
        return weights

    def store(self, key: str, weights: Buffer, layouts: dict[str, MatrixLayout]) -> None:
        """Store the weights in place of any earlier ones, unless the budget or the disk does not allow it.

        A termination signal raises SystemExit, and leaves no file.
        """
        trailer = msgspec.json.encode(_Trailer(key, layouts))
        trailer += len(trailer).to_bytes(_LENGTH_BYTES, "little")
        with suppress(OSError), exit_on_signals():
            if self._was_too_slow():
                return
            self.path.unlink(missing_ok=True)
            try:
                put(self.path, lambda temporary: self._write(temporary, memoryview(weights), trailer))
            except TimeoutError:
                put_bytes(self.path, b"")

    def _verify(self, mapping: mmap.mmap) -> None:
        content = memoryview(mapping)[:-_CHECKSUM_BYTES]
        checksum = xxhash.xxh3_128()
        checksum.update(content)  # in one call, since each would wait for the GIL afterwards
        if checksum.digest() != mapping[-_CHECKSUM_BYTES:]:
            return
        trailer_bytes = int.from_bytes(content[-_LENGTH_BYTES:], "little")
        with suppress(msgspec.DecodeError):  # another release has written it
            trailer = msgspec.json.decode(content[:-_LENGTH_BYTES][-trailer_bytes:], type=_Trailer)
            base = np.frombuffer(mapping, np.uint8).ctypes.data
            self._weights = MappedWeights(mapping, base, trailer.key, trailer.layouts)

    def _was_too_slow(self) -> bool:
        with suppress(FileNotFoundError):
            status = self.path.stat()
            return status.st_size == 0 and time.time() - status.st_mtime < _RETRY_AFTER_S
        return False

    def _write(self, temporary: Path, weights: memoryview, trailer: bytes) -> None:
        """Write the entry to a temporary file. Raises TimeoutError after `MAX_WRITE_S`, or another OSError."""
        size_bytes = len(weights) + len(trailer) + _CHECKSUM_BYTES
        if size_bytes > shutil.disk_usage(temporary.parent).free / _FREE_DISK_FACTOR:
            raise OSError("the disk is too full")
        _evict(temporary.parent, self._budget_bytes - size_bytes)
        link.send(link.ChildEvent.STORING_WEIGHTS)
        with open(temporary, "xb", opener=system.open_private) as file:
            _write_with_checksum(file, weights, trailer)
        _evict(temporary.parent, self._budget_bytes)  # another process may have stored an entry meanwhile


def _write_with_checksum(file: BinaryIO, weights: memoryview, trailer: bytes) -> None:
    deadline_s = time.monotonic() + MAX_WRITE_S
    checksum = xxhash.xxh3_128()
    for start in range(0, len(weights), _CHUNK_BYTES):
        if time.monotonic() >= deadline_s:
            raise TimeoutError
        chunk = weights[start : start + _CHUNK_BYTES]
        checksum.update(chunk)
        file.write(chunk)
    checksum.update(trailer)
    file.write(trailer + checksum.digest())


def _evict(folder: Path, budget_bytes: int) -> None:
    """Delete abandoned files, and the least recently used entries beyond the budget. Raises OSError unless all fit."""
    now_s = time.time()
    used_bytes = 0
    evictable: list[tuple[float, int, Path]] = []
    for path in folder.iterdir():  # the user may have named a folder with other files
        is_temporary = _TEMPORARY_NAME.fullmatch(path.name)
        if not (is_temporary or _ENTRY_NAME.fullmatch(path.name)):
            continue
        try:
            status = path.stat()
        except FileNotFoundError:  # another process has just renamed or deleted it
            continue
        age_s = now_s - status.st_mtime
        if is_temporary and age_s > _ABANDONED_AFTER_S:
            path.unlink()
            continue
        used_bytes += status.st_size
        if age_s > _RECENT_USE_S:
            evictable.append((status.st_mtime, status.st_size, path))
    if used_bytes - sum(size_bytes for _, size_bytes, _ in evictable) > budget_bytes:
        raise OSError("the budget is taken by entries in use")
    for _, size_bytes, path in sorted(evictable):
        if used_bytes > budget_bytes:
            path.unlink()
            used_bytes -= size_bytes
