"""The default transport between a verifier (a ZeroMQ DEALER) and a draft worker (a ROUTER).

Each part of a ZeroMQ message is one whole frame of the wire protocol. A received frame is a view of libzmq's own
message, and is not copied. With CURVE, whose keys come from files or from the shared secret, both ends are
authenticated and everything is encrypted. Spec: SPEC.md, section "ZeroMQ mapping".

Queues, part sizes and part counts are bounded, and nothing is queued for an unconnected peer. An address that other
machines can reach needs a secret. Each end belongs to one thread.
"""

import math
import os
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, cast

import zmq

from .. import system
from ..buffers import Buffer
from ..limits import FRAME_BYTES_MAX
from ..placement import Place
from .base import OnRefusal, PeerFrame, TransportError, ignore_refusal, with_remedy
from .curve import CurveGate, connect_curve, serve_curve
from .dialer import has_name, is_ipv6_only
from .endpoint import ZEROMQ_IPC
from .message_memory import keep_message_memory
from .security import NO_SECURITY, Security, check_fits, check_listen
from .zmq_monitor import ConnectMonitor

QUEUE_MESSAGES: Final = 256
PARTS_MAX: Final = 64
LARGE_BYTES: Final = 64 * 1024
RUNS_MAX: Final = 16
"""A send is split into messages (*runs*) of ``LARGE_BYTES`` or more, and into at most about this many.

A receiver sees a message only when all of it has arrived, so splitting lets it process large frames while others come.
The limit keeps one send from filling the queue.
"""

BURST_MESSAGES: Final = 64
"""Messages that one ``poll`` takes at most, so that a fast peer cannot starve the caller's deadlines."""

_NO_BLOCK: Final = int(zmq.NOBLOCK)
_NO_BLOCK_SEND_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_READABLE: Final = int(zmq.POLLIN)
"""These flags are plain ints, because combining pyzmq's enums takes longer than the calls that they are for."""

_UNREACHABLE_S: Final = 5
"""The time after which TCP ends a connection to a silent host.

ZeroMQ's heartbeats stay off. libzmq 4.3 aborts the process if one falls due on a connection that broke while its queue
was full.
"""

_HANDSHAKE_MS: Final = 5000
_RECONNECT_MS: Final = 50
_RECONNECT_MAX_MS: Final = 1000
_CONNECT_MS: Final = 2000
"""The timeout after which a new connection attempt begins.

The kernel's own retries back off, so it would notice the end of an outage late.
"""

_RENEW_S: Final = 3.0
"""A client that could send nothing for this long reconnects.

After a single byte of another protocol, or a refused key, libzmq would never try that address again.
"""


def _uses_curve(endpoint: str, security: Security) -> bool:
    return security.curve is not None or security.encrypts_with_secret(endpoint)


def _close_sockets(poller: zmq.Poller) -> None:
    for socket, _ in poller.sockets:
        if not socket.closed:
            socket.monitor(None, 0)  # an event for a monitor that is closed would block the library for ever
            socket.close(0)


class _Link:
    """The socket options and the sending and receiving of multipart messages, which both ends share."""

    def __init__(self, socket_type: int) -> None:
        keep_message_memory()
        self._context = zmq.Context()
        self._socket = self._context.socket(socket_type)
        self._gate: CurveGate | None = None  # answers the authentication requests of a CURVE server
        self._poller = zmq.Poller()
        self._poller.register(self._socket, zmq.POLLIN)
        # A context that is collected in a cycle has lost track of its sockets, and would wait for them for ever.
        weakref.finalize(self, _close_sockets, self._poller).atexit = False
        self.on_refusal: OnRefusal = ignore_refusal
        self._receive_timeout_ms = 0
        self.dropped_messages = 0
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.SNDHWM, QUEUE_MESSAGES),
            (zmq.RCVHWM, QUEUE_MESSAGES),
            (zmq.MAXMSGSIZE, FRAME_BYTES_MAX),
            (zmq.HANDSHAKE_IVL, _HANDSHAKE_MS),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, 1),
            (zmq.TCP_KEEPALIVE_INTVL, 1),
            (zmq.TCP_KEEPALIVE_CNT, _UNREACHABLE_S),
            (zmq.TCP_MAXRT, 1000 * _UNREACHABLE_S if system.supports_tcp_maxrt() else 0),
        ):
            self._socket.setsockopt(option, value)

    def _set_address_family(self, ipv6: bool) -> None:
        """Choose the address family for host names from now on. libzmq tries only that family's first address."""
        self._socket.setsockopt(zmq.IPV6, ipv6)

    def _send_parts(self, parts: Sequence[Buffer], timeout_ms: int) -> bool:
        """Send one message; False, and nothing sent, when the queue has no room for it in time."""
        try:
            self._send_now(parts)
        except zmq.Again:
            if timeout_ms <= 0 or not self._socket.poll(timeout_ms, zmq.POLLOUT):
                return False
            return self._send_parts(parts, 0)
        return True

    def _send_now(self, parts: Sequence[Buffer]) -> None:
        """Send a message without blocking, in half the time of ``send_multipart``.

        A full queue can refuse only the first part.
        """
        send = self._socket.send
        is_partly_sent = False
        try:
            for part in parts[:-1]:
                send(part, _NO_BLOCK_SEND_MORE)
                is_partly_sent = True
        except zmq.Again:
            # The peer left in the middle of the message. libzmq now silently discards parts up to a final part, so it
            # needs an empty final part, or it would discard the next message.
            if is_partly_sent:
                send(b"", _NO_BLOCK)
            raise
        send(parts[-1], _NO_BLOCK)

    def _receive_messages(self, timeout_ms: int) -> list[list[zmq.Frame]]:
        messages: list[list[zmq.Frame]] = []
        flags = _NO_BLOCK if self._gate or timeout_ms <= 0 else self._set_receive_timeout(timeout_ms)
        if self._gate and not self._answer_until_ready(self._gate, timeout_ms):
            return messages
        try:
            messages.append(self._receive_parts(flags))
            while len(messages) < BURST_MESSAGES and int(self._socket.get(_EVENTS)) & _READABLE:
                messages.append(self._receive_parts(_NO_BLOCK))
        except zmq.Again:
            pass
        return messages

    def _set_receive_timeout(self, timeout_ms: int) -> int:
        """Set the receive timeout, and return the flags of a blocking call.

        Waiting in the receive call avoids a separate poll, which would slow a round by a third.
        """
        if timeout_ms != self._receive_timeout_ms:
            self._socket.setsockopt(zmq.RCVTIMEO, timeout_ms)
            self._receive_timeout_ms = timeout_ms
        return 0

    def _answer_until_ready(self, gate: CurveGate, timeout_ms: int) -> bool:
        """Return whether a message arrives within ``timeout_ms``, and answer authentication requests meanwhile."""
        until = time.monotonic() + timeout_ms / 1000
        while True:
            ready = self._poller.poll(max(0, math.ceil((until - time.monotonic()) * 1000)))
            gate.answer(self.on_refusal)
            if any(socket is self._socket for socket, _ in ready):
                return True
            if not ready or time.monotonic() >= until:
                return False

    def _receive_parts(self, flags: int) -> list[zmq.Frame]:
        """Receive one message. A message with too many parts is counted, and returned as an empty list."""
        parts = [self._socket.recv(flags, copy=False)]
        count = 1
        while parts[-1].more:
            part = self._socket.recv(_NO_BLOCK, copy=False)
            count += 1
            parts[PARTS_MAX:] = [part]  # appends, but keeps only the latest of any parts beyond the limit
        if count <= PARTS_MAX:
            return parts
        self.dropped_messages += 1
        return []

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        """Close the sockets if the set-up fails."""
        try:
            yield
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Close the sockets and their context; queued messages are dropped."""
        _close_sockets(self._poller)
        if self._gate is not None:
            self._gate.close()
        self._context.term()


class ZmqClient(_Link):
    """DEALER connected to one worker; reconnects by itself. Implements ``ClientTransport``.

    Raises :class:`TransportError` for keys that cannot be used, ``zmq.ZMQError`` for an address that cannot.
    """

    place: Place | None = None

    def __init__(self, endpoint: str, security: Security = NO_SECURITY) -> None:
        check_fits(endpoint, security)
        super().__init__(zmq.DEALER)
        self.endpoint = endpoint
        with self._closing_on_error():
            self._keys = connect_curve(self._socket, security) if _uses_curve(endpoint, security) else None
            self._monitor = ConnectMonitor(self._socket, endpoint, security)
            self._poller.register(self._monitor.socket, zmq.POLLIN)  # to be closed with the others
            self._socket.setsockopt(zmq.IMMEDIATE, 1)
            self._socket.setsockopt(zmq.RECONNECT_IVL, _RECONNECT_MS)
            self._socket.setsockopt(zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS)
            self._socket.setsockopt(zmq.CONNECT_TIMEOUT, _CONNECT_MS)
            self._set_address_family(is_ipv6_only(endpoint))
            self._socket.connect(endpoint)
        self._sends_failing_since_s: float | None = None

    @property
    def trouble(self) -> str | None:
        """Why there is no connection, as a message for the user, or None."""
        return self._monitor.read()

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` in one or more messages, waiting up to ``timeout_ms`` for room for each."""
        if all(self._send_parts(run, timeout_ms) for run in _runs(frames)):
            self._sends_failing_since_s = None
            return True
        now = time.monotonic()
        if self._sends_failing_since_s is None:
            self._sends_failing_since_s = now
        elif now - self._sends_failing_since_s >= _RENEW_S:
            self._sends_failing_since_s = now
            self._socket.disconnect(self.endpoint)
            self._monitor.read()  # drain its unbounded queue, even if nobody asks
            if self._keys is not None:
                self._keys.current()
            if has_name(self.endpoint):  # it may have addresses of both families, and the worker listen on one
                self._set_address_family(not self._socket.getsockopt(zmq.IPV6))
            self._socket.connect(self.endpoint)
        return False

    def poll(self, timeout_ms: int) -> list[memoryview]:
        """Frames that have arrived, waiting up to ``timeout_ms`` for the first."""
        return [part.buffer for parts in self._receive_messages(timeout_ms) for part in parts]


def _check_socket_path(endpoint: str) -> None:
    """Refuse an ``ipc://`` path that holds the user's data, because ZeroMQ deletes it before it binds.

    An empty file may go: scripts reserve a name with ``mktemp``.
    """
    scheme, _, path = endpoint.partition("://")
    if scheme == ZEROMQ_IPC and os.path.isfile(path) and os.path.getsize(path):
        raise TransportError(f"{endpoint}: listening there would delete the file {path}: give another path")


class ZmqServer(_Link):
    """ROUTER bound to ``endpoint`` (``tcp://127.0.0.1:0`` picks a port). Implements ``ServerTransport``.

    Raises :class:`LocalProtocolError` AUTH_UNSUPPORTED for an address that other machines can reach without a
    secret, :class:`TransportError` for keys that cannot be used, ``zmq.ZMQError`` when it cannot bind.
    """

    def __init__(self, endpoint: str = "tcp://127.0.0.1:0", security: Security = NO_SECURITY) -> None:
        check_fits(endpoint, security)
        check_listen(endpoint, security)
        _check_socket_path(endpoint)
        super().__init__(zmq.ROUTER)
        with self._closing_on_error():
            if _uses_curve(endpoint, security):
                self._gate = serve_curve(self._context, self._socket, security)
                self._poller.register(self._gate.socket, zmq.POLLIN)
            self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
            self._socket.setsockopt(zmq.ROUTER_HANDOVER, 0)
            self._set_address_family(is_ipv6_only(endpoint))
            self._socket.bind(endpoint)
        self.endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def origin(self, arrival: PeerFrame) -> str:
        """Return the host that sent a frame of the last ``poll``."""
        try:
            return str(cast(zmq.Frame, arrival.frame.obj)["Peer-Address"])
        except zmq.ZMQError:
            return "local"

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer`` in one or more messages, each of which begins with the peer's name."""
        try:
            return all(self._send_parts([peer, *run], timeout_ms) for run in _runs(frames))
        except zmq.ZMQError as error:
            if error.errno == zmq.EHOSTUNREACH:
                return False
            raise

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Frames that have arrived, waiting up to ``timeout_ms`` for the first."""
        return [
            PeerFrame(parts[0].bytes, part.buffer) for parts in self._receive_messages(timeout_ms) for part in parts[1:]
        ]


def _runs(frames: Sequence[Buffer]) -> Iterator[Sequence[Buffer]]:
    """Split ``frames`` into the groups that share a message, and leave one part free for a peer's name.

    If the queue is full for one group, the later groups are not sent. Half a reply has no COMPLETION, so its round ends
    at the deadline, just as if nothing had been sent.
    """
    run_bytes_min = max(LARGE_BYTES, sum(map(len, frames)) // RUNS_MAX)
    start = run_bytes = 0
    for end, frame in enumerate(frames, 1):
        run_bytes += len(frame)
        if end - start == PARTS_MAX - 1 or run_bytes >= run_bytes_min:
            yield frames[start:end]
            start = end
            run_bytes = 0
    if start < len(frames):
        yield frames[start:]


@contextmanager
def explained(endpoint: str) -> Iterator[None]:
    """Convert ZeroMQ's errors into :class:`TransportError`."""
    try:
        yield
    except zmq.ZMQError as error:
        reason = error.strerror.partition(" (addr=")[0]
        raise TransportError(f"{endpoint}: {with_remedy(error.errno, reason)}") from None
