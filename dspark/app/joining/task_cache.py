"""The second machine's folders: one for the files of each task, within a bound for all of them.

A file has its true size and holes where the worker reads nothing, so every reader takes it as it is.
"""

from __future__ import annotations

import hashlib
import itertools
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dspark import system
from dspark.app.joining.task_files import own_folder
from dspark.errors import UserError
from dspark_proto.join.task import PIECE_BYTES_MAX, Task

GIB = 1 << 30
FREE_BYTES = GIB // 2
"""Of the disk, so much is left to others."""
FOLDERS_MAX = 16
_NAME = re.compile(r"[0-9a-f]{32}-(\d{1,19})-\d+")
"""The files' digest, their bytes, and a count for processes that have the same task."""
_LOCK = "lock"


class RefusedTaskError(UserError):
    """Trying again would not help."""


class TaskCache:
    def __init__(self, gib: float) -> None:
        self.root = own_folder("joined")
        self._gib = gib

    @contextmanager
    def folder_for(self, task: Task) -> Iterator[Path]:
        """With `target/` and `drafter/`. No other process changes it meanwhile. Raises UserError, OSError."""
        self.root.mkdir(parents=True, exist_ok=True)
        has_holes = _has_holes(self.root)
        size = task.size if has_holes else sum(file.size for _, file in task.files())
        if size > self._gib * GIB:
            why = "" if has_holes else f", since the files in {self.root} cannot have holes"
            raise RefusedTaskError(
                f"its files take {size / GIB:.2f} GiB{why}: give `dspark join` more than --cache-gib {self._gib:g}"
            )
        content = [(model, file.name, file.size, file.model_dump()["pieces"]) for model, file in task.files()]
        digest = hashlib.sha256(repr(content).encode()).hexdigest()[:32]
        for count in itertools.count():
            (folder := self.root / f"{digest}-{size}-{count}").mkdir(exist_ok=True)
            with (folder / _LOCK).open("ab") as lock:
                if system.try_lock(lock.fileno()):
                    (folder / _LOCK).touch()
                    self._keep_bound(folder)
                    if not has_holes and not (folder / "target").exists():
                        self.make_room(folder, size)
                    _lay_out(folder, task)
                    yield folder
                    return

    def make_room(self, own: Path, size: int) -> None:
        """On the disk, for so many further bytes. Raises UserError."""
        others = self._others(own)
        while size and (free := shutil.disk_usage(own).free) < size + PIECE_BYTES_MAX + FREE_BYTES:
            if not others:
                raise UserError(
                    f"{(size + PIECE_BYTES_MAX + FREE_BYTES) / 1e6:,.0f} MB are needed in {self.root}, and "
                    f"{free / 1e6:,.0f} MB are free: make room, or set HF_ASSETS_CACHE"
                )
            _delete(others.pop())

    def _keep_bound(self, own: Path) -> None:
        kept = [own, *self._others(own)]
        for folder in kept[:0:-1]:
            if (len(kept) > FOLDERS_MAX or sum(map(_bytes_of, kept)) > self._gib * GIB) and _delete(folder):
                kept.remove(folder)

    def _others(self, own: Path) -> list[Path]:
        """The last used comes first."""
        return sorted((one for one in self.root.iterdir() if one != own and _NAME.fullmatch(one.name)), key=_age)


def _lay_out(folder: Path, task: Task) -> None:
    for model, file in task.files():
        (folder / model).mkdir(exist_ok=True)
        (path := folder / model / file.name).touch()
        if path.stat().st_size != file.size:
            with path.open("r+b") as opened:
                system.extend_sparse_file(opened.fileno(), file.size)


def _has_holes(folder: Path) -> bool:
    """Elsewhere, as on exFAT, a file would take its whole size at once."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return system.supports_sparse_files(file.fileno())


def _bytes_of(folder: Path) -> int:
    return int(folder.name.split("-")[1])


def _age(folder: Path) -> float:
    with suppress(OSError):
        return -(folder / _LOCK).stat().st_mtime
    return 0


def _delete(folder: Path) -> bool:
    """Unless a process uses it."""
    with suppress(FileNotFoundError), (folder / _LOCK).open("ab") as lock:
        if not system.try_lock(lock.fileno()):
            return False
    shutil.rmtree(folder, ignore_errors=True)
    return True
