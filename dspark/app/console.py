"""What a command tells its user while it starts."""

from __future__ import annotations

import shutil
import sys
import textwrap
from typing import TextIO

from dspark.process import logs, streams


def say(*lines: str) -> None:
    """Print lines of progress at once. They go out in one write, because the log's thread may share the pipe."""
    streams.write_now(sys.stdout, "".join(_fitted(line, sys.stdout) + "\n" for line in lines))


def note(line: str) -> None:
    """Print a line to standard error, for a command whose standard output is its result."""
    streams.write_now(sys.stderr, _fitted(line, sys.stderr) + "\n")


def _fitted(line: str, stream: TextIO) -> str:
    """Wrap a long line for a terminal, which would break it inside a word. A pipe or JSON gets it whole."""
    printable = logs.printable(line)
    width = shutil.get_terminal_size().columns
    if printable != line or len(line) <= width or "\n" in line or not stream.isatty():
        return printable
    return textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
