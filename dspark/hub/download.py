"""Downloads files into the Hugging Face cache, with one progress bar, in such a way that Ctrl-C stops it at once.

Large downloads run in a child process, because the threads of Xet, the hub's transfer library, cannot be interrupted. A
`CommitListing` lists one commit's files. In the cache, the commit's *snapshot* folder links to *blobs*, which are named
by their digests. `resumable` does the transfer of each file.
"""

import errno
import math
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from dspark.hub import hub_cache
from dspark.hub.file_streams import say
from dspark.hub.hub_api import CommitListing, HubError, HubFile, folder_of
from dspark.hub.resumable import MAX_OUTAGE_S, PARTIAL_SUFFIX, Downloader, DownloadJob
from dspark.process.calls.parent import ChildConnection, ChildError

IN_THREAD_MAX_BYTES = 32 << 20
"""The size up to which files are fetched one by one in the caller's thread, which is faster than starting a process."""
_ABANDONED_AFTER_S = 60
"""The time without a write after which a partial file counts as abandoned."""
PLAIN_PROGRESS_S = 10
"""The time between two lines of progress where there is no terminal for a bar."""

Progress = Callable[[str, int], None]
"""A function that gets the name of a file, and the number of its bytes that have arrived."""


def fetch(listed: CommitListing, names: Sequence[str]) -> Path:
    """Download the missing files of `names`, and return the snapshot folder. `hub_api.classify_error` sorts errors."""
    from huggingface_hub import constants

    snapshot = listed.snapshot
    folder = folder_of(listed.repository)
    if files := listed.named([name for name in names if not (snapshot / name).is_file()]):
        _delete_abandoned_partial_files(folder)
        _check_disk_space(folder, _missing_bytes(folder, files))
        job = DownloadJob(constants.ENDPOINT, str(folder), listed.repository, listed.commit, files)
        is_small = all(file.size for file in files) and sum(file.size for file in files) <= IN_THREAD_MAX_BYTES
        with hub_cache.mark_downloading(listed.repository), _bar_for_files(files) as show:
            if is_small:
                downloader = Downloader(job, show, allows_xet=False)  # Ctrl-C could not stop Xet's threads
                for file in files:
                    downloader.download(file)
            else:
                _download_in_child(job, show)
        _delete_abandoned_partial_files(folder)
    return snapshot


def delete_outdated_partial_files(newest_listing: CommitListing) -> None:
    """Delete dspark's partial downloads of content that the repository's newest commit no longer has."""
    if not _names_blobs_by_digest(newest_listing):
        return
    digests = {file.digest for file in newest_listing.files.values()}
    for partial in (folder_of(newest_listing.repository) / "blobs").glob(f"*{PARTIAL_SUFFIX}"):
        blob = partial.with_name(partial.name.removesuffix(PARTIAL_SUFFIX))
        if blob.name not in digests:
            with suppress(OSError), hub_cache.lock_blob(blob, timeout_s=0.01):
                # During an outage, a download of an older commit holds no lock. So only an old file is safe to delete.
                if time.time() - partial.stat().st_mtime > 2 * MAX_OUTAGE_S:
                    partial.unlink()


def _names_blobs_by_digest(listed: CommitListing) -> bool:
    """Return whether the listed digests are the names of the weights' blobs. With a mirror, they may not be."""
    for file in listed.files.values():
        link = listed.snapshot / file.name
        is_known = file.digest and (not link.is_symlink() or link.readlink().name == file.digest)
        if link.suffix in (".gguf", ".safetensors") and not is_known:
            return False
    return True


def _delete_abandoned_partial_files(folder: Path) -> None:
    """Delete the partial files that no download will resume.

    huggingface_hub never resumes its `DIGEST.ID.incomplete`. dspark's `DIGEST.dspark.incomplete` is obsolete once
    another program has fetched the blob. The age is checked too, because locks have no effect on some file systems.
    """
    for file in (folder / "blobs").glob("*.*.incomplete"):  # matches both kinds
        blob = file.with_name(file.name.rsplit(".", 2)[0])
        if file.name.endswith(PARTIAL_SUFFIX) and not blob.exists():
            continue
        with suppress(OSError), hub_cache.lock_blob(blob, timeout_s=0.01):
            hub_cache.create_repository(folder)  # huggingface_hub calls a repository without its subfolders corrupt
            if time.time() - file.stat().st_mtime > _ABANDONED_AFTER_S:
                file.unlink()


def _missing_bytes(folder: Path, files: Sequence[HubFile]) -> int:
    """Return how many bytes of these files neither this process nor another has downloaded yet.

    If a mirror lists no digests, any partial file may be the right one, and the estimate errs on the low side.
    """
    total_bytes = 0
    for file in files:
        pattern = f"{file.digest}*" if file.digest else f"*{PARTIAL_SUFFIX}"
        with suppress(FileNotFoundError):  # another process has just completed and renamed it
            sizes = [path.stat().st_size for path in (folder / "blobs").glob(pattern)]
            total_bytes += max(0, file.size - max(sizes, default=0))
    return total_bytes


def _check_disk_space(folder: Path, needed_bytes: int) -> None:
    """Raise OSError if so many bytes will not fit on the disk of a repository's folder."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    blobs = folder / "blobs"
    free_bytes = shutil.disk_usage(blobs if blobs.exists() else folder.parent).free
    if needed_bytes > free_bytes:
        raise OSError(errno.ENOSPC, f"{needed_bytes / 1e6:,.0f} MB are needed and {free_bytes / 1e6:,.0f} MB are free")


@contextmanager
def bar(total: int) -> Iterator[Callable[[int], None]]:
    """Show progress, as a bar on a terminal and else as lines, and yield the function that sets the downloaded bytes.

    A mirror may report no sizes. With a `total` of 0 the bar only pulses.
    """
    from rich import progress

    from dspark.process.output.styled_console import StyledConsole

    console = StyledConsole(stderr=True)
    last_line_s = time.monotonic()

    def show(done_bytes: int) -> None:
        nonlocal last_line_s
        progress_bar.update(task, completed=done_bytes)
        if not console.is_terminal and time.monotonic() - last_line_s >= PLAIN_PROGRESS_S:
            last_line_s = time.monotonic()
            of_total = f" of {total / 1e6:,.0f}" if total else ""
            print(f"downloaded {done_bytes / 1e6:,.0f}{of_total} MB", file=sys.stderr, flush=True)

    count_columns = (progress.DownloadColumn(), progress.TransferSpeedColumn(), progress.TimeRemainingColumn())
    columns = (progress.BarColumn(None), *(count_columns if total else [progress.TimeElapsedColumn()]))
    with progress.Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress_bar:
        task = progress_bar.add_task("", total=total or None)
        yield show


@contextmanager
def _bar_for_files(files: Sequence[HubFile]) -> Iterator[Progress]:
    bytes_by_file = {}

    def show(name: str, size: int) -> None:
        bytes_by_file[name] = size
        show_total(sum(bytes_by_file.values()))

    try:
        with bar(sum(file.size for file in files)) as show_total:
            yield show
    except KeyboardInterrupt:
        print("the download is stopped; run the command again to resume it", file=sys.stderr, flush=True)
        raise


def _download_in_child(job: DownloadJob, show: Progress) -> None:
    """Download in a child process. Its other output, such as the wait for a rate limit, is shown above the bar."""
    try:
        with closing(ChildConnection("the download's process", "dspark.hub.download_process", on_log=say)) as child:

            def show_progress() -> None:
                for name, downloaded_bytes in child.call("read_progress", timeout_s=MAX_OUTAGE_S).value.items():
                    show(name, downloaded_bytes)

            # The downloader gives up by itself when no more bytes arrive.
            failure = child.call("download", job, timeout_s=math.inf, while_waiting=show_progress).value
            show_progress()
    except ChildError as error:
        raise HubError("other", str(error)) from None
    if failure:
        raise HubError(*failure)
