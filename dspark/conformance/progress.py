"""What a conformance run says on stderr while it lasts: each failure at once, and every few seconds where it is."""

import logging
import sys
import threading
import time
from typing import Self

from dspark_proto.conformance import CaseResult
from dspark_proto.conformance.report import where

PERIOD_S = 5.0


def tell(text: str) -> None:
    """One line beside the result, which has stdout to itself."""
    print(text, file=sys.stderr, flush=True)


class ConformanceProgress:
    """Call it with each of ``total`` results. A thread keeps reporting while a case waits."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._done = self._failed = 0
        self._last = ""
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._report, daemon=True)

    def __call__(self, result: CaseResult) -> None:
        self._done += 1
        if not result.good:
            self._failed += 1
        self._last = f", after {result.case.id} [{where(result)}]"
        if not result.good and result.attempts:
            tell(f"{result.case.id} [{where(result)}] failed: {result.note}")

    def __enter__(self) -> Self:
        logging.disable(logging.ERROR)  # our own peers would log every fault that a case plays
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        logging.disable(logging.NOTSET)
        self._ended.set()
        self._thread.join()

    def _report(self) -> None:
        began = time.monotonic()
        while not self._ended.wait(PERIOD_S):
            tell(f"{time.monotonic() - began:4.0f} s: {self._done} of {self._total}, {self._failed} failed{self._last}")
