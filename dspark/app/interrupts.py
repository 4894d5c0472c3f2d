"""Ignores Ctrl-C while a process cleans up, where it would leave a worker running and print a traceback."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def ignored(for_good: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Ignore Ctrl-C during a block that ends soon by itself. Keep ignoring it afterwards if `for_good()` is true."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        if not for_good():
            signal.signal(signal.SIGINT, previous_handler)


def ignore() -> None:
    """Ignore Ctrl-C from now on, because the interpreter is about to exit."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
