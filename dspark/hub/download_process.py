"""The child process of a large download, which fetches several files at once.

Python's threads and Xet's cannot be interrupted, but a process can end. This one does at Ctrl-C, and when its standard
input closes, so that it never outlives its parent.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial
from typing import NoReturn

from dspark import system
from dspark.hub import hub_api
from dspark.hub.hub_api import HubFile
from dspark.hub.resumable import Downloader, Job

PARALLEL_FILES = 4
"""The number of files that download at once. Xet opens many connections for each."""


def _tell(*message: object) -> None:
    with suppress(OSError):  # the parent is gone, which the main thread sees too
        os.write(sys.stdout.fileno(), json.dumps(message).encode() + b"\n")


def _work(job: Job) -> NoReturn:
    """Download all files, and exit.

    After a failure, the files that are under way are finished, so that the next start has them.
    """
    downloader = Downloader(job, partial(_tell, "have"), allows_xet=True)
    status = 0
    with ThreadPoolExecutor(PARALLEL_FILES) as pool:
        downloads = [pool.submit(downloader.download, file) for file in job.files]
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
    job = Job(*json.loads(sys.stdin.readline()))
    job = job._replace(files=[HubFile(*file) for file in job.files])
    threading.excepthook = _crash
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        threading.Thread(target=_work, args=(job,), daemon=True).start()
        system.wait_for_end_of_input()
    os._exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
