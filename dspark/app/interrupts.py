"""Ignores Ctrl-C while a process cleans up, where it would leave a worker running and print a traceback."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def ignored(for_good: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Ctrl-C has no effect for the block's duration, which must end soon by itself, nor afterwards if `for_good`."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        if not for_good():
            signal.signal(signal.SIGINT, before)


def ignore() -> None:
    """Ignore Ctrl-C from now on, because the interpreter is about to exit."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
