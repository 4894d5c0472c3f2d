"""Confines an unexpected exception to the connection (*link*) of one draft worker, so that the engine survives.

`restart_link_on_error` decorates the methods of a `DraftLink`. After an exception, the link goes down, closes its
transport and opens another one (`ReopeningTransport`) with backoff. The helper process of the RDMA transport (the UCX
proxy) is restarted in this way too. Other known failures are handled where they occur.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from functools import update_wrapper
from typing import Concatenate, Protocol

from dspark_proto import Buffer
from dspark_proto.placement import Place
from dspark_proto.transports.base import ClientTransport

PAUSE_MAX_S = 60.0


class GuardedLink(Protocol):
    """A link that can be taken down after an exception."""

    def fail(self, error: Exception) -> None:
        """End the link because of `error`."""


type Method[Link, **Params, Result] = Callable[Concatenate[Link, Params], Result]


def restart_link_on_error[Link: GuardedLink, **Params, Result](
    otherwise: Result,
) -> Callable[[Method[Link, Params, Result]], Method[Link, Params, Result]]:
    """Return a decorator for a link's method. After an exception it fails the link, and returns `otherwise`."""

    def guard(method: Method[Link, Params, Result]) -> Method[Link, Params, Result]:
        def guarded(link: Link, /, *arguments: Params.args, **keywords: Params.kwargs) -> Result:
            try:
                return method(link, *arguments, **keywords)
            except Exception as error:  # no error of a link may reach the engine
                link.fail(error)
                return otherwise

        update_wrapper(guarded, method)
        return guarded

    return guard


class ReopeningTransport:
    """A stand-in `ClientTransport` without a peer, while a thread opens the real transport.

    Opening may block, since a host name can take seconds to resolve. `take_opened` returns the result.
    """

    place: Place | None = None

    def __init__(self, connect: Callable[[], ClientTransport], pause_s: float) -> None:
        self.trouble: str | None = None
        self._connect = connect
        self._pause_s = pause_s
        self._closed = threading.Event()
        self._opened: queue.SimpleQueue[ClientTransport] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._open, name="dspark-link", daemon=True)
        self._thread.start()

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Fail to send, since there is no connection."""
        return False

    def poll(self, timeout_ms: int) -> Sequence[memoryview]:
        """Return no frames, since there is no connection."""
        return ()

    def take_opened(self) -> ClientTransport | None:
        """Return the new transport, which the caller then owns, or None if it is not open yet."""
        try:
            return self._opened.get_nowait()
        except queue.Empty:
            return None

    def close(self) -> None:
        """Stop trying, and close any transport that was opened and not taken."""
        self._closed.set()
        opened = self.take_opened()
        if opened is not None:
            opened.close()

    def _open(self) -> None:
        while not self._closed.wait(self._pause_s):
            try:
                self._opened.put(self._connect())
            except Exception as error:  # such as a missing key file or an unknown host name, which may be temporary
                self.trouble = str(error)
                self._pause_s = min(PAUSE_MAX_S, 2 * self._pause_s)
                continue
            if self._closed.is_set():
                self.close()
            return
