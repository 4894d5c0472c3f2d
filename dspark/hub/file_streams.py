"""Streams a file of the Hugging Face hub from any offset, through Xet (the hub's chunked storage) or plain HTTP.

`resumable` needs the offset to continue a download, which the hub's own client cannot do.

After an interruption, only the bytes that were in flight are fetched twice. Over plain HTTP that is the content of one
connection's buffers, whereas Xet fetches large blocks over many connections.
"""

import re
import sys
import threading
from collections.abc import Generator, Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

from dspark.hub import hub_api, proxies

if TYPE_CHECKING:
    from huggingface_hub import HfFileMetadata

MAX_REQUEST_BYTES = 1 << 30
"""The most that one HTTP request asks for. The hub's CDN serves very large files only in bounded ranges."""
_XET_SESSION_LOCK = threading.Lock()


def stream(url: str, metadata: HfFileMetadata, offset: int, *, allows_xet: bool) -> Generator[tuple[int, bytes]]:
    """Yield the file's chunks in order, each with its offset. The client's errors pass through.

    The chunks begin at `offset`, or earlier if the server ignores byte ranges. Without `allows_xet`, only HTTP is used.
    """
    from huggingface_hub import constants

    # Xet has its own HTTP stack, which is not known to obey a SOCKS proxy.
    if allows_xet and metadata.xet_file_data and not constants.HF_HUB_DISABLE_XET and not proxies.uses_socks(url):
        try:
            for chunk in _stream_xet(metadata, offset):
                yield offset, chunk
                offset += len(chunk)
            return
        except Exception as error:  # Xet may be missing, or blocked by a firewall
            say(f"Xet has failed ({hub_api.classify_error(error)}), so the download goes on over plain HTTP")
    if metadata.size and metadata.size > MAX_REQUEST_BYTES:
        yield from _stream_http_ranges(url, offset, metadata.size)
    else:
        yield from _stream_http(url, offset)


def say(line: str) -> None:
    """Print a line in one write, since the progress messages of other threads share the pipe."""
    print(f"{line}\n", end="", file=sys.stderr, flush=True)


@cache
def _xet_session() -> Any:
    """Return the session that all files share, because Xet's limit on its buffers applies to each session."""
    import hf_xet

    return hf_xet.XetSession()


def _stream_xet(metadata: HfFileMetadata, offset: int) -> Iterator[bytes]:
    import hf_xet
    from huggingface_hub import utils

    hub_utils: Any = utils  # the module declares no exports, so mypy would refuse its attributes
    assert metadata.xet_file_data is not None
    with _XET_SESSION_LOCK:
        session = _xet_session()
    group = session.new_download_stream_group(
        token_refresh_url=metadata.xet_file_data.refresh_route, token_refresh_headers=hub_utils.build_hf_headers()
    )
    file = hf_xet.XetFileInfo(metadata.xet_file_data.file_hash, metadata.size)
    yield from group.download_stream(file, start=offset, end=metadata.size)


def _stream_http_ranges(url: str, offset: int, size_bytes: int) -> Iterator[tuple[int, bytes]]:
    while offset < size_bytes:
        start = offset
        for position, chunk in _stream_http(url, start, min(start + MAX_REQUEST_BYTES, size_bytes)):
            yield position, chunk
            offset = position + len(chunk)
        if offset <= start:
            raise ConnectionError(f"the server sent nothing after byte {start:,}")


def _stream_http(url: str, offset: int, end: int | None = None) -> Iterator[tuple[int, bytes]]:
    headers = {"Accept-Encoding": "identity"}
    if end is not None:
        headers["Range"] = f"bytes={offset}-{end - 1}"
    elif offset:
        headers["Range"] = f"bytes={offset}-"
    with hub_api.get(url, headers, patient=True, is_download=True) as reply:
        content_range = re.match(r"bytes (\d+)-", reply.headers.get("Content-Range", ""))
        position = int(content_range[1]) if content_range else 0
        if position > offset:
            raise OSError(f"the server sent the file from byte {position} instead of {offset}")
        for chunk in reply.iter_bytes():
            yield position, chunk
            position += len(chunk)
