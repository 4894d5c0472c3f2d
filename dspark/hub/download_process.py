"""The child process of a large download, which fetches several files at once.

Python's threads and Xet's cannot be interrupted, but a process can be killed. The parent does that at Ctrl-C.
"""

from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

from dspark.hub import hub_api
from dspark.hub.hub_api import HubFile
from dspark.hub.resumable import Downloader, DownloadJob
from dspark.process.calls.child import serve
from dspark.process.calls.messages import CallReply

PARALLEL_FILES = 4
"""The number of files that download at once. Xet opens many connections for each."""

_downloaded_bytes: dict[str, int] = {}
"""The bytes that are on disk, by file name."""


def _download(_: bytes, job_fields: list[Any]) -> CallReply:
    """Download all files of a job. Return None, or the arguments of a `HubError`.

    After a failure, the files that are under way are finished, so that the next start has them.
    """
    job = DownloadJob(*job_fields)
    job = job._replace(files=[HubFile(*file) for file in job.files])
    downloader = Downloader(job, _downloaded_bytes.__setitem__, allows_xet=True)
    with ThreadPoolExecutor(PARALLEL_FILES) as pool:
        futures = [pool.submit(downloader.download, file) for file in job.files]
        if error := next(filter(None, (future.exception() for future in as_completed(futures))), None):
            pool.shutdown(wait=False, cancel_futures=True)
            failure = hub_api.classify_error(error)
            return CallReply([failure.cause, str(failure)])
    return CallReply()


def _read_progress(_: bytes) -> CallReply:
    return CallReply(_downloaded_bytes.copy())


if __name__ == "__main__":
    serve(lambda: {"download": _download, "read_progress": _read_progress}, background_functions=["download"])
