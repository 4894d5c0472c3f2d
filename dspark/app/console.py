"""What a command tells its user while it starts."""

from __future__ import annotations

import shutil
import sys
import textwrap
from typing import TYPE_CHECKING

from dspark.process import logs

if TYPE_CHECKING:
    pass


def say(*lines: str) -> None:
    """Lines of progress, at once and in one write: the log's thread may share the pipe."""
    print("".join(_fitted(line) + "\n" for line in lines), end="", flush=True)


def _fitted(line: str) -> str:
    """A terminal would break a long line inside a word. Programs, which read a pipe or JSON, get it whole."""
    printable = logs.printable(line)
    width = shutil.get_terminal_size().columns
    if printable != line or len(line) <= width or "\n" in line or not sys.stdout.isatty():
        return printable
    return textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
