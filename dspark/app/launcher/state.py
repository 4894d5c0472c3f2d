"""A cluster's folder: its record, its logs, and requests to its launcher.

The *record* is the JSON file in which `dspark launch` keeps the cluster's state for `dspark status`.

They are files instead of a socket, so that commands on a login node can reach a launcher on a compute node.
"""

import fcntl
import json
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from dspark.app.instances.registry import state_root
from dspark.errors import UserError
from dspark.process.files import shared_files

MAX_LOG_BYTES = 64 << 20
RECORD_PADDING_BYTES = 16 << 10
"""A record is padded by this much, so that it can grow in place when the disk is full."""
STALE_MTIME = 0
"""The modification time that marks an outdated record. Setting a time needs no disk space."""
LAUNCHER = "launcher"
POLL_S = 0.1


def write_atomically(path: Path, text: str) -> None:
    """Replace a file atomically, so that a reader finds either the old text or the new text."""
    with suppress(OSError, ValueError):
        if path.read_text("utf-8") == text:  # so that a verifier can restart even if the disk is full
            return
    shared_files.replace_text(path, text)


def lock(path: Path) -> IO[bytes] | None:
    """Lock a file, or return None if another process holds the lock.

    The lock is held until every process that has the file open has ended.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = path.open("a+b")
    for _ in range(5):  # `is_locked` holds it for a moment
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return file
        except BlockingIOError:
            time.sleep(POLL_S)
    file.close()
    return None


def is_locked(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (BlockingIOError, FileNotFoundError) as error:
        return isinstance(error, BlockingIOError)
    return False


class ClusterFolder:
    """A cluster's state folder. A `role` is the name of a process in the cluster, or `LAUNCHER`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = state_root() / name
        self.lock_file = self.path / "launcher.lock"
        self.status_token_file = self.path / "status-token"

    def claim(self) -> IO[bytes]:
        """Become the cluster's only launcher. Raises UserError."""
        try:
            locked_file = lock(self.lock_file)
        except OSError as error:
            raise UserError(f"{self.path}: {error.strerror}: set XDG_STATE_HOME to a folder of yours") from None
        if locked_file is None:
            raise self.runs_already()
        for stale_file in (*self.path.glob("*.request"), *self.path.glob("*.answer")):
            stale_file.unlink()
        return locked_file

    def runs_already(self) -> UserError:
        """Return the error for launching a cluster that is already running."""
        remedy = f"`dspark stop {self.name}` ends it, `dspark apply` changes it, or give another `name`"
        return UserError(f"{self.name} runs already: {remedy}")

    def record(self) -> dict[str, Any]:
        """Read the cluster's record, which is empty if it is missing or damaged."""
        try:
            return dict(json.loads((self.path / "run.json").read_text("utf-8")))
        except OSError, ValueError:
            return {}

    def update(self, **fields: object) -> None:
        """Change some fields of the record. Raises UserError."""
        self.write(**(self.record() | fields))

    def write(self, **record: object) -> None:
        """Write the cluster's record.

        A failure raises UserError, and `is_stale` reports it until a later write succeeds.
        """
        file = self.path / "run.json"
        text = json.dumps(record)
        try:
            try:
                write_atomically(file, text + " " * RECORD_PADDING_BYTES)
            except OSError:  # the disk may be full, so overwrite the padded file in place
                with file.open("r+b", buffering=0) as existing_file:
                    if len(text) > (file_bytes := file.stat().st_size):
                        raise
                    existing_file.write(text.ljust(file_bytes).encode())
            os.utime(file)
        except OSError as error:
            with suppress(OSError):
                os.utime(file, (STALE_MTIME, STALE_MTIME))
            raise self._unwritable(error) from None

    def renew(self) -> None:
        """Mark the record as still current."""
        with suppress(OSError):
            if not self.is_stale():
                os.utime(self.path / "run.json")

    def renewed_at_s(self) -> float:
        """Return when the record was last written or renewed, by the clock of the folder's file system."""
        with (self.path / "run.json").open("rb") as file:  # NFS caches the times of a file that nobody opens
            return os.fstat(file.fileno()).st_mtime

    def is_stale(self) -> bool:
        """Whether the launcher has failed to write its latest record."""
        return (self.path / "run.json").stat().st_mtime == STALE_MTIME

    def _unwritable(self, error: OSError) -> UserError:
        return UserError(f"{self.path}: {error.strerror}: make room there, or set XDG_STATE_HOME to another folder")

    def log(self, role: str, previous: bool = False) -> Path:
        """Return the path of a role's log, or with `previous` the path of its rotated log."""
        return self.path / (f"{role}.log.1" if previous else f"{role}.log")

    def rotate(self, role: str) -> None:
        """Make a role's log its previous log, replacing any older log."""
        if self.log(role).exists():
            self.log(role).replace(self.log(role, previous=True))

    def append(self, role: str, line: str) -> None:
        """Append a line to a role's log, and rotate the log once it exceeds `MAX_LOG_BYTES`."""
        # A full disk must not end the cluster.
        with suppress(OSError), self.log(role).open("a", encoding="utf-8", errors="replace") as file:
            file.write(line + "\n")
            if file.tell() > MAX_LOG_BYTES:
                self.rotate(role)

    def ask(self, verb: str, argument: str = "") -> Path:
        """Leave a request, and return the file in which its answer will appear: empty on success, or else the error."""
        request = self.path / f"{time.time_ns()}-{os.getpid()}.request"
        try:
            try:
                write_atomically(request, f"{verb} {argument}")
            except OSError:
                if verb != "stop":
                    raise
                request.touch()  # an empty file needs no disk space, and the supervisor reads it as "stop"
        except OSError as error:
            raise self._unwritable(error) from None
        return request.with_suffix(".answer")

    def take_requests(self) -> list[tuple[str, str, Path]]:
        """Remove the waiting requests, and return the verb, the argument and the answer's file of each."""
        requests = []
        for file in sorted(self.path.glob("*.request")):
            verb, _, argument = file.read_text("utf-8").partition(" ")
            file.unlink()
            requests.append((verb, argument, file.with_suffix(".answer")))
        return requests
