"""The folder of `--prefix-cache-dir`: the file format, background I/O and LRU eviction.

The folder keeps the prefix cache across restarts. A file holds KV entries (`rows-`), the hidden states that a drafter
reads (`taps-`), or a hybrid model's recurrent state (`state-`).

A file consists of:

1. `MAGIC`, the number of arrays, and the size of each array. Each number has 8 bytes, and is little-endian.
2. The arrays. The first holds the keys that say which text the others belong to (see `prefix_names`).
3. The XXH3-128 checksum of all that.

The header and each array are padded with zeros to a multiple of 64 bytes.

Invariants:

- A file appears whole, by a rename. It is not synced, since the checksum detects what a power cut leaves.
- Servers that share the folder write under a lock on it, and read without one.
- A write leaves a reserve of the disk free for other programs, whatever the capacity allows.
- Only files that have both the name and the first bytes of a prefix file are evicted, since others may be the user's.

Files are evicted at the capacity, at `MAX_FILES`, and when the disk or a quota is full: demoted files first, and then
the least recently used. If that does not suffice, the server warns and stores nothing. A deleted folder is recreated.
"""

import errno
import logging
import os
import re
import secrets
import shutil
import stat
import struct
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from io import FileIO
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import numpy as np
import xxhash

from dspark import system
from dspark.errors import UserError
from dspark.models.saved import Saved, allocate

logger = logging.getLogger(__name__)

MAGIC = b"dspfx\0\0\1"
"""The first bytes of every file. The last of them is the version of the format."""
SECRET_FILE = "secret"
SPARE_SECRET_FILE = "secret.dspark"
"""The secret's name in a folder where `SECRET_FILE` is something else, such as the user's --secret-file."""
SECRET_BYTES = 32
TEMPORARY_FILE = "unfinished.dspark"
MAX_FILES = 16_384
MAX_ARRAYS = 4096
SCAN_INTERVAL_S = 0.2
"""The interval at which the folder is checked for the files of other servers."""
RESERVE_SHARE = 0.05
"""The share of the disk that stays free, up to `MAX_RESERVE_BYTES`."""
MAX_RESERVE_BYTES = 1 << 30
LOCK_TIMEOUT_S = 10.0
DEMOTED_NS = 10**18
"""The mtime of demoted files, which makes them the first to be evicted. It is in 2001, which any file system stores."""
_FILE_NAME = re.compile(r"(?:rows|taps|state)-([0-9]+)-[0-9a-f]+")
_SIZES_OFFSET = 16
"""The position of the arrays' sizes in the header, after `MAGIC` and the number of arrays."""
_ALIGNMENT_BYTES = 64
_PAGE_BYTES = 4096
_CHECKSUM_BYTES = 16


class _Entry(NamedTuple):
    """A file's time of last use, which is stored as its mtime, and its size in whole pages."""

    used_ns: int
    size_bytes: int


def encode(arrays: Saved) -> Iterator[memoryview]:
    """Yield the consecutive parts of a file that holds these arrays."""
    checksum = xxhash.xxh3_128()
    header = MAGIC + struct.pack(f"<{1 + len(arrays)}Q", len(arrays), *(array.nbytes for array in arrays))
    for part in (memoryview(header), *(array.data for array in arrays)):
        for padded in (part, memoryview(bytes(-part.nbytes % _ALIGNMENT_BYTES))):
            checksum.update(padded)
            yield padded
    yield memoryview(checksum.digest())


def decode(file: FileIO, max_bytes: int) -> Saved:
    """Read and check an open file, and return its arrays. Raises ValueError, OSError and MemoryError."""
    header = file.read(_SIZES_OFFSET + 8 * MAX_ARRAYS) or b""
    size = os.fstat(file.fileno()).st_size
    array_count = int.from_bytes(header[len(MAGIC) : _SIZES_OFFSET], "little")
    if not header.startswith(MAGIC) or not 0 < array_count <= (len(header) - _SIZES_OFFSET) // 8:
        raise ValueError("it is of another format")
    sizes = struct.unpack_from(f"<{array_count}Q", header, _SIZES_OFFSET)
    if size != _file_bytes(sizes) or size > max_bytes:
        raise ValueError("it has the wrong size")
    data = allocate(size)
    filled_bytes = file.seek(0)
    while filled_bytes < size and (read_bytes := file.readinto(data[filled_bytes:].data)):
        filled_bytes += read_bytes
    if xxhash.xxh3_128_digest(data[:-_CHECKSUM_BYTES].data) != data[-_CHECKSUM_BYTES:].tobytes():
        raise ValueError("its checksum is wrong")
    arrays = []
    offset = _padded(_SIZES_OFFSET + 8 * array_count)
    for length in sizes:
        arrays.append(data[offset : offset + length])
        offset += _padded(length)
    return arrays


def _padded(size: int, unit: int = _ALIGNMENT_BYTES) -> int:
    return size + -size % unit


def _file_bytes(sizes: Iterable[int]) -> int:
    padded = [_padded(size) for size in sizes]
    return _padded(_SIZES_OFFSET + 8 * len(padded)) + sum(padded) + _CHECKSUM_BYTES


class PrefixFiles:
    """A folder of prefix files, which background threads read and write. No method but `close` waits for the disk.

    `capacity_bytes` limits the size of all files, whichever server wrote them. `weights` is a digest of the target's
    weights. The constructor raises UserError for a folder that cannot be used.
    """

    def __init__(self, path: Path, capacity_bytes: int, weights: str) -> None:
        self.path = path
        self.capacity_bytes = capacity_bytes
        self.weights = weights
        self.are_weights_intact: Callable[[], bool] = lambda: True
        """Whether `weights` still describes the loaded weights. The writing thread asks before each file."""
        self.secret = secrets.token_bytes(SECRET_BYTES)
        """The key for hashing texts. Without it, a file's name and keys cannot confirm a guess at a text or a salt."""
        self._names: list[str] = []
        """The sorted names of the files. The list is replaced as a whole, so it can be read without a lock."""
        self._entries: dict[str, _Entry] = {}
        self._being_removed: set[str] = set()
        self._scan_lock = threading.Lock()
        self._closing = threading.Event()
        self._has_warned = False
        try:
            self._folder = system.PrivateFolder(path)
            self._path_of = self._folder.at
            self._dir_fd = self._folder.descriptor
            self._secret_file = _choose_secret_file(self._folder)
            self._prepare_folder()
        except OSError as error:
            raise UserError(f"--prefix-cache-dir {path}: {error.strerror}: name a folder of your own") from None
        self._writer = ThreadPoolExecutor(1, "dspark-prefix-writer")
        self._readers = ThreadPoolExecutor(2, "dspark-prefix-reader")
        self._watcher = threading.Thread(target=self._watch, name="dspark-prefix-watcher", daemon=True)
        self._watcher.start()

    def match(self, name: str) -> tuple[str, int]:
        """Return the stored name that has the longest common prefix with `name`, and the length of that prefix."""
        names = self._names
        index = bisect_left(names, name)
        neighbours = [other for other in names[max(0, index - 1) : index + 1] if other not in self._being_removed]
        matches = [(other, _common_prefix_length(name, other)) for other in neighbours]
        return max(matches, key=lambda match: match[1], default=("", 0))

    def list_starts(self, kind: str) -> set[int]:
        """Return the positions at which the stored files of this kind start, whichever texts they belong to."""
        names = self._names
        from_first = names[bisect_left(names, kind) :]
        return set(map(_start_position, takewhile(lambda name: name.startswith(kind), from_first)))

    def read(self, name: str, keys: bytes, dependents: Iterable[str] = ()) -> Future[Saved | None]:
        """Start to read a file whose keys must begin with `keys`. The result is its other arrays, or None on failure.

        A damaged file is removed together with its `dependents`. Those are recomputed anyway, and whatever has damaged
        one file has often damaged more.
        """
        return self._readers.submit(self._read, name, keys, dependents)

    def write(self, name: str, keys: bytes, arrays: Saved, used_ns: int) -> Future[bool]:
        """Start to write a file. The result says whether it was written.

        The file replaces the shorter versions of its piece, whose names are prefixes of its own.
        """
        return self._writer.submit(self._write, name, [np.frombuffer(keys, np.uint8), *arrays], used_ns)

    def touch(self, names: list[str], used_ns: int) -> None:
        """Advance the time of last use of these files, which postpones their eviction."""
        self._writer.submit(self._touch, names, used_ns)

    def demote(self, names: list[str]) -> None:
        """Make these files the first to be evicted, also by other servers, until somebody touches them."""
        self._writer.submit(self._demote, names)

    def remove(self, names: list[str]) -> None:
        """Remove these files in the background. They stop matching at once."""
        self._being_removed.update(names)
        self._writer.submit(self._remove, names).add_done_callback(
            lambda _: self._being_removed.difference_update(names)
        )

    def close(self) -> None:
        """Wait for the pending writes, and stop the threads."""
        self._closing.set()
        self._readers.shutdown(cancel_futures=True)
        self._writer.shutdown()
        self._watcher.join()
        self._folder.close()

    def _prepare_folder(self) -> None:
        """Load or create the secret, and evict down to the capacity. A full or locked folder causes only a warning."""
        try:
            with self._locked():
                if not self._load_secret():
                    self._write_secret()
                self._evict_for(size_bytes=0, used_ns=time.time_ns(), start=0)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EAGAIN):
                raise
            self._load_secret()
            self._warn_once(error)

    def _load_secret(self) -> bool:
        """Adopt the secret that the folder has. Return whether there is a valid one."""
        with suppress(OSError), open(self._folder.open(self._secret_file, os.O_RDONLY), "rb") as file:
            secret = file.read(SECRET_BYTES + 1) or b""
            if len(secret) == SECRET_BYTES:
                self.secret = secret
                return True
        return False

    def _write_secret(self) -> None:
        self._write_atomically(self._secret_file, [memoryview(self.secret)], time.time_ns())

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the folder's write lock. A temporary file that exists by then was left by a process that has died."""
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while not system.try_lock(self._folder.lock):
            if time.monotonic() > deadline or (self._closing.is_set() and self._has_warned):
                raise OSError(errno.EAGAIN, "another server keeps it locked")
            time.sleep(0.005)
        try:
            self._unlink(TEMPORARY_FILE)
            yield
        finally:
            self._unlink(TEMPORARY_FILE)
            self._folder.unlock()

    def _read(self, name: str, keys: bytes, dependents: Iterable[str]) -> Saved | None:
        try:
            with open(self._folder.open(name, os.O_RDONLY), "rb", 0) as file:
                stored_keys, *arrays = decode(file, self.capacity_bytes)
            if stored_keys.tobytes().startswith(keys):
                return arrays
            raise ValueError("it belongs to another text or folder")
        except MemoryError:
            logger.warning("no memory is left to read a stored prefix, so it is computed again")
        except FileNotFoundError:  # it has been evicted, and a file of that name by now is a new one
            with suppress(OSError):
                self._scan()
        except (OSError, ValueError) as error:
            logger.warning("a prefix is computed again, since %s cannot be used: %s", self.path / name[:32], error)
            self._remove([name, *dependents])
        return None

    def _write(self, name: str, arrays: Saved, used_ns: int) -> bool:
        if not self.are_weights_intact():
            return False
        try:
            with self._scan_lock:  # two listings of one descriptor would disturb each other
                self._folder.recreate_if_removed()
            with self._locked():
                if not os.access(self._path_of(self._secret_file), os.F_OK, dir_fd=self._dir_fd):
                    self._write_secret()  # somebody may empty the folder at any time
                if not self._evict_and_write(name, arrays, used_ns):
                    return False
                superseded = [other for other in self._names if name.startswith(other) and other != name]
                self._remove([other for other in superseded if _is_prefix_file(self._folder, other)])
        except OSError as error:
            self._warn_once(error)
            return False
        self._has_warned = False
        return True

    def _evict_and_write(self, name: str, arrays: Saved, used_ns: int) -> bool:
        """Write a file in place of older ones. Return False if the capacity forbids it, or raise if the disk does."""
        size_bytes = _padded(_file_bytes(array.nbytes for array in arrays), _PAGE_BYTES)
        start = _start_position(name)
        missing_bytes = _count_missing_bytes(self.path, size_bytes)
        if not self._evict_for(size_bytes, used_ns, start, missing_bytes):
            if missing_bytes:
                raise OSError(errno.ENOSPC, "its disk is nearly full")
            return False
        try:
            self._write_atomically(name, encode(arrays), used_ns)
        except OSError as error:
            # A quota does not show in the disk's free space.
            self._unlink(TEMPORARY_FILE)
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            if not (is_full and self._evict_for(size_bytes, used_ns, start, missing_bytes=size_bytes)):
                raise
            self._write_atomically(name, encode(arrays), used_ns)
        return True

    def _write_atomically(self, name: str, parts: Iterable[memoryview], used_ns: int) -> None:
        with open(self._folder.open(TEMPORARY_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            file.writelines(parts)
        os.utime(self._path_of(TEMPORARY_FILE), ns=(used_ns, used_ns), dir_fd=self._dir_fd)
        os.replace(self._path_of(TEMPORARY_FILE), self._path_of(name), src_dir_fd=self._dir_fd, dst_dir_fd=self._dir_fd)

    def _evict_for(self, size_bytes: int, used_ns: int, start: int, missing_bytes: int = 0) -> bool:
        """Evict files until a new one with this size, time of last use and first position fits. Return whether it does.

        The least recently used files go first, and the end of a text goes before its beginning. If the new file would
        itself be next in that order, nothing is evicted. A size of 0 only enforces the limits. `missing_bytes` must
        be freed even within the capacity, because the disk lacks them.
        """
        entries = self._scan()
        used_bytes = sum(entry.size_bytes for entry in entries.values()) + _PAGE_BYTES  # the secret takes a page
        excess_bytes = max(used_bytes + size_bytes - self.capacity_bytes, missing_bytes)
        excess_files = len(entries) + 1 - MAX_FILES
        if excess_bytes <= 0 and excess_files <= 0:
            return True
        entries = self._scan(refresh=True)
        ranked = sorted(((entry.used_ns, -_start_position(name)), name) for name, entry in entries.items())
        victims = []
        fits = False
        for rank, name in ranked:
            # A time in the future comes from a wrong clock, and protects no file.
            outranks_new_file = rank > (used_ns, -start) and entries[name].used_ns <= time.time_ns()
            if fits or (size_bytes and outranks_new_file):
                break
            # `state-1-20250101` may be the user's, and then takes none of the capacity.
            if _is_prefix_file(self._folder, name):
                victims.append(name)
            excess_bytes -= entries[name].size_bytes
            excess_files -= 1
            fits = excess_bytes <= 0 and excess_files <= 0
        self._remove(victims if fits or not size_bytes else [])
        return fits

    def _touch(self, names: list[str], used_ns: int) -> None:
        for name in names:
            with suppress(OSError):
                if os.stat(self._path_of(name), dir_fd=self._dir_fd).st_mtime_ns < used_ns:
                    os.utime(self._path_of(name), ns=(used_ns, used_ns), dir_fd=self._dir_fd)

    def _demote(self, names: list[str]) -> None:
        for name in names:
            with suppress(OSError):
                os.utime(self._path_of(name), ns=(DEMOTED_NS, DEMOTED_NS), dir_fd=self._dir_fd)

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self._unlink(name)
        with suppress(OSError):
            self._scan()

    def _unlink(self, name: str) -> None:
        with suppress(OSError):
            os.unlink(self._path_of(name), dir_fd=self._dir_fd)

    def _scan(self, *, refresh: bool = False) -> dict[str, _Entry]:
        """List the folder, and return its prefix files. With `refresh`, read the times of known files again too."""
        with self._scan_lock:
            cached = {} if refresh else self._entries
            entries = {}
            for name in self._folder.names():
                if name in cached:
                    entries[name] = cached[name]
                elif _FILE_NAME.fullmatch(name):
                    with suppress(FileNotFoundError):
                        status = os.stat(self._path_of(name), dir_fd=self._dir_fd, follow_symlinks=False)
                        if stat.S_ISREG(status.st_mode):
                            entries[name] = _Entry(status.st_mtime_ns, _padded(status.st_size, _PAGE_BYTES))
            self._entries = entries
            self._names = sorted(entries)
            return entries

    def _watch(self) -> None:
        """Scan the folder twice after each change, since another may follow within the same tick of its timestamp."""
        last_ns = 0
        second_last_ns = 0
        while not self._closing.wait(SCAN_INTERVAL_S):
            with suppress(OSError):
                changed_ns = self._folder.changed_ns()
                if changed_ns != second_last_ns:
                    self._scan()
                second_last_ns = last_ns
                last_ns = changed_ns

    def _warn_once(self, error: OSError) -> None:
        if not self._has_warned:
            logger.warning("--prefix-cache-dir %s: %s: no prefix is stored until that ends", self.path, error.strerror)
        self._has_warned = True


def _choose_secret_file(folder: system.PrivateFolder) -> str:
    """Return the name under which the secret is stored. A power cut may have left its file empty."""
    if SPARE_SECRET_FILE in folder.names():
        return SPARE_SECRET_FILE
    try:
        status = os.stat(folder.at(SECRET_FILE), dir_fd=folder.descriptor, follow_symlinks=False)
    except FileNotFoundError:
        return SECRET_FILE
    has_usual_form = stat.S_ISREG(status.st_mode) and status.st_size in (0, SECRET_BYTES)
    is_readable = has_usual_form and _read_head(folder, SECRET_FILE) is not None
    return SECRET_FILE if is_readable else SPARE_SECRET_FILE


def _read_head(folder: system.PrivateFolder, name: str) -> bytes | None:
    """Return the bytes of a file where `MAGIC` would be, or None if it cannot be read."""
    with suppress(OSError), open(folder.open(name, os.O_RDONLY), "rb", 0) as file:
        return file.read(len(MAGIC))
    return None


def _is_prefix_file(folder: system.PrivateFolder, name: str) -> bool:
    """Return whether a file has any version of our format, or only the zeros that a power cut leaves of one."""
    head = _read_head(folder, name)
    return head is not None and (head.startswith(MAGIC[:-1]) or not any(head))


def _count_missing_bytes(folder: Path, size_bytes: int) -> int:
    """Return how many bytes must be freed so that a new file in `folder` leaves the disk its reserve."""
    with suppress(OSError):
        disk = shutil.disk_usage(folder)
        if disk.total:  # some file systems report no size
            reserve_bytes = min(MAX_RESERVE_BYTES, int(RESERVE_SHARE * disk.total))
            return max(0, size_bytes + reserve_bytes - disk.free)
    return 0


def _common_prefix_length(name: str, other: str) -> int:
    return bisect_left(range(1, len(name) + 1), True, key=lambda count: not other.startswith(name[:count]))


def _start_position(name: str) -> int:
    return int(name.split("-")[1])
