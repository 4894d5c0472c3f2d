"""Keeps a process working whatever its standard streams are: closed, never read, or in a legacy encoding."""

from __future__ import annotations

import codecs
import io
import os
import sys
from typing import Literal, TextIO


def prepare() -> None:
    """Replace closed streams by the null device, and escape the characters that the output's encoding lacks.

    This changes the whole process, so a program calls it first, and a library never calls it.
    """
    sys.stdin = sys.stdin or _open_null_device("r")
    sys.stdout = sys.stdout or _open_null_device("w")
    sys.stderr = sys.stderr or _open_null_device("w")
    output = sys.stdout
    if isinstance(output, io.TextIOWrapper):
        encodes_everything = codecs.lookup(output.encoding).name == "utf-8" and output.errors != "strict"
        if not encodes_everything:
            output.reconfigure(errors="backslashreplace")


def _open_null_device(mode: Literal["r", "w"]) -> TextIO:
    """Open the null device on the lowest free descriptor, which is that of the closed stream.

    Otherwise a socket or a cache file would get that number, and native libraries would print into it.
    """
    descriptor = os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(descriptor, True)
    return os.fdopen(descriptor, mode, encoding="utf-8", errors="backslashreplace")


def write_now(stream: TextIO, text: str) -> None:
    """Write `text` at once, without holding the stream's lock while a pipe is full.

    The interpreter takes that lock when it exits. A thread that blocked with it would keep the process alive until
    somebody reads the pipe.
    """
    if stream not in (sys.__stdout__, sys.__stderr__) or stream.isatty():
        stream.write(text)
        stream.flush()
        return
    stream.flush()
    unwritten = text.replace("\n", os.linesep).encode(stream.encoding, "backslashreplace")
    while unwritten:
        unwritten = unwritten[os.write(stream.fileno(), unwritten) :]
