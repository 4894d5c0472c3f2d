"""The weights that a lender has been sent, on its disk: a file for each tensor, named by the sender's hash of it.

llama.cpp's own cache has no bound, and takes a file that was cut short for a whole one.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from dspark import system
from dspark_proto.buffers import Buffer

SPARED_BYTES = 2 << 30
"""So much of the disk stays free."""
_ABANDONED_S = 3600


def usual_folder() -> Path:
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "dspark", "lent")


class Shelf:
    """For one connection. What that has used is never dropped for room, or a model beyond the bound would get no hit.

    Raises OSError for a folder that is not this user's alone.
    """

    def __init__(self, folder: Path, most_bytes: int) -> None:
        system.PrivateFolder(folder).close()
        self._folder = folder
        self._most_bytes = most_bytes
        self._bytes = 0
        self._unused: dict[Path, int] = {}
        """Sizes, the least recently used first."""
        for facts, file in sorted(((file.stat(), file) for file in folder.iterdir()), key=lambda one: one[0].st_mtime):
            if file.suffix == ".tensor":
                self._unused[file], self._bytes = facts.st_size, self._bytes + facts.st_size
            elif file.suffix == ".part" and time.time() - facts.st_mtime > _ABANDONED_S:
                file.unlink()
        self._make_room(0)

    def open(self, name: bytes) -> BinaryIO | None:
        file = self._file(name)
        with suppress(OSError):
            os.utime(file)
            self._unused.pop(file, None)
            return file.open("rb")
        return None

    def keeping(self, name: bytes, size: int, pieces: Iterable[Buffer]) -> Iterator[Buffer]:
        """Yields all pieces, whatever the disk does. The file appears whole or not at all."""
        part = self._file(name).with_suffix(f".{os.getpid()}.part")
        opened = None
        with suppress(OSError):
            opened = part.open("wb", buffering=0) if self._make_room(size) else None
        try:
            for piece in pieces:
                if opened is not None:
                    with suppress(OSError):
                        size -= opened.write(piece)
                yield piece
            if opened is not None and not size:
                with suppress(OSError):
                    os.fsync(opened.fileno())
                    self._bytes += opened.tell()
                    opened.close()
                    part.replace(self._file(name))
        finally:
            if opened is not None:
                with suppress(OSError):
                    opened.close()
                    part.unlink()

    def _file(self, name: bytes) -> Path:
        return self._folder / f"{name.hex()}.tensor"

    def _make_room(self, size: int) -> bool:
        room = min(self._most_bytes - self._bytes, shutil.disk_usage(self._folder).free - SPARED_BYTES)
        while room < size and self._unused and (not size or room + sum(self._unused.values()) >= size):
            file = next(iter(self._unused))
            freed = self._unused.pop(file)
            file.unlink(missing_ok=True)
            room = room + freed
            self._bytes = self._bytes - freed
        return room >= size
