"""The bare-socket transports between a verifier and a draft worker: ``plain+tcp``, ``tls+tcp`` and ``plain+ipc``.

A shared secret puts ``plain+tcp://`` under TLS too. ``plain+ipc://`` is a Unix socket whose name any user can take or
dial, so without a secret each end talks only to a process of its own user.

There is no asyncio. The engine's thread asks for drafts and then waits in the socket, and an event loop would add two
thread switches to every round. Frames follow each other on the stream, and each frame's header (*prefix*) gives its
length. Received frames are views of the receive buffer. With ``place`` set, a client receives a large reply directly
into its final buffer. Spec: SPEC.md, section "Plain TCP mapping".

- Nothing is allocated for a length that a prefix merely announces. A bad prefix ends its connection at once.
- Connections, queues and receive memory are bounded.
- A connection that sends no whole frame in time is closed.
- A client that has lost its worker reconnects, with backoff.
"""

import socket
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from ..buffers import Buffer
from ..placement import Place, Received
from ..system import POLLIN, POLLOUT, is_same_user, poll
from .base import OnRefusal, PeerFrame, ignore_refusal
from .bounds import LARGE_QUEUE_LIMITS, LinkCounters, LinkLimits
from .busy_poll import NEVER_SPIN, BusyPoll
from .dialer import UNREACHABLE_WORKER_S, Dialer, host_of, listen, tune
from .endpoint import PLAIN_IPC, PLAIN_TCP, TLS_TCP, Address, parse_address
from .frame_buffer import START_BYTES, FrameBuffer
from .mismatch import MismatchFinder, explain_secret_tls
from .renewal import AutoReloaded
from .security import NO_SECURITY, Security, check_fits, check_listen
from .stream import Stream, TlsStream
from .tls import renewed_context

_ACCEPT_BURST: Final = 16
_READ_WRITE: Final = POLLIN | POLLOUT
_CLOSED_MESSAGE: Final = "the other end closed the connection: if it still runs, check that both name the same scheme"
_OTHER_USER_MESSAGE: Final = (
    "another user has the other end of this socket: to allow that, give both the same --secret-file"
)
_SWEEP_MS: Final = 500
"""The interval at which the connections' timeouts are checked."""


class TcpClient:
    """One connection to a worker. Implements ``ClientTransport``.

    Raises :class:`TransportError` for an unusable address or key file, and OSError for an invalid host name. A worker
    that is not up yet, or whose name does not resolve yet, is no error.
    """

    def __init__(self, endpoint: str, security: Security = NO_SECURITY, limits: LinkLimits | None = None) -> None:
        check_fits(endpoint, security)
        self.endpoint = endpoint
        self.place: Place | None = None
        self._address = parse_address(endpoint)
        self._limits = limits or LARGE_QUEUE_LIMITS
        self._tls = renewed_context(endpoint, security, is_server=False)
        self._trusts_own_user_only = self._address.scheme == PLAIN_IPC and not security.has_secret
        self._mismatch = MismatchFinder(endpoint, security)
        self._has_received_frame = False
        """Whether a frame has come on the last connection."""
        self._suspected_tls_mismatch: str | None = None
        """Why the last connection ended, if it was unencrypted and got no frame. The worker may then be encrypting."""
        self._dialer = Dialer(self._address)
        self._stream: Stream | None = None
        self._poller = poll()
        self._events = 0
        self._new_frame_poll = BusyPoll(self._limits.spin_us)
        self._partial_frame_poll = BusyPoll(self._limits.spin_us)
        self._is_closed = False

    @property
    def trouble(self) -> str | None:
        """Why there is no connection, as a message for the user, or None."""
        trouble = self._dialer.trouble
        return self._mismatch.explain(trouble) if trouble and trouble == self._suspected_tls_mismatch else trouble

    @property
    def peer_certificate(self) -> bytes | None:
        """The worker's certificate as DER, while there is a connection with certificate files."""
        stream = self._stream if self._address.scheme == TLS_TCP else None
        if stream is None or stream.is_closed or not stream.is_ready or not isinstance(stream.socket, ssl.SSLSocket):
            return None
        return stream.socket.getpeercert(binary_form=True)

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` in order, and return whether they were taken. Wait up to ``timeout_ms`` to connect."""
        if not frames:
            return True
        until = time.monotonic() + timeout_ms / 1000
        while not self._is_closed:
            stream = self._advance()
            remaining_ms = max(0.0, (until - time.monotonic()) * 1000)
            if stream is not None and stream.is_ready:
                return stream.send(frames, int(remaining_ms))
            if remaining_ms <= 0:
                return False
            self._wait(remaining_ms, NEVER_SPIN)
        return False

    def knock(self) -> None:
        """Wake the worker ahead of a frame. Only a Unix socket does so, since a network would need another packet."""
        if self._stream is not None and self._address.scheme == PLAIN_IPC:
            self._stream.knock()

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Return whether the send queue shrinks to ``backlog_bytes`` within ``timeout_ms``."""
        return self._stream is None or self._stream.drains_to(backlog_bytes, timeout_ms)

    def poll(self, timeout_ms: int) -> list[Received]:
        """Return the received frames, which are valid until the next call. Wait up to ``timeout_ms`` for the first."""
        until = time.monotonic() + timeout_ms / 1000
        busy_poll = self._new_frame_poll
        while not self._is_closed:
            stream = self._advance()
            remaining_ms = max(0.0, (until - time.monotonic()) * 1000)
            has_tls_bytes = stream is not None and stream.has_pending
            if (has_tls_bytes or self._wait(remaining_ms, busy_poll)) and stream is not None:
                stream.advance()
                frames = stream.receive()
                if frames:
                    self._dialer.settle()
                    self._has_received_frame = True
                    return frames
                busy_poll = self._partial_frame_poll
            if remaining_ms <= 0:
                break
        return []

    def close(self) -> None:
        """Close the connection for good."""
        self._is_closed = True
        self._dialer.close()
        if self._stream is not None:
            self._stream.close()

    def _advance(self) -> Stream | None:
        """Continue connecting if necessary, and return the open stream, if there is one."""
        if self._stream is None:
            self._connect()
        stream = self._stream
        if stream is not None and not stream.is_ready and not stream.is_closed:
            stream.advance()
            if not stream.is_ready and self._dialer.is_overdue():
                stream.close()
        if stream is not None and stream.is_closed:
            self._stream = None
            reason = _explain_end(stream, self._address.scheme, is_server=False)
            is_suspect = self._address.scheme == PLAIN_TCP and self._tls is None and not self._has_received_frame
            self._suspected_tls_mismatch = reason if is_suspect else None
            self._dialer.retry_later(reason)
        return self._stream

    def _connect(self) -> None:
        connected = self._dialer.advance()
        if connected is None:
            return
        if self._trusts_own_user_only and not is_same_user(connected):
            connected.close()
            self._dialer.retry_later(_OTHER_USER_MESSAGE)
            return
        self._has_received_frame = False
        buffer = FrameBuffer(self._limits.frame_bytes_max, lambda _: True, self._body_destination)
        try:
            self._stream = _make_stream(connected, buffer, self._limits, self._tls, self._address.host)
        except OSError as error:  # the connection has already ended
            connected.close()
            self._dialer.retry_later(error.strerror)
        self._poller = poll()
        self._events = 0

    def _body_destination(self, prefix: memoryview) -> memoryview | None:
        return None if self.place is None else self.place(prefix)

    def _wait(self, timeout_ms: float, busy_poll: BusyPoll) -> bool:
        """Wait until the socket or the dialer has work, and return whether the socket is ready."""
        if self._stream is None:
            self._dialer.wait(timeout_ms)
            return False
        events = _READ_WRITE if self._stream.wants_write else POLLIN
        if events != self._events:
            self._poller.register(self._stream.socket, events)
            self._events = events
        return bool(busy_poll.wait(self._poller.poll, timeout_ms))


class TcpServer:
    """Listens on ``plain+tcp://``, ``plain+ipc://`` or ``tls+tcp://``. Implements ``ServerTransport``.

    Raises :class:`LocalProtocolError` AUTH_UNSUPPORTED for an address that other machines can reach without a
    secret, :class:`TransportError` for an address or files that cannot be used, OSError when the address is
    taken.
    """

    def __init__(
        self,
        endpoint: str = "plain+tcp://127.0.0.1:0",
        security: Security = NO_SECURITY,
        limits: LinkLimits | None = None,
    ) -> None:
        check_fits(endpoint, security)
        check_listen(endpoint, security)
        address = parse_address(endpoint)
        self.counters = LinkCounters()
        self._limits = limits or LinkLimits()
        self._scheme = address.scheme
        self._tls = renewed_context(endpoint, security, is_server=True)
        self._trusts_own_user_only = address.scheme == PLAIN_IPC and not security.has_secret
        self.on_refusal: OnRefusal = ignore_refusal
        self._listener = listen(address)
        port = 0 if address.scheme == PLAIN_IPC else self._listener.getsockname()[1]
        self._endpoint = str(Address(address.scheme, address.host, port))
        self._poller = poll()
        self._poller.register(self._listener, POLLIN)
        self._peers: dict[bytes, _Peer] = {}
        self._peers_by_descriptor: dict[int, _Peer] = {}
        self._serial = 0
        self._receive_bytes = 0
        self._next_sweep_s = 0.0
        self._new_frame_poll = BusyPoll(self._limits.spin_us)
        self._partial_frame_poll = BusyPoll(self._limits.spin_us)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def is_connected(self, peer: bytes) -> bool:
        return peer in self._peers

    def origin(self, arrival: PeerFrame) -> str:
        """Return the host that sent a frame of the last ``poll``."""
        peer = self._peers.get(arrival.peer)
        return "unknown" if peer is None else peer.host

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer`` in order, and return whether they were taken."""
        if not frames:
            return True
        connection = self._peers.get(peer)
        if connection is None:
            return False
        is_sent = connection.stream.send(frames, timeout_ms)
        self._update_polling(connection)
        return is_sent

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Return the received frames, which are valid until the next call. Wait up to ``timeout_ms`` for the first."""
        until = time.monotonic() + timeout_ms / 1000
        busy_poll = self._new_frame_poll
        while True:
            now = time.monotonic()
            arrived = self._poll_once(max(0.0, min((until - now) * 1000, _SWEEP_MS)), busy_poll)
            # Only after reading, so that a frame that came while the caller was busy is in time.
            self._close_idle_peers(now)
            if arrived or time.monotonic() >= until:
                return arrived
            busy_poll = self._partial_frame_poll

    def close(self) -> None:
        """Stop listening and drop every connection."""
        for peer in list(self._peers.values()):
            peer.stream.close()
        self._peers.clear()
        self._peers_by_descriptor.clear()
        self._listener.close()

    def _poll_once(self, timeout_ms: float, busy_poll: BusyPoll) -> list[PeerFrame]:
        """Wait once, then serve every socket that is ready."""
        pending = [peer for peer in self._peers.values() if peer.stream.has_pending]
        arrived: list[PeerFrame] = []
        for descriptor, _ in busy_poll.wait(self._poller.poll, 0 if pending else timeout_ms):
            peer = self._peers_by_descriptor.get(descriptor)
            if peer is None:
                self._accept()
            elif peer not in pending:
                pending.append(peer)
        for peer in pending:
            arrived += self._serve(peer)
        return arrived

    def _serve(self, peer: _Peer) -> list[PeerFrame]:
        stream = peer.stream
        stream.advance()
        frames = stream.receive()
        if frames:
            peer.last_frame_s = time.monotonic()
            peer.has_sent_frame = True
        if stream.buffer.fault is not None:
            self.counters.bad_prefixes += 1
        self._update_polling(peer)
        # Only a client receives bodies into separate buffers, so here every frame is a plain view.
        return [PeerFrame(peer.name, frame) for frame in frames if isinstance(frame, memoryview)]

    def _update_polling(self, peer: _Peer) -> None:
        """Drop a peer whose stream has closed, or update the events to poll for. Call it after each use of a stream."""
        if peer.stream.is_closed:
            self._forget(peer)
            return
        events = _READ_WRITE if peer.stream.wants_write else POLLIN
        if events != peer.events:
            self._poller.modify(peer.descriptor, events)
            peer.events = events

    def _forget(self, peer: _Peer) -> None:
        if peer.stream.tls_refused and not peer.has_sent_frame:
            self.on_refusal(peer.host, "tls", _explain_end(peer.stream, self._scheme, is_server=True))
        del self._peers[peer.name]
        self._receive_bytes -= peer.stream.buffer.capacity
        # A closed socket does not know its descriptor any more.
        del self._peers_by_descriptor[peer.descriptor]
        self._poller.unregister(peer.descriptor)

    def _accept(self) -> None:
        for _ in range(_ACCEPT_BURST):
            try:
                accepted, _ = self._listener.accept()
            except OSError:  # none is left, one went away, or the process may open no more files
                return
            if self._trusts_own_user_only and not is_same_user(accepted):
                self.on_refusal(host_of(accepted), "user", _OTHER_USER_MESSAGE)
                accepted.close()
                continue
            if len(self._peers) >= self._limits.connections_max or not self._reserve_receive_bytes(START_BYTES):
                self.counters.too_many_connections += 1
                accepted.close()
                continue
            accepted.setblocking(False)
            try:
                self._admit(accepted)
            except OSError:  # the connection has already ended
                accepted.close()
                self._receive_bytes -= START_BYTES

    def _admit(self, accepted: socket.socket) -> None:
        self._serial += 1
        host = host_of(accepted)
        tune(accepted, UNREACHABLE_WORKER_S)
        buffer = FrameBuffer(self._limits.frame_bytes_max, self._reserve_receive_bytes)
        stream = _make_stream(accepted, buffer, self._limits, self._tls, host=None)
        peer = _Peer(self._serial.to_bytes(8, "big"), host, stream, stream.socket.fileno(), time.monotonic())
        self._peers[peer.name] = self._peers_by_descriptor[peer.descriptor] = peer
        self._poller.register(peer.descriptor, peer.events)

    def _reserve_receive_bytes(self, size: int) -> bool:
        """Count ``size`` more bytes of receive memory as used, or return False if that would exceed the limit."""
        if self._receive_bytes + size > self._limits.receive_bytes_max:
            return False
        self._receive_bytes += size
        return True

    def _close_idle_peers(self, now: float) -> None:
        """Close the connections that have sent no frame for too long."""
        if now < self._next_sweep_s:
            return
        self._next_sweep_s = now + _SWEEP_MS / 1000
        for peer in list(self._peers.values()):
            allowed_ms = self._limits.idle_ms if peer.has_sent_frame else self._limits.first_frame_ms
            if (now - peer.last_frame_s) * 1000 > allowed_ms:
                self.counters.overdue += 1
                peer.stream.close()
                self._forget(peer)


@dataclass(slots=True, eq=False)
class _Peer:
    """An accepted connection."""

    name: bytes
    host: str
    stream: Stream
    descriptor: int
    last_frame_s: float  # or the time of connecting, before the first frame
    has_sent_frame: bool = False
    events: int = POLLIN


def _explain_end(stream: Stream, scheme: str, *, is_server: bool) -> str:
    if scheme == PLAIN_TCP and stream.handshake_error is not None:
        return explain_secret_tls(stream.handshake_error, is_server=is_server)
    return stream.trouble or _CLOSED_MESSAGE


def _make_stream(
    connected: socket.socket,
    buffer: FrameBuffer,
    limits: LinkLimits,
    tls: AutoReloaded[ssl.SSLContext] | None,
    host: str | None,
) -> Stream:
    """Wrap a connected socket. ``host`` is the name in the server's certificate, and None on the server's side.

    Raises OSError if the connection has already ended.
    """
    if tls is None:
        return Stream(connected, buffer, limits.queue_bytes_max)
    context = tls.current()
    wrap = partial(context.wrap_socket, server_side=host is None, do_handshake_on_connect=False, server_hostname=host)
    return TlsStream(connected, buffer, limits.queue_bytes_max, wrap)
