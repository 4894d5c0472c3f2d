"""Shortens the start and the end of a process for which a user waits. This module imports almost nothing."""

import atexit
import os
import sys
from collections.abc import Callable


def limit_blas_spinning() -> None:
    """Keep the import of numpy from making an OpenBLAS thread spin on every other core for 2**28 cycles."""
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "18")


def run_without_teardown(command: Callable[[], None]) -> None:
    """Run a command, and after a success skip the interpreter's slow teardown, for which the parent would wait."""
    atexit.register(os._exit, 0)  # it runs after the handlers that the command registers
    if logging := sys.modules.get("logging"):  # its own handler, which flushes the log, would come too late
        atexit.register(logging.shutdown)
    try:
        command()
    except BaseException as ending:
        if not isinstance(ending, SystemExit) or ending.code:
            atexit.unregister(os._exit)
        raise
