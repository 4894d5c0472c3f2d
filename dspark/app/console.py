"""What a command tells its user while it starts."""

from __future__ import annotations

import shutil
import sys
import textwrap

from dspark.process import logs


def say(*lines: str) -> None:
    """Print lines of progress at once. They go out in one write, because the log's thread may share the pipe."""
    print("".join(_fitted(line) + "\n" for line in lines), end="", flush=True)


def _fitted(line: str) -> str:
    """Wrap a long line for a terminal, which would break it inside a word. A pipe or JSON gets it whole."""
    printable = logs.printable(line)
    width = shutil.get_terminal_size().columns
    if printable != line or len(line) <= width or "\n" in line or not sys.stdout.isatty():
        return printable
    return textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
