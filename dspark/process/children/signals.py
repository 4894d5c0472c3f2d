"""The signals that end a process, turned into exceptions so that it can clean up."""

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

    def leave(number: int, frame: object) -> None:
        if is_ending():
            return
        for one in numbers:  # a terminal and its shell each send one, and the second must not cut the stopping short
            signal.signal(one, signal.SIG_IGN)
        raise SystemExit(128 + number)

    numbers = termination_signals() if threading.current_thread() is threading.main_thread() else []
    before = {number: signal.signal(number, leave) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
