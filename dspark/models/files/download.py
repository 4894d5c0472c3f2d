"""Brings files of the hub into its client's cache: under one bar, checked by digest, and on from where it stopped.

The client itself downloads in threads that Ctrl-C does not reach, and begins an interrupted file anew.
"""

from __future__ import annotations

import errno
import fcntl
import importlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from dspark.models.files import cache_digests, shared_files

RETRIES, RETRY_S = 5, 1.0
_LARGEST_IN_GIT = 10 << 20
_PART = ".dspark.incomplete"


class HubFile(NamedTuple):
    """size: 0, and digest: empty, where a mirror does not tell them."""

    name: str
    size: int
    digest: str


class Listing(NamedTuple):
    repository: str
    commit: str
    files: dict[str, HubFile]

    @property
    def snapshot(self) -> Path:
        return folder_of(self.repository) / "snapshots" / self.commit


def folder_of(repository: str) -> Path:
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE) / f"models--{repository.replace('/', '--')}"


def listing(repository: str, revision: str | None = None) -> Listing:
    import huggingface_hub

    try:
        info = huggingface_hub.model_info(repository, revision=revision, files_metadata=True, timeout=30)
    except KeyError:  # the client insists on every field of `lfs`
        info = huggingface_hub.model_info(repository, revision=revision, timeout=30)
    if not info.sha or info.siblings is None:
        raise OSError("the hub's listing lacks the commit or the files")
    files = {one.rfilename: _file(one) for one in info.siblings if one.rfilename}
    # Names and commit become parts of paths.
    safe = {name: file for name, file in files.items() if ".." not in Path(name).parts and name[0] != "/"}
    return Listing(repository, Path(info.sha).name, safe)


def _file(entry: Any) -> HubFile:
    """A mirror may leave out any field. Without size or digest, the client fetches the file."""
    if entry.lfs:
        size, digest = entry.lfs.size or entry.size, entry.lfs.sha256
    else:  # git keeps no larger file itself: its id would be that of the pointer to the content
        size, digest = entry.size, entry.blob_id if (entry.size or 0) <= _LARGEST_IN_GIT else None
    is_known = size and cache_digests.DIGEST.fullmatch(digest or "")
    return HubFile(entry.rfilename, size or 0, digest if is_known else "")


@contextmanager
def without_bars() -> Iterator[None]:
    """The client's own, which overwrite our lines."""
    bars = importlib.import_module("huggingface_hub.utils")
    if bars.are_progress_bars_disabled() or "HF_HUB_DISABLE_PROGRESS_BARS" in os.environ:
        yield
        return
    bars.disable_progress_bars()
    try:
        yield
    finally:
        bars.enable_progress_bars()


def fetch(listed: Listing, names: Sequence[str]) -> Path:
    """Those of the files that the snapshot lacks or has damaged; returns it. Raises the client's errors and OSError."""
    from rich import progress
    from rich.console import Console

    snapshot, blobs = listed.snapshot, folder_of(listed.repository) / "blobs"
    wanted = [name for name in names if not (snapshot / name).is_file() or cache_digests.is_damaged(snapshot / name)]
    if lacking := [name for name in wanted if name not in listed.files]:
        raise FileNotFoundError(f"the repository has no {lacking[0]}")
    files = [listed.files[name] for name in wanted]
    if not files:
        return snapshot
    blobs.mkdir(parents=True, exist_ok=True)
    total, begun = sum(file.size for file in files), sum(_size(blobs / f"{file.digest}{_PART}") for file in files)
    if total - begun > (free := shutil.disk_usage(blobs).free):
        raise OSError(errno.ENOSPC, f"{(total - begun) / 1e6:,.0f} MB are needed and {free / 1e6:,.0f} MB are free")
    console = Console(stderr=True)
    counts = (progress.DownloadColumn(), progress.TransferSpeedColumn(), progress.TimeRemainingColumn())
    # A mirror may tell no sizes. Then the bar only pulses.
    columns = (progress.BarColumn(None), *(counts if total else [progress.TimeElapsedColumn()]))
    bar = progress.Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    task, done = bar.add_task("", total=total or None, completed=begun), 0
    try:
        with bar:
            for file in files:
                _bring(listed, file, blobs, lambda have: bar.update(task, completed=done + have))  # noqa: B023
                done += file.size
    except KeyboardInterrupt:
        print("the download is stopped; the next start goes on with it", file=sys.stderr, flush=True)
        raise
    return snapshot


def _size(file: Path) -> int:
    return file.stat().st_size if file.is_file() else 0


def _bring(listed: Listing, file: HubFile, blobs: Path, on_progress: Callable[[int], None]) -> None:
    import huggingface_hub
    from huggingface_hub import constants

    link, blob, part = listed.snapshot / file.name, blobs / file.digest, blobs / f"{file.digest}{_PART}"
    if not file.digest or file.size > constants.MAX_HTTP_DOWNLOAD_SIZE:  # the hub has such files in Xet only
        with without_bars():
            again = cache_digests.is_damaged(link)
            huggingface_hub.hf_hub_download(listed.repository, file.name, revision=listed.commit, force_download=again)
        return
    with part.open("a+b") as out:
        with suppress(OSError):  # a file system without locks: the digest still catches a mix
            fcntl.flock(out, fcntl.LOCK_EX)  # ranks and workers of one host start together
        if link.is_file() and not link.is_symlink():  # without links, one of them has moved `out` itself there
            part.unlink(missing_ok=True)
            return
        if not cache_digests.matches(blob, file.digest):
            url = huggingface_hub.hf_hub_url(listed.repository, file.name, revision=listed.commit)
            for was_begun in (_size(part) > 0, False):
                _complete(url, out, file.size, on_progress)
                if cache_digests.matches(part, file.digest):
                    break
                out.truncate(0)
                if not was_begun:
                    raise OSError(f"{file.name} arrived with a wrong digest")
            part.replace(blob)
        part.unlink(missing_ok=True)
        cache_digests.remember(blob, True)
        if cache_digests.blob_of(link) != blob:
            try:
                shared_files.put(link, lambda own: own.symlink_to(os.path.relpath(blob, link.parent)))
            except OSError:  # a file system without links
                blob.replace(link)


def _complete(url: str, out: BinaryIO, size: int, on_progress: Callable[[int], None]) -> None:
    """A connection that breaks is opened again, as long as the attempts bring something."""
    from huggingface_hub import constants, get_session
    from huggingface_hub.errors import HfHubHTTPError
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status  # type: ignore[attr-defined]

    fruitless = 0
    while (have := out.seek(0, os.SEEK_END)) < size:
        headers = build_hf_headers() | ({"Range": f"bytes={have}-"} if have else {})
        timeout, trouble = constants.HF_HUB_DOWNLOAD_TIMEOUT, Exception("the connection was closed")
        try:
            with get_session().stream("GET", url, headers=headers, follow_redirects=True, timeout=timeout) as reply:
                hf_raise_for_status(reply)
                out.truncate(written := have if reply.status_code == 206 else 0)
                for piece in reply.iter_bytes():
                    on_progress(written := written + out.write(piece))
                    if written > size:
                        break
        except Exception as error:  # those of the client's HTTP library, which changes with its releases
            status = error.response.status_code if isinstance(error, HfHubHTTPError) else None
            if (status and status < 500 and status not in (408, 429)) or getattr(error, "errno", None):
                raise
            trouble = error
        out.flush()
        fruitless = 0 if out.seek(0, os.SEEK_END) > have else fruitless + 1
        if fruitless > RETRIES:
            raise trouble
        time.sleep(RETRY_S * fruitless)
