"""Handles the terminal's job control and its echo of typed keys."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

if sys.platform != "win32":
    import termios

_LFLAG = 3
"""The index of the local modes in the list that `termios.tcgetattr` returns."""


def is_in_foreground(terminal: int) -> bool:
    """Return False while a shell has given the terminal with this file descriptor to another job."""
    if sys.platform == "win32":
        return True
    else:
        try:
            return os.tcgetpgrp(terminal) == os.getpgrp()
        except OSError:  # it is not this process's controlling terminal, so job control does not apply
            return True


@contextmanager
def without_echo() -> Iterator[None]:
    """Hide the keys that are typed at the terminal during the block."""
    if sys.platform == "win32":
        yield  # Windows echoes keys only when they are read
    else:
        original = None
        with suppress(OSError, termios.error):
            # A background job that changed the terminal would be stopped.
            if os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp():
                original = termios.tcgetattr(sys.stdin)
        if original is None:
            yield
            return
        silent = list(original)
        silent[_LFLAG] &= ~termios.ECHO
        try:
            termios.tcsetattr(sys.stdin, termios.TCSANOW, silent)
            yield
        finally:
            termios.tcsetattr(sys.stdin, termios.TCSANOW, original)
