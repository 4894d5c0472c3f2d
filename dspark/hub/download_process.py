"""The work of a download: the hub's client fetches each file, and its digest is checked.

Run as a program, it fetches several at once. The client's threads and Xet's cannot be interrupted, but a process can
end: this one does at Ctrl-C, and when its standard input closes, so that it never outlives its parent.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from dspark import system
from dspark.hub import cache_digests, hub_api
from dspark.hub.hub_api import HubFile

PARTIAL = "*.*.incomplete"
"""The pattern of partial files. Nobody can resume them, because only their writer knows the name."""
PARALLEL_FILES = 4
"""The number of files that download at once. Xet opens many connections for each, and Ctrl-C loses them all."""
_ATTEMPTS = 4


class Job(NamedTuple):
    endpoint: str
    cache: str
    repository: str
    commit: str
    files: list[HubFile]


def download_file(job: Job, file: HubFile, on_progress: Callable[[int], None]) -> None:
    """Download one file and check its digest.

    `on_progress` gets the number of bytes received so far. Raise the client's errors and OSError.
    """
    arrived = [0]

    def count(have: int) -> None:
        arrived[0] = have
        on_progress(min(have, file.size))

    link = _fetch_with_retries(job, file.name, False, count)
    is_whole = cache_digests.confirm(link, file.digest)
    if not is_whole and not arrived[0]:  # the client has taken a damaged copy of another commit or repository
        is_whole = cache_digests.confirm(_fetch_with_retries(job, file.name, True, count), file.digest)
    if not is_whole:
        for path in {link, link.resolve(), cache_digests.blob_of(link) or link}:
            path.unlink(missing_ok=True)
        raise OSError(f"{file.name} arrived with a wrong digest")
    on_progress(file.size)


def _fetch_with_retries(
    job: Job, name: str, anew: bool, count: Callable[[int], None], attempts: int = _ATTEMPTS
) -> Path:
    """Call the client, and retry after a server error. It handles a dropped connection and a rate limit by itself."""
    from huggingface_hub import errors, hf_hub_download

    where: dict[str, Any] = {"revision": job.commit, "endpoint": job.endpoint, "cache_dir": job.cache}
    try:
        return Path(hf_hub_download(job.repository, name, force_download=anew, tqdm_class=_counter(count), **where))
    except errors.HfHubHTTPError as error:
        if error.response.status_code < 500 or attempts == 1:
            raise
    time.sleep(hub_api.RETRY_S * 2 ** (_ATTEMPTS - attempts))
    return _fetch_with_retries(job, name, anew, count, attempts - 1)


def _counter(count: Callable[[int], None]) -> Any:
    """A class of progress bars for the client, which shows nothing. Xet receives bytes long before it writes them."""
    from huggingface_hub.utils.tqdm import tqdm

    class Counter(tqdm):
        def __init__(self, *_: Any, initial: int = 0, **__: Any) -> None:
            super().__init__(disable=True)  # type: ignore[no-untyped-call]
            self.written = self.received = initial

        def update(self, n: float | None = 1) -> None:
            self.written += int(n or 0)
            count(max(self.written, self.received))

        def update_transfer(self, n: float | None = 1) -> None:
            self.received += int(n or 0)
            count(max(self.written, self.received))

        def set_transfer_postfix_str(self, *_: Any, **__: Any) -> None:
            """Xet's speed; the bar has its own."""

    return Counter


def _tell(*message: object) -> None:
    with suppress(OSError):  # the parent is gone, which the main thread sees too
        os.write(sys.stdout.fileno(), json.dumps(message).encode() + b"\n")


def _work(job: Job) -> NoReturn:
    """Download all files, and exit.

    After a failure, the files that are under way are finished, so that the next start has them.
    """
    from huggingface_hub import constants

    constants.DOWNLOAD_CHUNK_SIZE = 1 << 20  # without Xet, the bar moves and a cut connection goes on in such steps
    status = 0
    with ThreadPoolExecutor(PARALLEL_FILES) as pool:
        downloads = [pool.submit(download_file, job, file, partial(_tell, "have", file.name)) for file in job.files]
        if error := next(filter(None, (one.exception() for one in as_completed(downloads))), None):
            pool.shutdown(wait=False, cancel_futures=True)
            found = hub_api.diagnosis(error)
            status = 1
            _tell("failed", found.cause, str(found))
    os._exit(status)


def _crash(failed: threading.ExceptHookArgs) -> NoReturn:
    _tell("failed", "other", repr(failed.exc_value))
    os._exit(1)


def main() -> NoReturn:
    import psutil

    job = Job(*json.loads(sys.stdin.readline()))
    job = job._replace(files=[HubFile(*file) for file in job.files])
    threading.excepthook = _crash
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        threading.Thread(target=_work, args=(job,), daemon=True).start()
        system.wait_for_end_of_input()
    try:
        for opened in psutil.Process().open_files():
            if Path(opened.path).match(PARTIAL):
                Path(opened.path).unlink(missing_ok=True)
    finally:
        os._exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
