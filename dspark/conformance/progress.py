"""Reports a conformance run's progress on stderr: each failure at once, and a count every few seconds."""

import logging
import sys
import threading
import time
from typing import Self

from dspark_proto.conformance import CaseResult
from dspark_proto.conformance.report import run_label

PERIOD_S = 5.0


def tell(text: str) -> None:
    """Print a line to stderr, since stdout is reserved for the result."""
    print(text, file=sys.stderr, flush=True)


class ConformanceProgress:
    """A callback for each of ``total`` results. As a context manager, it runs a thread that prints the progress."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._done = self._failed = 0
        self._last_case = ""
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._print_periodically, daemon=True)

    def __call__(self, result: CaseResult) -> None:
        self._done += 1
        if not result.good:
            self._failed += 1
        self._last_case = f", after {result.case.id} [{run_label(result)}]"
        if not result.good and result.attempts:
            tell(f"{result.case.id} [{run_label(result)}] failed: {result.note}")

    def __enter__(self) -> Self:
        logging.disable(logging.ERROR)  # dspark's own peers would log every fault that a case injects
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        logging.disable(logging.NOTSET)
        self._ended.set()
        self._thread.join()

    def _print_periodically(self) -> None:
        began = time.monotonic()
        while not self._ended.wait(PERIOD_S):
            elapsed_s = time.monotonic() - began
            tell(f"{elapsed_s:4.0f} s: {self._done} of {self._total}, {self._failed} failed{self._last_case}")
