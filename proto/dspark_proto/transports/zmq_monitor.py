"""Explains why a ZeroMQ client has no connection. libzmq connects in a thread, and reports only to a monitor socket."""

import sys
import time
from typing import Final

import zmq

from .base import NO_GREETING, NOBODY_LISTENS, KeyTrouble
from .mismatch import MismatchFinder
from .security import Security

_ADDRESS: Final = "inproc://monitor"
_GREETING_S: Final = 0.8  # how long an open port may take to complete ZeroMQ's handshake
_NOT_LISTED: Final = KeyTrouble(
    "the worker does not admit this CURVE key: add the public key to its --curve-clients file"
)
_CURVE_FAILED: Final = KeyTrouble(
    "the CURVE handshake failed: --curve-server-key must be the public key of the worker's --curve-secret-key"
)
_HANDSHAKE_FAILED: Final = "the ZeroMQ handshake failed: check that the worker runs, and give both ends the same scheme"


class ConnectMonitor:
    """Tracks the connection attempts of ``watched``. Stop the monitoring before closing ``socket``."""

    def __init__(self, watched: zmq.Socket[bytes], endpoint: str, security: Security) -> None:
        failed = _HANDSHAKE_FAILED if security.curve is None else _CURVE_FAILED
        self._mismatch = MismatchFinder(endpoint, security)
        self._trouble_by_event: dict[int, str | None] = {
            zmq.EVENT_CLOSED: NOBODY_LISTENS,
            zmq.EVENT_HANDSHAKE_FAILED_AUTH: _NOT_LISTED,
            zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: failed,
            # Stands for EVENT_HANDSHAKE_FAILED_PROTOCOL: when libzmq reports that one for a frame that CURVE refuses,
            # it stops reading the connection instead of ending it.
            zmq.EVENT_DISCONNECTED: failed,
            zmq.EVENT_HANDSHAKE_SUCCEEDED: None,
        }
        self._trouble: str | None = None
        self._handshake_began_s: float | None = None
        self._is_silent = False  # whether the current handshake has outlasted `_GREETING_S`
        watched.monitor(_ADDRESS, sum(self._trouble_by_event) | zmq.EVENT_CONNECTED)  # the events are bit flags
        self.socket: zmq.Socket[bytes] = watched.context.socket(zmq.PAIR)
        self.socket.setsockopt(zmq.RCVHWM, 0)  # a full queue would block the library's thread
        self.socket.connect(_ADDRESS)

    def read(self) -> str | None:
        """Return why the last attempt failed, or None if there is a connection or no result yet."""
        while self.socket.poll(0):
            event = int.from_bytes(self.socket.recv_multipart()[0][:2], sys.byteorder)
            if event == zmq.EVENT_DISCONNECTED and self._handshake_began_s is None:  # not within a handshake
                continue
            # libzmq reports a handshake timeout with the same event as a wrong key.
            timed_out = self._is_silent and event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
            if not timed_out:
                self._trouble = self._trouble_by_event.get(event, self._trouble)
            self._handshake_began_s = time.monotonic() if event == zmq.EVENT_CONNECTED else None
            self._is_silent = False
        if self._handshake_began_s is not None and time.monotonic() - self._handshake_began_s > _GREETING_S:
            self._trouble = NO_GREETING
            self._is_silent = True
        return self._mismatch.explain(_HANDSHAKE_FAILED) if self._trouble == _HANDSHAKE_FAILED else self._trouble
