"""Has the hub's client bring files into its cache: under one bar, and in a way that Ctrl-C stops at once."""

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

WITHOUT_PROCESS = 32 << 20
"""So few bytes come sooner than a process starts. One file after the other is fetched in the caller's thread."""
_ABANDONED_S = 60
_STOP_S = 5

Progress = Callable[[str, int], None]
"""Gets the name of a file, and its bytes that have come."""


def fetch(listed: Listing, names: Sequence[str]) -> Path:
    """Those of the files that the snapshot lacks; returns it. Raises what `hub_api.diagnosis` reads."""
    from huggingface_hub import constants

    snapshot = listed.snapshot
    folder = folder_of(listed.repository)
    if files := listed.named([name for name in names if not (snapshot / name).is_file()]):
        _clear_up(folder)
        _check_room(folder, files)
        job = Job(constants.ENDPOINT, str(folder.parent), listed.repository, listed.commit, files)
        is_little = all(file.size for file in files) and sum(file.size for file in files) <= WITHOUT_PROCESS
        with _bar(files) as show:
            (_here if is_little else _in_a_process)(job, show)
        _clear_up(folder)
    return snapshot


def _locked(folder: Path, name: str, timeout: float) -> AbstractContextManager[object]:
    """By a blob's name, it is the lock that the client and llama.cpp hold while they write it."""
    from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

    return WeakFileLock(_locks(folder) / f"{name}.lock", timeout=timeout)


def _locks(folder: Path) -> Path:
    """Makes it. The repository's own folder is left to the client, which makes none for a download that is refused."""
    locks = folder.parent / ".locks" / folder.name
    locks.mkdir(parents=True, exist_ok=True)
    return locks


def _clear_up(folder: Path) -> None:
    """Partial files of downloads that were killed, and of earlier releases. Some file systems only pretend to lock."""
    for file in (folder / "blobs").glob(download_process.PARTIAL):
        with suppress(OSError), _locked(folder, file.name.partition(".")[0], timeout=0.01):
            (folder / "snapshots").mkdir(exist_ok=True)  # without it, the client calls the repository corrupt
            if time.time() - file.stat().st_mtime > _ABANDONED_S:
                file.unlink()


def _check_room(folder: Path, files: Sequence[HubFile]) -> None:
    """The client only warns. What another process has begun takes its room already."""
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
    """On a terminal. It takes the bytes that are here. A mirror may tell no sizes: with a total of 0 it only pulses."""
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


def _here(job: Job, show: Progress) -> None:
    for file in job.files:
        download_process.bring(job, file, partial(show, file.name))


def _in_a_process(job: Job, show: Progress) -> None:
    """What else the process writes, such as the wait for a rate limit, is shown above the bar."""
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
