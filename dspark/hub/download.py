"""Downloads files into the hub's cache through its client, with one progress bar, so that Ctrl-C stops it at once."""

from __future__ import annotations

import errno
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from dspark.hub import download_process
from dspark.hub.download_process import Job
from dspark.hub.hub_api import HubError, HubFile, Listing, folder_of

IN_THREAD_MAX_BYTES = 32 << 20
"""The size up to which files are fetched one by one in the caller's thread, which is faster than starting a process."""
_ABANDONED_S = 60
_STOP_S = 5

Progress = Callable[[str, int], None]
"""Gets the name of a file, and its bytes that have come."""


def fetch(listed: Listing, names: Sequence[str]) -> Path:
    """Download those of the files that the snapshot lacks, and return the snapshot.

    `hub_api.diagnosis` explains the errors that this raises.
    """
    from huggingface_hub import constants

    snapshot = listed.snapshot
    folder = folder_of(listed.repository)
    if files := listed.named([name for name in names if not (snapshot / name).is_file()]):
        _delete_partial_files(folder)
        _check_disk_space(folder, files)
        job = Job(constants.ENDPOINT, str(folder.parent), listed.repository, listed.commit, files)
        is_little = all(file.size for file in files) and sum(file.size for file in files) <= IN_THREAD_MAX_BYTES
        with _bar(files) as show:
            (_download_in_thread if is_little else _download_in_child)(job, show)
        _delete_partial_files(folder)
    return snapshot


def _locked(folder: Path, name: str, timeout: float) -> AbstractContextManager[object]:
    """Return the lock that the hub's client and llama.cpp hold while they write the blob `name`."""
    from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

    return WeakFileLock(_locks(folder) / f"{name}.lock", timeout=timeout)


def _locks(folder: Path) -> Path:
    """Create and return the folder of a repository's locks.

    The repository's own folder is left to the client, which makes none for a download that is refused.
    """
    locks = folder.parent / ".locks" / folder.name
    locks.mkdir(parents=True, exist_ok=True)
    return locks


def _delete_partial_files(folder: Path) -> None:
    """Delete the partial files of killed downloads, and of earlier releases.

    Their age is checked too, because some file systems only pretend to lock.
    """
    for file in (folder / "blobs").glob(download_process.PARTIAL):
        with suppress(OSError), _locked(folder, file.name.partition(".")[0], timeout=0.01):
            (folder / "snapshots").mkdir(exist_ok=True)  # without it, the client calls the repository corrupt
            if time.time() - file.stat().st_mtime > _ABANDONED_S:
                file.unlink()


def _check_disk_space(folder: Path, files: Sequence[HubFile]) -> None:
    """Raise OSError if the files will not fit on the disk, where the client would only warn.

    Bytes that another process has already downloaded are not counted again.
    """
    blobs = folder / "blobs"
    needed = 0
    for file in files:
        with suppress(FileNotFoundError):  # it has just become whole
            have = [one.stat().st_size for one in blobs.glob(f"{file.digest}*")] if file.digest else []
            needed += max(0, file.size - max(have, default=0))
    free = shutil.disk_usage(blobs if blobs.exists() else _locks(folder)).free
    if needed > free:
        raise OSError(errno.ENOSPC, f"{needed / 1e6:,.0f} MB are needed and {free / 1e6:,.0f} MB are free")


@contextmanager
def bar(total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal, and yield the function that sets its downloaded bytes.

    A mirror may report no sizes. With a `total` of 0 the bar only pulses.
    """
    from rich import progress
    from rich.console import Console

    console = Console(stderr=True)
    counts = (progress.DownloadColumn(), progress.TransferSpeedColumn(), progress.TimeRemainingColumn())
    columns = (progress.BarColumn(None), *(counts if total else [progress.TimeElapsedColumn()]))
    with progress.Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as shown:
        task = shown.add_task("", total=total or None)
        yield lambda done: shown.update(task, completed=done)


@contextmanager
def _bar(files: Sequence[HubFile]) -> Iterator[Progress]:
    have = {}

    def show(name: str, size: int) -> None:
        have[name] = size
        show_all(sum(have.values()))

    try:
        with bar(sum(file.size for file in files)) as show_all:
            yield show
    except KeyboardInterrupt:
        print("the download is stopped; the next start keeps the files that are whole", file=sys.stderr, flush=True)
        raise


def _download_in_thread(job: Job, show: Progress) -> None:
    for file in job.files:
        download_process.download_file(job, file, partial(show, file.name))


def _download_in_child(job: Job, show: Progress) -> None:
    """Download in a child process. Its other output, such as the wait for a rate limit, is shown above the bar."""
    command = [sys.executable, "-P", "-m", download_process.__name__]
    failure = None
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        with suppress(OSError):  # it could not start, and has said why
            child.stdin.write(json.dumps(job).encode() + b"\n")
            child.stdin.flush()
        for line in child.stdout:
            match _message(line):
                case ["have", name, size]:
                    show(name, size)
                case ["failed", cause, reason]:
                    failure = HubError(cause, reason)
                case _:
                    print(line.decode(errors="replace").rstrip(), file=sys.stderr, flush=True)
    finally:
        with suppress(subprocess.TimeoutExpired):
            child.communicate(timeout=_STOP_S)  # closes its input
        child.kill()
    if child.wait():
        raise failure or HubError("other", f"its process ended with status {child.returncode}")


def _message(line: bytes) -> Any:
    with suppress(ValueError):
        return json.loads(line)
    return None
