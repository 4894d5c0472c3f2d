"""Streams a file of the hub from any offset, through Xet or plain HTTP."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dspark.hub import hub_api, proxies

if TYPE_CHECKING:
    from huggingface_hub import HfFileMetadata


def stream(url: str, metadata: HfFileMetadata, offset: int, *, allows_xet: bool) -> Generator[tuple[int, bytes]]:
    """Yield the file's chunks in order, each with its offset. The client's errors pass through.

    They begin at `offset`, or earlier if the server ignores byte ranges.
    """
    from huggingface_hub import constants

    # Xet has its own HTTP stack, which is not known to obey a SOCKS proxy.
    if allows_xet and metadata.xet_file_data and not constants.HF_HUB_DISABLE_XET and not proxies.uses_socks(url):
        # Xet may be missing or blocked by a firewall. If the network is down, the request below reports that.
        with suppress(Exception):
            for chunk in _stream_xet(metadata, offset):
                yield offset, chunk
                offset += len(chunk)
            return
    yield from _stream_http(url, offset)


def _stream_xet(metadata: HfFileMetadata, offset: int) -> Iterator[bytes]:
    import hf_xet
    from huggingface_hub import utils

    client: Any = utils  # it does not list what it exports
    assert metadata.xet_file_data is not None
    group = hf_xet.XetSession().new_download_stream_group(
        token_refresh_url=metadata.xet_file_data.refresh_route, token_refresh_headers=client.build_hf_headers()
    )
    file = hf_xet.XetFileInfo(metadata.xet_file_data.file_hash, metadata.size)
    yield from group.download_stream(file, start=offset, end=metadata.size)


def _stream_http(url: str, offset: int) -> Iterator[tuple[int, bytes]]:
    headers = {"Accept-Encoding": "identity"}
    if offset:
        headers["Range"] = f"bytes={offset}-"
    with hub_api.get(url, headers, patient=True, is_download=True) as reply:
        content_range = re.match(r"bytes (\d+)-", reply.headers.get("Content-Range", ""))
        position = int(content_range[1]) if content_range else 0
        if position > offset:
            raise OSError(f"the server sent the file from byte {position} instead of {offset}")
        for chunk in reply.iter_bytes():
            yield position, chunk
            position += len(chunk)
