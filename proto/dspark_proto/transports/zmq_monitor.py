"""Why a ZeroMQ client has no connection. The library connects in its own thread and tells only a monitor socket."""

import sys
import time
from typing import Final

import zmq

from .base import NO_GREETING, NOBODY_LISTENS
from .mismatch import MismatchFinder
from .security import Security

_ADDRESS: Final = "inproc://monitor"
_GREETING_S: Final = 0.8
_NOT_LISTED: Final = "the worker does not admit this CURVE key: add the public key to its --curve-clients file"
_CURVE_FAILED: Final = (
    "the CURVE handshake failed: --curve-server-key must be the public key of the worker's --curve-secret-key"
)
_HANDSHAKE_FAILED: Final = "the ZeroMQ handshake failed: check that the worker runs, and give both ends the same scheme"


class ConnectMonitor:
    """Follows the attempts of ``watched``. Its owner must stop the monitoring before it closes ``socket``."""

    def __init__(self, watched: zmq.Socket[bytes], endpoint: str, security: Security) -> None:
        failed = _HANDSHAKE_FAILED if security.curve is None else _CURVE_FAILED
        self._mismatch = MismatchFinder(endpoint, security)
        self._troubles: dict[int, str | None] = {
            zmq.EVENT_CLOSED: NOBODY_LISTENS,
            zmq.EVENT_HANDSHAKE_FAILED_AUTH: _NOT_LISTED,
            zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: failed,
            # Stands for EVENT_HANDSHAKE_FAILED_PROTOCOL: when libzmq reports that one for a frame that CURVE refuses,
            # it stops reading the connection instead of ending it.
            zmq.EVENT_DISCONNECTED: failed,
            zmq.EVENT_HANDSHAKE_SUCCEEDED: None,
        }
        self._trouble: str | None = None
        self._greeted_s: float | None = None
        self._is_silent = False
        watched.monitor(_ADDRESS, sum(self._troubles) | zmq.EVENT_CONNECTED)
        self.socket: zmq.Socket[bytes] = watched.context.socket(zmq.PAIR)
        self.socket.setsockopt(zmq.RCVHWM, 0)  # a full queue would block the library's thread
        self.socket.connect(_ADDRESS)

    def read(self) -> str | None:
        """What the last attempt came to; None while there is a connection, or nothing is known."""
        while self.socket.poll(0):
            event = int.from_bytes(self.socket.recv_multipart()[0][:2], sys.byteorder)
            if event == zmq.EVENT_DISCONNECTED and self._greeted_s is None:  # not within a handshake
                continue
            # The library gives up a silent port with the same event as a wrong key.
            timed_out = self._is_silent and event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
            if not timed_out:
                self._trouble = self._troubles.get(event, self._trouble)
            self._greeted_s = time.monotonic() if event == zmq.EVENT_CONNECTED else None
            self._is_silent = False
        if self._greeted_s is not None and time.monotonic() - self._greeted_s > _GREETING_S:
            self._trouble = NO_GREETING
            self._is_silent = True
        return self._mismatch.explain(_HANDSHAKE_FAILED) if self._trouble == _HANDSHAKE_FAILED else self._trouble
