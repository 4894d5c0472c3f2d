"""The clock, threads and synchronisation that parallel ranks use, as an interface that tests can replace."""

import selectors
import socket
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import Protocol


class Flag(Protocol):
    """The needed subset of `threading.Event`."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    def wait(self, timeout: float | None = None) -> bool: ...


class Condition(Protocol):
    """The needed subset of `threading.Condition`. Its lock is reentrant."""

    def __enter__(self) -> object: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
    ) -> None: ...

    def wait(self, timeout: float | None = None) -> bool: ...

    def notify_all(self) -> None: ...


class RankSystem:
    """The real operating system. The simulator substitutes its own, so that the same code runs in virtual time."""

    def now_s(self) -> float:
        return time.monotonic()

    def flag(self) -> Flag:
        return threading.Event()

    def condition(self) -> Condition:
        return threading.Condition()

    def socket_pair(self) -> tuple[socket.socket, socket.socket]:
        """Return two connected sockets, through which one thread can wake another that waits in a selector."""
        return socket.socketpair()

    def selector(self) -> selectors.BaseSelector:
        # Unlike epoll, these wake a waiting thread even if another one closes the socket right after shutting it down.
        return selectors.PollSelector() if hasattr(selectors, "PollSelector") else selectors.SelectSelector()

    def spawn(self, work: Callable[[], None], name: str) -> Callable[[], object]:
        """Run `work` in a thread, and return a function that waits for its end."""
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread.join
