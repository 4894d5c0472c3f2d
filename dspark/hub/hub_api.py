"""Asks the Hugging Face hub for a repository's listing (a commit's files) and for byte ranges of a file.

The *client* is the library huggingface_hub, which adds the token and waits out rate limits.
It is imported inside the functions that need it, since the import takes most of a second.
"""

import errno
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

from dspark.hub import cache_digests, proxies

TIMEOUT_S = 30.0
MAX_TIMEOUT_S = 24 * 3600.0
"""The cap on timeouts from environment variables. The HTTP library fails on huge values that stand for no limit."""
RETRY_S = 1.0
PUBLIC_TIMEOUT_S = 5.0
"""The timeout of a request without a token. It is short, since the caller has another source for the bytes."""
MAX_REFUSED_URLS = 3
"""The number of signed URLs in a row that the CDN may refuse before a download fails."""
_BUSY_STATUSES = (408, 429, 500, 502, 503, 504)
"""The HTTP statuses after which a request with `patient=True` is retried."""

Cause = Literal["gated", "unknown name", "refused", "limit", "silence", "outage", "proxy", "full", "read-only", "other"]
"""The kind of a failure. "limit" is a rate limit, and "silence" a timeout. "full" and "read-only" refer to the disk."""
_DISK_CAUSES: dict[int | None, Cause] = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "full"),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.ENOTDIR), "read-only"),
}


class HubError(Exception):
    """A failed request or download. It holds only two strings, so that a child process can send it to its parent."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__(reason)
        self.cause = cause


class NoRangesError(OSError):
    """The server ignores byte ranges and sends whole files only, as some mirrors do."""


class HubFile(NamedTuple):
    """A file of a repository. If a mirror does not report them, `size` is 0 and `digest` is empty."""

    name: str
    size: int
    digest: str


class CommitListing(NamedTuple):
    """The files of one commit of a repository, by their names."""

    repository: str
    commit: str
    files: dict[str, HubFile]

    @property
    def snapshot(self) -> Path:
        """The commit's folder in the hub's cache, which may not exist yet."""
        return folder_of(self.repository) / "snapshots" / self.commit

    def named(self, names: list[str]) -> list[HubFile]:
        """Return the files with these names, or raise FileNotFoundError."""
        if missing_names := [name for name in names if name not in self.files]:
            raise FileNotFoundError(f"the repository has no {missing_names[0]}")
        return [self.files[name] for name in names]


def assets_folder(name: str) -> Path:
    """Return the path of one of dspark's folders in Hugging Face's assets cache, which is next to the hub's cache."""
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE, "dspark", name)


def folder_of(repository: str) -> Path:
    """Return a repository's folder in the hub's cache."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE) / f"models--{repository.replace('/', '--')}"


@contextmanager
def get(
    url: str, headers: dict[str, str], *, patient: bool, public: bool = False, is_download: bool = False
) -> Iterator[Any]:
    """Send a GET, and yield the response.

    With `patient`, a busy hub is retried. An unreachable hub is never retried, so that an offline start does not wait.
    A `public` request has no token. With `is_download`, the client's HF_HUB_DOWNLOAD_TIMEOUT can lengthen the timeout.
    """
    from huggingface_hub import constants, utils

    proxies.normalize_environment()  # the HTTP library refuses proxy variables with socks://
    timeout_s = PUBLIC_TIMEOUT_S if public else TIMEOUT_S
    if is_download:
        timeout_s = min(max(timeout_s, constants.HF_HUB_DOWNLOAD_TIMEOUT), MAX_TIMEOUT_S)
    hub_utils: Any = utils  # the module declares no exports, so mypy would refuse its attributes
    with hub_utils.http_stream_backoff(
        "GET",
        url,
        headers=hub_utils.build_hf_headers(token=False if public else None) | headers,
        follow_redirects=True,
        timeout=timeout_s,
        base_wait_time=RETRY_S,
        retry_on_exceptions=(),
        retry_on_status_codes=_BUSY_STATUSES if patient else (),
    ) as reply:
        hub_utils.hf_raise_for_status(reply)
        yield reply


def listing(repository: str, revision: str | None = None, *, patient: bool = True) -> CommitListing:
    """Return the commit that `revision` names, and its files. With `patient`, a busy hub is retried."""
    from huggingface_hub import constants

    # The client's `model_info` is not used, because it does not retry, and fails on some mirrors.
    revision_path = f"/revision/{quote(revision, safe='')}" if revision else ""
    with get(f"{constants.ENDPOINT}/api/models/{repository}{revision_path}?blobs=True", {}, patient=patient) as reply:
        info = json.loads(reply.read())
    if not info.get("sha") or info.get("siblings") is None:
        raise OSError("the hub's listing lacks the commit or the files")
    files = {entry["rfilename"]: _parse_file_entry(entry) for entry in info["siblings"] if entry.get("rfilename")}
    # The names and the commit become local paths, so they must not lead out of the cache.
    safe_files = {name: file for name, file in files.items() if ".." not in Path(name).parts and not Path(name).anchor}
    return CommitListing(repository, Path(info["sha"]).name, safe_files)


def _parse_file_entry(entry: dict[str, Any]) -> HubFile:
    """Read one entry of a listing. A mirror may leave out any field."""
    size = entry.get("size")
    if lfs := entry.get("lfs"):
        size = lfs.get("size") or size
        digest = lfs.get("sha256")
    else:
        digest = entry.get("blobId") if (size or 0) <= cache_digests.MAX_NON_LFS_BYTES else None
    has_valid_digest = size and cache_digests.DIGEST.fullmatch(digest or "")
    return HubFile(entry["rfilename"], size or 0, digest if has_valid_digest else "")


def fetch_range(repository: str, commit: str, name: str, start: int, count: int) -> tuple[int, bytes]:
    """Return a file's size, and up to `count` bytes from `start`. Raises NoRangesError and the client's errors."""
    for attempt in range(1, MAX_REFUSED_URLS + 1):
        try:
            with _request_range(repository, commit, name, start, count, patient=True) as (size, reply):
                part = reply.read()
            break
        except OSError as error:
            if attempt == MAX_REFUSED_URLS or not is_refused_url(error):
                raise
    if len(part) != min(count, size - start):
        raise OSError(f"the server sent {len(part)} bytes of {name} in place of {count}")
    return size, part


def stream_public_range(repository: str, commit: str, name: str, start: int, count: int) -> Iterator[bytes]:
    """Stream a byte range without retries or the user's token. It raises the same errors as `fetch_range`."""
    with _request_range(repository, commit, name, start, count, patient=False, public=True) as (_, reply):
        for chunk in reply.iter_raw():
            count -= len(chunk)
            yield chunk
    if count:
        raise OSError(f"the server's {name} has another size")


@contextmanager
def _request_range(
    repository: str, commit: str, name: str, start: int, count: int, **request_options: bool
) -> Iterator[tuple[int, Any]]:
    """Request a byte range, and yield the file's size and the response."""
    from huggingface_hub import hf_hub_url

    headers = {"Range": f"bytes={start}-{start + count - 1}", "Accept-Encoding": "identity"}
    with get(hf_hub_url(repository, name, revision=commit), headers, **request_options) as reply:
        size = reply.headers.get("Content-Range", "").rpartition("/")[2]
        if not size.isdecimal():
            raise NoRangesError("the server does not send parts of files")
        yield int(size), reply


def is_refused_url(error: Exception) -> bool:
    """Return whether the CDN may have refused a file's signed URL. The hub signs a new URL for each request."""
    from huggingface_hub import errors

    if not isinstance(error, errors.HfHubHTTPError) or isinstance(error, errors.RepositoryNotFoundError):
        return False
    return bool(error.response.status_code == 403 and error.response.request.method == "GET")


def classify_error(error: BaseException) -> HubError:
    """Return the `HubError` that classifies an error of the client, of its HTTP library, or of the disk."""
    from huggingface_hub import errors

    if isinstance(error, HubError):
        return error
    error_chain = [error]
    while error_chain[-1].__cause__ is not None:
        error_chain.append(error_chain[-1].__cause__)
    for linked_error in error_chain:
        code = getattr(linked_error, "errno", None)
        cause = _DISK_CAUSES.get(code)
        # A firewall gives EACCES too, but without a file's name.
        if code and cause and (code != errno.EACCES or getattr(linked_error, "filename", None)):
            return HubError(cause, getattr(linked_error, "strerror", None) or os.strerror(code))
    lines = str(error).strip().splitlines() or [type(error).__name__]
    reason = " ".join([lines[0], *(line for line in lines[1:] if line.startswith("Retry after"))])
    if reason.startswith("Unknown scheme for proxy"):
        return HubError("proxy", reason)
    if isinstance(error, errors.RepositoryNotFoundError):
        return HubError("gated" if isinstance(error, errors.GatedRepoError) else "unknown name", reason)
    if isinstance(error, errors.HfHubHTTPError):
        by_status: dict[int, Cause] = {401: "refused", 403: "refused", 404: "refused", 429: "limit"}
        return HubError(by_status.get(error.response.status_code, "other"), reason)
    is_timeout = any("Timeout" in type(linked_error).__name__ for linked_error in error_chain)
    return HubError("silence" if is_timeout else "other", reason)
