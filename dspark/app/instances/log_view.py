"""Prints log files as they grow, even if a restarted process replaces its log file."""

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

    `files` maps each path to the prefix of its lines. The constructor prints the existing lines, or the `last` N.
    """

    def __init__(self, files: Mapping[Path, str], last: int | None = None) -> None:
        self._prefix_by_path = files
        self._open_files: dict[Path, IO[bytes]] = {}
        self.show(last)

    def show(self, last: int | None = None) -> None:
        """Print the lines that are new since the previous call. A replaced file is first read to its end."""
        for path in self._prefix_by_path:
            with suppress(FileNotFoundError):
                file = self._open_files.get(path)
                if file is None or not os.path.samestat(path.stat(), os.fstat(file.fileno())):
                    self._open_files[path] = path.open("rb")
                    if file is not None:
                        with file:
                            self._print_new_lines(path, file, last)
                self._print_new_lines(path, self._open_files[path], last)

    def follow(self, until: Callable[[], object]) -> None:
        while not until():
            self.show()
            time.sleep(POLL_S)
        self.show()

    def _print_new_lines(self, path: Path, file: IO[bytes], last: int | None) -> None:
        if file.tell() > os.fstat(file.fileno()).st_size:  # the log was rotated by truncating it
            file.seek(0)
        for line in deque(file, last):
            text = line.decode("utf-8", "replace").replace("\r\n", "\n")
            print(self._prefix_by_path[path] + text, end="", flush=True)
