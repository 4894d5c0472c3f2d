"""Downloads a file into the hub's cache so that a later process can resume it, which huggingface_hub cannot do.

huggingface_hub still sends the requests, and the cache keeps its layout and its locks: a commit's *snapshot* folder
links to *blobs*, which are named by their digests.

Invariants:

- A partial file is named after the content's digest, and holds a prefix of that content. Its length is the only state,
  so the process may be killed at any moment.
- Bytes are written at their offsets, and never appended. So two writers do no harm where locks have no effect, as on
  some network file systems.
- A file enters a snapshot only after its digest has been checked, if the hub reports one.

Failures:

- Before its first byte, a download is tried only four times. At a rate limit, it waits as long as the hub asks.
- A 403 from the CDN is retried with a new URL. After three in a row the download fails, and can be resumed later.
- A partial file is deleted if the disk fills up or its digest is wrong. A resumed file with a wrong digest is
  downloaded once more from the start.
- The partial file of a replaced version is deleted by the repository's next download or update, once it is an hour old.
"""

import os
import re
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from dspark.hub import cache_digests, file_streams, hub_api, hub_cache, proxies
from dspark.hub.file_streams import say
from dspark.hub.hub_api import HubError, HubFile
from dspark.process.files import shared_files

if TYPE_CHECKING:
    from huggingface_hub import HfFileMetadata

PARTIAL_SUFFIX = ".dspark.incomplete"
MAX_OUTAGE_S = 30 * 60
"""The total wait without progress after which a download fails."""
MAX_FIRST_WAIT_S = 7
"""The same limit before any byte has arrived. A firewall is then more likely than an outage."""
_MAX_PAUSE_S = 10
_PROGRESS_STEP_BYTES = 1 << 20


class DownloadJob(NamedTuple):
    """The files to download from one commit. `folder` is the repository's folder in the cache."""

    endpoint: str
    folder: str
    repository: str
    commit: str
    files: list[HubFile]


@dataclass
class Downloader:
    """Downloads the files of one job. Several threads may call `download` at once."""

    job: DownloadJob
    on_progress: Callable[[str, int], None]
    """The function that gets a file's name and the number of its bytes that are on disk."""
    allows_xet: bool
    """Whether Xet, the hub's faster transfer library, may be used instead of plain HTTP."""

    def __post_init__(self) -> None:
        self._folder = Path(self.job.folder)
        self._received_up_to: dict[str, int] = {}
        """The furthest offset that has arrived in this job, by file name."""
        proxies.normalize_environment()

    def download(self, file: HubFile) -> None:
        """Put a file into the snapshot, and wait out network outages. Raises the client's errors and OSError."""
        waited_s = 0.0
        refusals = 0
        while True:
            earlier_offset = self._received_up_to.get(file.name)
            try:
                self._try_download(file)
                break
            except Exception as error:
                is_refused = hub_api.is_refused_url(error)
                if not is_refused and not _is_transient(error):
                    raise
                reason = str(hub_api.classify_error(error))
            if self._received_up_to.get(file.name) != earlier_offset:
                waited_s = 0.0
                refusals = 0
            if is_refused:
                refusals += 1
                if refusals == hub_api.MAX_REFUSED_URLS:
                    raise HubError("refused", reason)
            if waited_s >= (MAX_OUTAGE_S if self._received_up_to else MAX_FIRST_WAIT_S):
                raise HubError("outage" if self._received_up_to else "other", reason)
            if not waited_s:
                say(f"the download of {file.name} is interrupted ({reason}); it resumes when the hub answers")
            pause_s = min(waited_s + hub_api.RETRY_S, _MAX_PAUSE_S)
            time.sleep(pause_s)
            waited_s += pause_s
        if file.size:
            self.on_progress(file.name, file.size)

    def _try_download(self, file: HubFile) -> None:
        from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

        job = self.job
        timeout_s = min(constants.HF_HUB_ETAG_TIMEOUT, hub_api.MAX_TIMEOUT_S)
        url = hf_hub_url(job.repository, file.name, revision=job.commit, endpoint=job.endpoint)
        try:
            metadata = get_hf_file_metadata(url, timeout=timeout_s, endpoint=job.endpoint)
        except Exception as error:
            if hub_api.classify_error(error).cause != "limit":
                raise
            # huggingface_hub's retries are used only for a rate limit, since they would flood the terminal in an
            # outage.
            metadata = get_hf_file_metadata(url, timeout=timeout_s, endpoint=job.endpoint, retry_on_errors=True)
        blob_name = metadata.etag or file.digest
        if not re.fullmatch(r"[\w+=-][\w.+=-]*", blob_name):
            raise OSError(f"the server gives {file.name} no ETag that can name a file")
        blob = self._folder / "blobs" / blob_name
        snapshot_file = self._folder / "snapshots" / job.commit / file.name

        with ExitStack() as locks:
            try:
                locks.enter_context(hub_cache.lock_blob(blob, timeout_s=1))
            except TimeoutError:
                say(f"waiting for another process that is downloading {file.name}")
                locks.enter_context(hub_cache.lock_blob(blob, timeout_s=None))
            if snapshot_file.is_file():
                return
            hub_cache.create_repository(self._folder)
            try:
                # Another commit may have left this blob, and it may have been damaged since.
                is_new = not (blob.is_file() and cache_digests.matches_if_known(blob, file.digest, blob.name))
                if is_new:
                    self._download_blob(file, url, metadata, blob)
                _add_to_snapshot(blob, snapshot_file, is_new=is_new)
            except FileNotFoundError:
                if not snapshot_file.is_file():  # otherwise a process that the lock did not stop has finished first
                    raise

    def _download_blob(self, file: HubFile, url: str, metadata: HfFileMetadata, blob: Path) -> None:
        partial = blob.with_name(blob.name + PARTIAL_SUFFIX)
        is_resumed = partial.exists()
        try:
            self._fetch_missing_bytes(partial, file, url, metadata)
        except OSError as error:
            if hub_api.classify_error(error).cause == "full":  # a disk that stays full would break other programs
                partial.unlink(missing_ok=True)
            raise
        if cache_digests.matches_if_known(partial, file.digest, blob.name):
            partial.replace(blob)
            return
        partial.unlink()
        if not is_resumed:
            raise OSError(f"{file.name} arrived with a wrong digest")
        say(f"the resumed {file.name} has a wrong digest, so it is downloaded again")  # as after a power cut
        self._download_blob(file, url, metadata, blob)

    def _fetch_missing_bytes(self, partial: Path, file: HubFile, url: str, metadata: HfFileMetadata) -> None:
        partial.touch()
        size_bytes = file.size or metadata.size
        # Without a known size the download starts again, since a range that begins at the file's end is an error.
        end_offset = partial.stat().st_size if size_bytes else 0
        reported_offset = end_offset
        self.on_progress(file.name, end_offset)
        if size_bytes and end_offset >= size_bytes:
            return
        chunks = file_streams.stream(url, metadata, end_offset, allows_xet=self.allows_xet)
        with closing(chunks), partial.open("r+b") as output:
            for number, (offset, chunk) in enumerate(chunks):
                if number == 0 and offset:
                    say(f"resuming the download of {file.name} after {offset / 1e6:,.0f} MB")
                output.seek(offset)
                output.write(chunk)
                end_offset = offset + len(chunk)
                self._received_up_to[file.name] = max(end_offset, self._received_up_to.get(file.name, 0))
                if abs(end_offset - reported_offset) >= _PROGRESS_STEP_BYTES:
                    self.on_progress(file.name, end_offset)
                    reported_offset = end_offset
        if metadata.size and end_offset < metadata.size:
            raise ConnectionError(f"it ended after {end_offset:,} of {metadata.size:,} bytes")


def _add_to_snapshot(blob: Path, snapshot_file: Path, *, is_new: bool) -> None:
    """Link a blob into a snapshot. Without symbolic links, move a new blob there, but copy an old blob."""
    from huggingface_hub.file_download import are_symlinks_supported

    snapshot_file.parent.mkdir(parents=True, exist_ok=True)
    if are_symlinks_supported(blob.parents[1]):
        shared_files.put(snapshot_file, lambda link: link.symlink_to(os.path.relpath(blob, link.parent)))
    elif is_new:
        blob.replace(snapshot_file)
    else:
        shared_files.put(snapshot_file, lambda copy: shutil.copyfile(blob, copy))


def _is_transient(error: Exception) -> bool:
    """Return whether the network or the server has failed, so that the same request may succeed later."""
    from huggingface_hub import errors, utils
    from socksio import SOCKSError

    hub_utils: Any = utils  # the module declares no exports, so mypy would refuse its attributes
    if isinstance(error, errors.HfHubHTTPError):
        return error.response.status_code >= 500 or error.response.status_code == 408
    return isinstance(error, (hub_utils.httpx.TransportError, ConnectionError, SOCKSError))
