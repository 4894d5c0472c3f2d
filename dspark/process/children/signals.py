"""Turns termination signals into SystemExit, so that a process can clean up."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dspark.system import termination_signals


@contextmanager
def exit_on_signals(is_ending: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Raise SystemExit in the block when a termination signal arrives, so that the caller can stop its children.

    Once the process `is_ending` by itself, a signal has no effect, since it would only cut the clean-up short.
    """

    def raise_exit(number: int, frame: object) -> None:
        if is_ending():
            return
        # A terminal and its shell each send a signal, and the second must not interrupt the clean-up.
        for handled_signal in handled_signals:
            signal.signal(handled_signal, signal.SIG_IGN)
        raise SystemExit(128 + number)

    handled_signals = termination_signals() if threading.current_thread() is threading.main_thread() else []
    previous_handlers = {number: signal.signal(number, raise_exit) for number in handled_signals}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
