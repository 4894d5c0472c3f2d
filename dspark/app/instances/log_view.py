"""Prints log files as they grow, across restarts of their roles."""

import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

POLL_S = 0.1


class LogView:
    """A `tail -F` over several log files.

    `files` maps each path to the prefix of its lines. `last` limits how many of the existing lines are printed.
    """

    def __init__(self, files: Mapping[Path, str], last: int | None = None) -> None:
        self._files = files
        self._open: dict[Path, IO[bytes]] = {}
        self.show(last)

    def show(self, last: int | None = None) -> None:
        for path in self._files:
            with suppress(FileNotFoundError):
                file = self._open.get(path)
                if file is None or not os.path.samestat(path.stat(), os.fstat(file.fileno())):
                    self._open[path] = path.open("rb")
                    if file is not None:
                        with file:
                            self._print(path, file, last)
                self._print(path, self._open[path], last)

    def follow(self, until: Callable[[], object]) -> None:
        while not until():
            self.show()
            time.sleep(POLL_S)
        self.show()

    def _print(self, path: Path, file: IO[bytes], last: int | None) -> None:
        if file.tell() > os.fstat(file.fileno()).st_size:  # the log was rotated by truncating it
            file.seek(0)
        for line in deque(file, last):
            text = line.decode("utf-8", "replace").replace("\r\n", "\n")
            print(self._files[path] + text, end="", flush=True)
