"""Prints a command's progress lines and notes, wrapped for a terminal, or as JSON if the log is JSON."""

import shutil
import sys
import textwrap
from typing import TextIO

from dspark.process.output import logs, streams

_outlives_output = False


def ignore_write_errors() -> None:
    """Ignore write errors from now on, since a service must keep running when nobody reads its output."""
    global _outlives_output
    _outlives_output = True


def say(*lines: str) -> None:
    """Print lines of progress at once. They are a single write, because the log's thread may share the pipe."""
    _write(sys.stdout, "".join(_wrap_for_terminal(line, sys.stdout) + "\n" for line in lines))


def note(line: str) -> None:
    """Print a line to standard error, for a command whose standard output is its result."""
    _write(sys.stderr, _wrap_for_terminal(line, sys.stderr) + "\n")


def _write(stream: TextIO, text: str) -> None:
    try:
        streams.write_now(stream, text)
    except OSError:
        if not _outlives_output:
            raise


def _wrap_for_terminal(line: str, stream: TextIO) -> str:
    """Wrap a long line for a terminal, which would break it inside a word. A pipe or JSON gets it whole."""
    printable = logs.format_printed_line(line)
    width = shutil.get_terminal_size().columns
    if printable != line or len(line) <= width or "\n" in line or not stream.isatty():
        return printable
    return textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
