"""A wait on a `queue.SimpleQueue` that keeps its time limit."""

from __future__ import annotations

import queue
from typing import TypeVar

Item = TypeVar("Item")


def get_within(items: queue.SimpleQueue[Item], timeout_s: float) -> Item:
    """Return the next item, or raise `queue.Empty` after `timeout_s`. Only one thread may take from the queue.

    In Python 3.11, `SimpleQueue.get(timeout=...)` can wait for ever. An earlier `put` leaves the queue's lock open, so
    `get` takes that lock and computes the time that is left. If the thread was preempted meanwhile, that time is
    negative, which means no limit. A `get_nowait` on the empty queue takes the lock first.

    One case remains in the main thread: if a signal handler returns after the limit, only an item ends the wait.
    `queue.Queue` has neither fault, but its `put` can deadlock in a signal handler.
    """
    try:
        return items.get_nowait()
    except queue.Empty:
        pass  # `suppress` is Python code, so a Ctrl-C could be raised inside it and show `Empty` in its traceback
    return items.get(timeout=timeout_s)
