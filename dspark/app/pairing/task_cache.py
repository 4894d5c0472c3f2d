"""The disk cache of model files that `dspark join` downloads, with a folder per task and LRU eviction.

The host sends *tasks*. Each lists the files for one job: a drafter, or a *part* of the target that this machine
computes as a rank or pipeline stage. Files are downloaded in byte ranges, called *pieces*.

The files are sparse. Each has the size of the host's file, with holes where the worker reads nothing, so the usual
model loaders open it unchanged.

Several processes may share the cache. A process holds a lock on the folder that it uses, and a locked folder is neither
shared nor evicted. The modification time of the lock file records the last use.

A machine that offers to compute is also asked to draft, until the host has measured it. That drafter must not
evict the cached part of the target. Otherwise a part that fills the cache would be downloaded again at every start.
"""

import hashlib
import itertools
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from dspark import system
from dspark.errors import UserError
from dspark.hub.hub_api import assets_folder
from dspark_proto.join.task import PIECE_BYTES_MAX, Task

GIB = 1 << 30
MIN_FREE_BYTES = GIB // 2
"""The disk space that a download leaves to other programs."""
MAX_FOLDERS = 16
PROTECT_PART_S = 120.0
"""How long a cached part of the target is safe from eviction while the host, which may be loading, does not use it."""
_FOLDER_NAME = re.compile(r"[0-9a-f]{32}-(\d{1,19})-\d+")
"""A folder's name: the digest of its files, their size in bytes, and a number that separates concurrent processes."""
_LOCK_FILE = "lock"
_PART_FILE = "part-of"
"""The file that marks a folder as a part of a model, and holds that model's name."""
_RESERVED_BYTES = PIECE_BYTES_MAX + MIN_FREE_BYTES
"""The disk space that a download needs beyond its task's size: a partial file for one piece, and the free reserve."""
_MAX_CAPACITY_BYTES = 1 << 62


class RefusedTaskError(UserError):
    """This machine cannot run the task, and a retry would not help."""


class DiskSpace(NamedTuple):
    """The limits on the size of a task."""

    capacity_bytes: int
    """The value of --cache-gib."""
    free_bytes: int
    has_sparse_files: bool


class TaskCache:
    """The folders of all tasks, limited to `capacity_gib` in total and to `MAX_FOLDERS`.

    `protects_parts` says that the host may still ask this machine to compute. Otherwise `protect_part` does nothing.
    """

    def __init__(self, capacity_gib: float, *, protects_parts: bool = False) -> None:
        self.root = assets_folder("joined")
        self._capacity_gib = capacity_gib
        self.protects_parts = protects_parts

    def measure_space(self) -> DiskSpace:
        """Return how large a task may be. The folders that no process uses count as free, since they can be evicted.

        Raises OSError if the disk fails.
        """
        capacity_bytes = int(min(self._capacity_gib * GIB, _MAX_CAPACITY_BYTES))
        self.root.mkdir(parents=True, exist_ok=True)
        unused_folders = [folder for folder in self._list_other_folders(self.root) if not _is_in_use(folder)]
        free_bytes = shutil.disk_usage(self.root).free + sum(map(_count_stored_bytes, unused_folders))
        return DiskSpace(capacity_bytes, max(0, free_bytes - _RESERVED_BYTES), _supports_sparse_files(self.root))

    @contextmanager
    def lock_folder(self, task: Task, *, evicts: bool = True) -> Iterator[Path]:
        """Find or create the task's folder, and lock it for the duration of the block.

        All files then exist under `target/` and `drafter/`, but their pieces may still be missing. Without `evicts`,
        the caller calls `evict_over_capacity` later, so that the download can copy pieces from the other folders.
        Raises UserError if the task does not fit, and OSError if the disk fails.
        """
        self.root.mkdir(parents=True, exist_ok=True)
        is_sparse = _supports_sparse_files(self.root)
        disk_bytes = _count_task_bytes(task, is_sparse=is_sparse)
        if disk_bytes > self._capacity_gib * GIB:
            because = "" if is_sparse else f", since {self.root} does not support sparse files"
            raise RefusedTaskError(
                f"its files take {disk_bytes / GIB:.2f} GiB{because}: "
                f"give `dspark join` more than --cache-gib {self._capacity_gib:g}"
            )

        digest = _hash_file_list(task)
        for number in itertools.count():
            folder = self.root / f"{digest}-{disk_bytes}-{number}"
            folder.mkdir(exist_ok=True)
            with (folder / _LOCK_FILE).open("ab") as lock:
                if not system.try_lock(lock.fileno()):
                    continue  # another process runs the same task
                (folder / _LOCK_FILE).touch()
                if evicts:
                    self.evict_over_capacity(folder)
                if not is_sparse and not (folder / "target").exists():
                    self.ensure_disk_space(folder, disk_bytes)
                _create_files(folder, task)
                yield folder
                return

    def protect_part(self, drafter_task: Task) -> None:
        """Keep a drafter's download from evicting the latest part of its target. Call it before `lock_folder`.

        Raises UserError if both do not fit, and OSError if the disk fails.
        """
        if not self.protects_parts or not self.root.is_dir():
            return
        folders = self._list_other_folders(self.root)
        part_folders = (folder for folder in folders if _is_part_of(folder, drafter_task.target))
        part_folder = next(part_folders, None)
        if part_folder is None or _is_in_use(part_folder):
            return

        drafter_bytes = _count_task_bytes(drafter_task, is_sparse=_supports_sparse_files(self.root))
        shortage = f"its {drafter_bytes / GIB:.2f} GiB do not fit beside the part of the model that this machine keeps"
        shortage += f" for {PROTECT_PART_S:g} s after the server has last wanted it"
        if drafter_bytes + _full_size_bytes(part_folder) > self._capacity_gib * GIB:
            remedy = f"give `dspark join` more than --cache-gib {self._capacity_gib:g}, or leave out --compute"
            raise RefusedTaskError(f"{shortage}: {remedy}")
        if drafter_bytes + _count_stored_bytes(part_folder) > self.measure_space().free_bytes:
            raise UserError(f"{shortage}: free some disk space, or leave out --compute")
        (part_folder / _LOCK_FILE).touch()  # now every other folder is evicted first

    def ensure_disk_space(self, folder: Path, extra_bytes: int) -> None:
        """Evict other folders until `folder` can grow by `extra_bytes`. Raises UserError if that is not enough."""
        if not extra_bytes:
            return
        needed_bytes = extra_bytes + _RESERVED_BYTES
        other_folders = self._list_other_folders(folder)
        while (free_bytes := shutil.disk_usage(folder).free) < needed_bytes:
            if not other_folders:
                raise UserError(
                    f"{needed_bytes / 1e6:,.0f} MB are needed in {self.root}, and "
                    f"{free_bytes / 1e6:,.0f} MB are free: free some disk space, or set HF_ASSETS_CACHE"
                )
            _try_evict(other_folders.pop())

    def evict_over_capacity(self, current_folder: Path) -> None:
        """Evict the least recently used folders other than `current_folder`, until the cache is within its limits."""
        other_folders = self._list_other_folders(current_folder)
        kept_folders = [current_folder, *other_folders]
        for folder in reversed(other_folders):
            kept_bytes = sum(map(_full_size_bytes, kept_folders))
            if len(kept_folders) <= MAX_FOLDERS and kept_bytes <= self._capacity_gib * GIB:
                return
            if _try_evict(folder):
                kept_folders.remove(folder)

    def _list_other_folders(self, current_folder: Path) -> list[Path]:
        """Return the folders of all other tasks, the most recently used first."""
        folders = [path for path in self.root.iterdir() if path != current_folder and _FOLDER_NAME.fullmatch(path.name)]
        return sorted(folders, key=_last_used_s, reverse=True)


def mark_part(folder: Path, target: str | None) -> None:
    """Record that `folder` holds a part of the model `target`, or with None that it holds nothing worth keeping."""
    with suppress(OSError):  # at worst, the part is downloaded again
        if target is None:
            (folder / _PART_FILE).unlink(missing_ok=True)
        else:
            (folder / _PART_FILE).write_bytes(target.encode())


def _is_part_of(folder: Path, target: str) -> bool:
    with suppress(OSError):
        return (folder / _PART_FILE).read_bytes() == target.encode()
    return False


def _count_task_bytes(task: Task, *, is_sparse: bool) -> int:
    """Return the disk space that a task takes after its download."""
    return task.size if is_sparse else sum(file.size for _, file in task.files())


def _hash_file_list(task: Task) -> str:
    """Return a digest of the task's files alone, so that a change of options reuses the folder."""
    files = [(model, file.name, file.size, file.model_dump()["pieces"]) for model, file in task.files()]
    return hashlib.sha256(repr(files).encode()).hexdigest()[:32]


def _create_files(folder: Path, task: Task) -> None:
    """Give each file of the task its full size, and keep what an earlier download has written."""
    for model_folder_name, file in task.files():
        (folder / model_folder_name).mkdir(exist_ok=True)
        path = folder / model_folder_name / file.name
        path.touch()
        if path.stat().st_size != file.size:
            with path.open("r+b") as sparse_file:
                system.extend_sparse_file(sparse_file.fileno(), file.size)


def _supports_sparse_files(folder: Path) -> bool:
    """Return whether files in `folder` can have holes. On exFAT, for example, a file takes its full size at once."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return system.supports_sparse_files(file.fileno())


def _full_size_bytes(folder: Path) -> int:
    """Return the size of a folder after its whole download, which is a part of its name."""
    return int(folder.name.split("-")[1])


def _last_used_s(folder: Path) -> float:
    with suppress(OSError):
        return (folder / _LOCK_FILE).stat().st_mtime
    return 0


def _count_stored_bytes(folder: Path) -> int:
    """Return the disk space that a folder takes. Its name tells only what it would take after a whole download."""
    with suppress(FileNotFoundError):  # another process has just evicted it
        return sum(system.stored_bytes(path, path.stat()) for path in folder.rglob("*") if path.is_file())
    return 0


def _is_in_use(folder: Path) -> bool:
    with suppress(FileNotFoundError), (folder / _LOCK_FILE).open("ab") as lock:
        return not system.try_lock(lock.fileno())
    return False


def _try_evict(folder: Path) -> bool:
    """Delete `folder` and return True, unless a process is using it."""
    if _is_in_use(folder):
        return False
    shutil.rmtree(folder, ignore_errors=True)
    return True
