"""The folder of `--prefix-cache-dir`: files of byte arrays, which only threads of its own read and write.

A file is `MAGIC`, the number of arrays and the size of each (little-endian, 8 bytes each), the arrays, and the XXH3-128
of all that. The sizes and each array are padded with zeros to 64 bytes. The first array has the keys that say whose the
others are. A file appears whole, by a rename. It is not synced, since the checksum finds what a power cut leaves.

Servers that share the folder write in turn, under a lock on it, and read without one.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import secrets
import stat
import struct
import threading
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path

import numpy as np
import xxhash

from dspark import system
from dspark.errors import UserError
from dspark.models.saved import Saved, fresh

logger = logging.getLogger(__name__)

MAGIC = b"dspfx\0\0\1"
"""Its last byte is the version of the format."""
SECRET = "secret"
SECRET_BYTES = 32
UNFINISHED = "unfinished"
MOST_FILES = 16_384
MOST_ARRAYS = 4096
LOOK_EVERY_S = 0.2
"""For the files of other servers."""
LOCK_WAIT_S = 10.0
_NAME = re.compile(r"(?:rows|taps|state)-([0-9]+)-[0-9a-f]+")
_ALIGN = 64
_PAGE = 4096
_SUM_BYTES = 16


def encode(arrays: Saved) -> Iterator[memoryview]:
    """The parts of a file."""
    checksum = xxhash.xxh3_128()
    head = MAGIC + struct.pack(f"<{1 + len(arrays)}Q", len(arrays), *(array.nbytes for array in arrays))
    for part in (memoryview(head), *(array.data for array in arrays)):
        for padded in (part, memoryview(bytes(-part.nbytes % _ALIGN))):
            checksum.update(padded)
            yield padded
    yield memoryview(checksum.digest())


def decode(file: FileIO, most: int) -> Saved:
    """The arrays of an open file of at most so many bytes. Raises ValueError, OSError and MemoryError."""
    head = file.read(16 + 8 * MOST_ARRAYS) or b""
    size = os.fstat(file.fileno()).st_size
    count = int.from_bytes(head[8:16], "little")
    if not head.startswith(MAGIC) or not 0 < count <= (len(head) - 16) // 8:
        raise ValueError("it is of another format")
    sizes = struct.unpack_from(f"<{count}Q", head, 16)
    if not size == _file_bytes(sizes) <= most:
        raise ValueError("it has the wrong size")
    data = fresh(size)
    done = file.seek(0)
    while done < size and (more := file.readinto(data[done:].data)):
        done += more
    if xxhash.xxh3_128_digest(data[:-_SUM_BYTES].data) != data[-_SUM_BYTES:].tobytes():
        raise ValueError("its checksum is wrong")
    arrays = []
    offset = _padded(16 + 8 * count)
    for length in sizes:
        arrays.append(data[offset : offset + length])
        offset += _padded(length)
    return arrays


def _padded(size: int, unit: int = _ALIGN) -> int:
    return size + -size % unit


def _file_bytes(sizes: Iterable[int]) -> int:
    padded = [_padded(size) for size in sizes]
    return _padded(16 + 8 * len(padded)) + sum(padded) + _SUM_BYTES


class PrefixFiles:
    """Raises UserError for a folder that cannot be used. No method but `close` waits for the disk.

    limit: the most bytes of all its files, whoever wrote them. weights: a digest of the target's.
    secret: of the folder. Keys are made with it, so that a file by itself confirms no guess at a text or a salt.
    """

    def __init__(self, path: Path, limit: int, weights: str) -> None:
        self.path = path
        self.limit = limit
        self.weights = weights
        self.secret = secrets.token_bytes(SECRET_BYTES)
        self._names: list[str] = []  # sorted, and replaced as a whole
        self._known: dict[str, tuple[int, int]] = {}  # the time of last use, and the size
        self._going: set[str] = set()
        self._guard = threading.Lock()
        self._closing = threading.Event()
        self._warned = False
        try:
            self._folder = system.PrivateFolder(path)
            self._at, self._within = self._folder.at, self._folder.descriptor
            self._begin()
        except OSError as error:
            raise UserError(f"--prefix-cache-dir {path}: {error.strerror}: name a folder of your own") from None
        self._writer = ThreadPoolExecutor(1, "dspark-prefix-writer")
        self._readers = ThreadPoolExecutor(2, "dspark-prefix-reader")
        self._watcher = threading.Thread(target=self._watch, name="dspark-prefix-watcher", daemon=True)
        self._watcher.start()

    def nearest(self, name: str) -> tuple[str, int]:
        """The file whose name begins most like this one, and with how many of its characters."""
        names = self._names
        at = bisect_left(names, name)
        shared = {other: _shared(name, other) for other in names[max(0, at - 1) : at + 1] if other not in self._going}
        return max(shared.items(), key=lambda one: one[1], default=("", 0))

    def read(self, name: str, keys: bytes, dependents: Iterable[str] = ()) -> Future[Saved | None]:
        """The arrays behind the first, which must begin with these keys. If the file is damaged, it is removed.

        dependents: go with it. They are computed again anyway, and what has hit one file has often hit more.
        """
        return self._readers.submit(self._read, name, keys, dependents)

    def write(self, name: str, keys: bytes, arrays: Saved, used_ns: int) -> Future[bool]:
        """Whether it was written. It replaces the files whose names its own begins with."""
        return self._writer.submit(self._write, name, [np.frombuffer(keys, np.uint8), *arrays], used_ns)

    def touch(self, names: list[str], used_ns: int) -> None:
        """Files go in the order of their last use, and of one text its end goes first."""
        self._writer.submit(self._touch, names, used_ns)

    def remove(self, names: list[str]) -> None:
        self._going.update(names)
        self._writer.submit(self._remove, names).add_done_callback(lambda _: self._going.difference_update(names))

    def close(self) -> None:
        """Once all that it was given is written."""
        self._closing.set()
        self._readers.shutdown(cancel_futures=True)
        self._writer.shutdown()
        self._watcher.join()
        self._folder.close()

    def _begin(self) -> None:
        try:
            with self._locked():
                self._keep_secret(adopt=True)
                self._make_room(0, time.time_ns(), 0)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EAGAIN):
                raise
            self._adopt_secret()
            self._warn(error)

    def _adopt_secret(self) -> bool:
        with suppress(OSError), open(self._folder.open(SECRET, os.O_RDONLY), "rb") as file:
            if len(secret := file.read(SECRET_BYTES + 1) or b"") == SECRET_BYTES:
                self.secret = secret
                return True
        return False

    def _keep_secret(self, *, adopt: bool) -> None:
        """Somebody may empty the folder at any time."""
        if not (self._adopt_secret() if adopt else os.access(self._at(SECRET), os.F_OK, dir_fd=self._within)):
            self._put(SECRET, [memoryview(self.secret)], time.time_ns())

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Whatever is unfinished then was left by a process that has died."""
        deadline = time.monotonic() + LOCK_WAIT_S
        while not system.try_lock(self._folder.lock):
            if time.monotonic() > deadline or (self._closing.is_set() and self._warned):
                raise OSError(errno.EAGAIN, "another server keeps it locked")
            time.sleep(0.005)
        try:
            self._unlink(UNFINISHED)
            yield
        finally:
            self._unlink(UNFINISHED)
            self._folder.unlock()

    def _read(self, name: str, keys: bytes, dependents: Iterable[str]) -> Saved | None:
        try:
            with open(self._folder.open(name, os.O_RDONLY), "rb", 0) as file:
                own, *arrays = decode(file, self.limit)
            if own.tobytes().startswith(keys):
                return arrays
            raise ValueError("it belongs to another text or folder")
        except MemoryError:
            logger.warning("no memory is left to read a stored prefix, so it is computed again")
        except FileNotFoundError:  # it has had to make room
            self._remove([name])
        except (OSError, ValueError) as error:
            logger.warning("a prefix is computed again, since %s cannot be used: %s", self.path / name[:32], error)
            self._remove([name, *dependents])
        return None

    def _write(self, name: str, arrays: Saved, used_ns: int) -> bool:
        try:
            with self._locked():
                self._keep_secret(adopt=False)
                size = _padded(_file_bytes(array.nbytes for array in arrays), _PAGE)
                if not self._make_room(size, used_ns, _start(name)):
                    return False
                self._put(name, encode(arrays), used_ns)
                self._remove([other for other in self._names if name.startswith(other) and other != name])
        except OSError as error:
            self._warn(error)
            return False
        self._warned = False
        return True

    def _put(self, name: str, parts: Iterable[memoryview], used_ns: int) -> None:
        with open(self._folder.open(UNFINISHED, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            file.writelines(parts)
        os.utime(self._at(UNFINISHED), ns=(used_ns, used_ns), dir_fd=self._within)
        os.replace(self._at(UNFINISHED), self._at(name), src_dir_fd=self._within, dst_dir_fd=self._within)

    def _make_room(self, size: int, used_ns: int, start: int) -> bool:
        """For a file of this size, last use and first position. False if it would be the first to go itself."""
        known = self._look()
        excess = sum(size for _, size in known.values()) + size + _PAGE - self.limit, len(known) + 1 - MOST_FILES
        if max(excess) <= 0:
            return True
        known = self._look(afresh=True)
        size_over, files_over = excess
        going = []
        for order, name in sorted(((used, -_start(name)), name) for name, (used, _) in known.items()):
            if max(size_over, files_over) <= 0 or (
                size and used_ns <= order[0] <= time.time_ns() and (used_ns, -start) < order
            ):
                break
            going.append(name)
            size_over = size_over - known[name][1]
            files_over = files_over - 1
        fits = max(size_over, files_over) <= 0
        self._remove(going if fits or not size else [])
        return fits

    def _touch(self, names: list[str], used_ns: int) -> None:
        for name in names:
            with suppress(OSError):
                if os.stat(self._at(name), dir_fd=self._within).st_mtime_ns < used_ns:
                    os.utime(self._at(name), ns=(used_ns, used_ns), dir_fd=self._within)

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self._unlink(name)
        with suppress(OSError):
            self._look()

    def _unlink(self, name: str) -> None:
        with suppress(OSError):
            os.unlink(self._at(name), dir_fd=self._within)

    def _look(self, *, afresh: bool = False) -> dict[str, tuple[int, int]]:
        """Catch up with the folder. Files of other names are not ours."""
        with self._guard:
            before = {} if afresh else self._known
            known = {}
            for name in self._folder.names():
                if name in before:
                    known[name] = before[name]
                elif _NAME.fullmatch(name):
                    with suppress(FileNotFoundError):
                        found = os.stat(self._at(name), dir_fd=self._within, follow_symlinks=False)
                        if stat.S_ISREG(found.st_mode):
                            known[name] = found.st_mtime_ns, _padded(found.st_size, _PAGE)
            self._known, self._names = known, sorted(known)
            return known

    def _watch(self) -> None:
        """It looks once more after a change, since the next may come within the same tick of the folder's time."""
        seen = [0, 0]
        while not self._closing.wait(LOOK_EVERY_S):
            with suppress(OSError):
                if (changed := self._folder.changed_ns()) != seen[0]:
                    self._look()
                seen = [seen[1], changed]

    def _warn(self, error: OSError) -> None:
        if not self._warned:
            logger.warning("--prefix-cache-dir %s: %s: no prefix is stored until that ends", self.path, error.strerror)
        self._warned = True


def _shared(name: str, other: str) -> int:
    return bisect_left(range(1, len(name) + 1), True, key=lambda count: not other.startswith(name[:count]))


def _start(name: str) -> int:
    return int(name.split("-")[1])
