"""The transport ``ucx://host:port`` between a verifier and a draft worker, for RDMA networks.

It needs the package ``ucxx``. UCX uses only the transports that the variable ``UCX_TLS`` lists, and never falls back.
The two ends first exchange their UCX addresses over a TCP connection, in a handshake called the `Meeting`. Frames then
go through a `UcxLink`, which wraps the UCX library. Its `UcxPeer` is the state of one connection.
Spec: SPEC.md, section "UCX mapping".

- A link ends with its TCP connection or its UCX endpoint. Its late frames never reach another link.
- Connections, queues and receive memory are bounded.
- A peer that is stopped but not dead shows only in the protocol's heartbeats.
- The meeting is not encrypted and UCX does not authenticate, so this belongs on an isolated network.
"""

import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from ..buffers import Buffer
from ..placement import Place
from .base import NO_PATH, OnRefusal, PeerFrame, TransportError, ignore_refusal
from .bounds import LARGE_QUEUE_LIMITS, LinkCounters, LinkLimits
from .busy_poll import NEVER_SPIN, BusyPoll
from .dialer import UNREACHABLE_WORKER_S, Dialer, host_of, listen, tune
from .endpoint import Address, parse_address
from .security import NO_SECURITY, Security, check_fits, check_listen
from .ucx_link import UcxLink, UcxPeer
from .ucx_meeting import Meeting

_CHECK_INTERVAL_MS: Final = 500.0
"""The longest sleep, and the interval at which the TCP sockets and timeouts are checked under constant traffic."""

_SILENCE_S: Final = 2.0
"""If a worker answers no frame for this long after the meeting, UCX has probably not delivered the frame."""

_RDMA_ADVICE: Final = (
    "check that UDP port 4791 is open for RoCE, and that the two ends' UCX_NET_DEVICES and UCX_IB_GID_INDEX name "
    "RDMA ports and GIDs that reach each other"
)
_TCP_ADVICE: Final = "check that both ends have the same UCX_TLS, and that the firewall admits UCX's own ports"
_UNREACHABLE: Final = "UCX has no way to it: give both ends the same UCX_TLS, and UCX_NET_DEVICES on one network"
_TURNED_AWAY: Final = "it ends each new link at once: its log says why, such as a memlock that is too low"


class UcxClient:
    """One link to a worker. Implements ``ClientTransport``.

    Raises :class:`TransportError` for an unusable address or ``UCX_TLS``, and OSError for an invalid host name. A
    worker that is not up yet, or whose name does not resolve yet, is no error.
    """

    place: Place | None = None

    def __init__(self, endpoint: str, security: Security = NO_SECURITY, limits: LinkLimits | None = None) -> None:
        check_fits(endpoint, security)
        self.endpoint = endpoint
        self._dialer = Dialer(parse_address(endpoint))
        self._limits = limits = limits or LARGE_QUEUE_LIMITS
        self._link: UcxLink | None = UcxLink(limits)
        self._new_frame_poll = BusyPoll(limits.spin_us)
        self._partial_frame_poll = BusyPoll(limits.spin_us)
        self._meeting: Meeting | None = None
        self._peer: UcxPeer | None = None
        self._meeting_descriptor = 0
        self._meeting_count = 0
        self._next_socket_check_s = 0.0
        self._is_closed = False
        self._is_answered = False  # whether a frame has arrived on the current connection
        self._first_send_s: float | None = None

    @property
    def trouble(self) -> str | None:
        """Why there is no connection, as a message for the user, or None."""
        return self._explain_silence() or self._dialer.trouble

    @property
    def expected_trouble(self) -> str | None:
        """What ``trouble`` will say if the first frame stays unanswered, for a caller with a shorter timeout."""
        return self._explain_no_path() if self._first_send_s and not self._is_answered else None

    @property
    def connection_id(self) -> int | None:
        """A positive number that is new for every connection, or None while frames cannot be sent."""
        return self._meeting_count if self._peer and self._peer.endpoint is not None else None

    @property
    def path(self) -> str:
        """The transport, device and GID that UCX uses at this end of the link; empty without a link."""
        return self._link.path(self._peer) if self._link and self._peer else ""

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send copies of ``frames`` in order, and return whether they were taken."""
        if not frames:
            return True
        until = time.monotonic() + timeout_ms / 1000
        self._poll_sockets()
        while not self._is_closed:
            peer = self._advance()
            remaining_ms = max(0.0, (until - time.monotonic()) * 1000)
            if self._link and peer and peer.endpoint is not None:
                self._first_send_s = self._first_send_s or time.monotonic()
                return self._link.send(peer, frames, int(remaining_ms))
            if remaining_ms <= 0:
                return False
            self._wait(remaining_ms, NEVER_SPIN)
        return False

    def try_send(self, frames: Sequence[Buffer], backlog_bytes: int) -> bool:
        """Send ``frames`` if at most ``backlog_bytes`` are queued. Unlike ``send``, this never reconnects."""
        if not (self._link and self._peer and self._link.drains_to(self._peer, backlog_bytes, 0)):
            return False
        self._first_send_s = self._first_send_s or time.monotonic()
        is_sent = self._link.send(self._peer, frames, 0)
        if not is_sent and not self._peer.sending:
            self._peer.is_broken = True  # no memory can be registered for the frames, so a retry would never succeed
        return is_sent

    def wait(self, descriptor: int, timeout_ms: int) -> None:
        """Sleep until ``poll`` may have work to do or, while there is a connection, ``descriptor`` is readable."""
        if self._link:
            self._link.wake_on(descriptor)
        self._wait(timeout_ms, NEVER_SPIN)

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Return whether the send queue shrinks to ``backlog_bytes`` within ``timeout_ms``."""
        return not (self._link and self._peer) or self._link.drains_to(self._peer, backlog_bytes, timeout_ms)

    def poll(self, timeout_ms: int) -> list[memoryview]:
        """Return the received frames, which are valid until the next call. Wait up to ``timeout_ms`` for the first."""
        until = time.monotonic() + timeout_ms / 1000
        busy_poll = self._new_frame_poll
        while not self._is_closed:
            frames = [frame for _, frame in self._link.arrived()] if self._link else []
            self._is_answered |= bool(frames)
            self._advance()
            if frames:
                self._dialer.settle()
                return frames
            remaining_ms = (until - time.monotonic()) * 1000
            if remaining_ms <= 0:
                self._poll_sockets()
                break
            self._wait(remaining_ms, busy_poll)
            busy_poll = self._partial_frame_poll
        return []

    def close(self) -> None:
        """Close the connection for good."""
        self._is_closed = True
        self._dialer.close()
        self._drop()
        self._close_link()

    def _advance(self) -> UcxPeer | None:
        """Continue connecting if necessary, and return the worker's peer object, if there is one."""
        if self._link and self._meeting and self._peer:
            self._advance_link(self._link, self._meeting, self._peer)
        if self._meeting is None and (connected := self._dialer.advance()) is not None:
            self._begin_meeting(connected)
        return self._peer

    def _begin_meeting(self, connected: socket.socket) -> None:
        try:
            link = self._link = self._link or UcxLink(self._limits)
        except TransportError as error:
            connected.close()
            self._dialer.retry_later(str(error))
            return
        self._meeting_count += 1
        self._meeting_descriptor = connected.fileno()
        link.watch(self._meeting_descriptor)
        self._meeting = Meeting(connected, link.address)
        self._peer = link.attach(self._meeting.tag)

    def _advance_link(self, link: UcxLink, meeting: Meeting, peer: UcxPeer) -> None:
        """Finish the meeting, or end a link that is lost. A silent TCP socket is read twice a second."""
        now = time.monotonic()
        if peer.endpoint is None or link.needs_socket_check or now >= self._next_socket_check_s:
            link.needs_socket_check = False
            self._next_socket_check_s = now + _CHECK_INTERVAL_MS / 1000
            meeting.advance()
            if peer.endpoint is None and meeting.peer is not None and not meeting.is_closed:
                link.connect(peer, meeting.peer)
        overdue = peer.endpoint is None and self._dialer.is_overdue()
        if not (meeting.is_closed or overdue or link.is_lost(peer)):
            return
        trouble = "the link's connection ended"
        never_answered = meeting.peer is not None and not self._is_answered
        if never_answered:
            trouble = (self._explain_silence() or _TURNED_AWAY) if meeting.is_closed else self._explain_no_path()
        self._drop()
        if never_answered:
            # Two UCX workers pair their endpoints by counting them. If only one end has created an endpoint this time,
            # the next attempt would be paired with that closed endpoint. A new UCX worker restarts the count.
            self._close_link()
        self._dialer.retry_later(trouble)

    def _explain_silence(self) -> str | None:
        is_silent = self._first_send_s and time.monotonic() - self._first_send_s > _SILENCE_S
        return self.expected_trouble if is_silent else None

    def _explain_no_path(self) -> str:
        path = self.path
        advice = _RDMA_ADVICE if self._link and self._link.cards else _TCP_ADVICE
        return f"{NO_PATH}: {advice}; this end uses {path}" if path else f"{NO_PATH}: {advice}"

    def _drop(self) -> None:
        if self._link and self._meeting and self._peer:
            self._link.unwatch(self._meeting_descriptor)
            self._meeting.close()
            self._link.detach(self._peer)
        self._meeting = self._peer = self._first_send_s = None
        self._is_answered = False

    def _close_link(self) -> None:
        if self._link:
            self._link.close()
        self._link = None

    def _poll_sockets(self) -> None:
        if self._link:
            self._link.poll_sockets()

    def _wait(self, timeout_ms: float, busy_poll: BusyPoll) -> None:
        if self._link and self._meeting:
            busy_poll.wait(self._link.wait, min(timeout_ms, _CHECK_INTERVAL_MS))
        else:
            self._dialer.wait(min(timeout_ms, _CHECK_INTERVAL_MS))


class UcxServer:
    """Listens on ``ucx://``. Implements ``ServerTransport``.

    Raises :class:`LocalProtocolError` AUTH_UNSUPPORTED for an address that other machines can reach without a
    secret, :class:`TransportError` for an address or a ``UCX_TLS`` that cannot be used, OSError when the
    address is taken.
    """

    def __init__(
        self,
        endpoint: str = "ucx://127.0.0.1:0",
        security: Security = NO_SECURITY,
        limits: LinkLimits | None = None,
    ) -> None:
        check_fits(endpoint, security)
        check_listen(endpoint, security)
        address = parse_address(endpoint)
        self.on_refusal: OnRefusal = ignore_refusal
        self.counters = LinkCounters()
        self._limits = limits or LARGE_QUEUE_LIMITS
        self._link = UcxLink(self._limits)
        self._listener = listen(address)
        self._endpoint = str(Address(address.scheme, address.host, self._listener.getsockname()[1]))
        self._link.watch(self._listener.fileno())
        self._accepted: dict[bytes, _AcceptedLink] = {}
        self._accepted_by_tag: dict[int, _AcceptedLink] = {}
        self._serial = 0
        self._next_socket_check_s = 0.0
        self._new_frame_poll = BusyPoll(self._limits.spin_us)
        self._partial_frame_poll = BusyPoll(self._limits.spin_us)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def is_connected(self, peer: bytes) -> bool:
        return peer in self._accepted

    def origin(self, arrival: PeerFrame) -> str:
        """Return the host that sent a frame of the last ``poll``."""
        accepted_link = self._accepted.get(arrival.peer)
        return "unknown" if accepted_link is None else host_of(accepted_link.meeting.socket)

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send copies of ``frames`` to ``peer``, see ``ServerTransport``."""
        if not frames:
            return True
        accepted_link = self._accepted.get(peer)
        if accepted_link is None:
            return False
        self._link.poll_sockets()
        if self._link.needs_socket_check:
            self._check_sockets(time.monotonic())
        return not self._link.is_lost(accepted_link.peer) and self._link.send(accepted_link.peer, frames, timeout_ms)

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Return the received frames, which are valid until the next call. Wait up to ``timeout_ms`` for the first."""
        until = time.monotonic() + timeout_ms / 1000
        busy_poll = self._new_frame_poll
        while self._listener.fileno() >= 0:
            frames = [
                self._record_frame(self._accepted_by_tag[peer.tag], frame) for peer, frame in self._link.arrived()
            ]
            now = time.monotonic()
            if self._link.needs_socket_check or now >= self._next_socket_check_s:
                self._check_sockets(now)
            remaining_ms = (until - now) * 1000
            if frames:
                return frames
            if remaining_ms <= 0:
                self._link.poll_sockets()
                return frames
            busy_poll.wait(self._link.wait, min(remaining_ms, _CHECK_INTERVAL_MS))
            busy_poll = self._partial_frame_poll
        return []

    def close(self) -> None:
        """Stop listening and end every link."""
        for accepted_link in list(self._accepted.values()):
            self._forget(accepted_link)
        if self._listener.fileno() >= 0:
            self._link.unwatch(self._listener.fileno())
        self._listener.close()
        self._link.close()

    def _record_frame(self, accepted_link: _AcceptedLink, frame: memoryview) -> PeerFrame:
        accepted_link.last_frame_s = time.monotonic()
        accepted_link.has_sent_frame = True
        return PeerFrame(accepted_link.name, frame)

    def _check_sockets(self, now: float) -> None:
        """Accept new TCP connections, advance the meetings, and check the timeouts."""
        self._link.needs_socket_check = False
        self._next_socket_check_s = now + _CHECK_INTERVAL_MS / 1000
        self._accept()
        for accepted_link in list(self._accepted.values()):
            self._advance_link(accepted_link)

    def _accept(self) -> None:
        while True:
            try:
                accepted, _ = self._listener.accept()
            except OSError:  # none is left, one went away, or the process may open no more files
                return
            if len(self._accepted) >= self._limits.connections_max:
                self.counters.too_many_connections += 1
                accepted.close()
                continue
            accepted.setblocking(False)
            try:
                tune(accepted, UNREACHABLE_WORKER_S)
            except OSError:  # the connection has already ended
                accepted.close()
                continue
            self._admit(accepted)

    def _admit(self, accepted: socket.socket) -> None:
        descriptor = accepted.fileno()
        self._link.watch(descriptor)
        meeting = Meeting(accepted, self._link.address)
        self._serial += 1
        name = self._serial.to_bytes(8, "big")
        accepted_link = _AcceptedLink(name, meeting, descriptor, self._link.attach(meeting.tag), time.monotonic())
        self._accepted[name] = self._accepted_by_tag[meeting.tag] = accepted_link

    def _advance_link(self, accepted_link: _AcceptedLink) -> None:
        """Finish the meeting, or end a link that is lost or has sent no frame for too long."""
        meeting = accepted_link.meeting
        peer = accepted_link.peer
        meeting.advance()
        if peer.endpoint is None and meeting.peer is not None and not meeting.is_closed:
            try:
                self._link.reserve(1 + sum(other.peer.endpoint is not None for other in self._accepted.values()))
            except TransportError as error:
                self.on_refusal(host_of(meeting.socket), "memlock", str(error))
                peer.is_broken = True
            else:
                self._link.connect(peer, meeting.peer)
                if peer.is_broken:
                    self.on_refusal(host_of(meeting.socket), "ucx", _UNREACHABLE)
        allowed_ms = self._limits.idle_ms if accepted_link.has_sent_frame else self._limits.first_frame_ms
        overdue = (time.monotonic() - accepted_link.last_frame_s) * 1000 > allowed_ms
        self.counters.overdue += overdue
        if overdue or meeting.is_closed or self._link.is_lost(peer):
            self._forget(accepted_link)

    def _forget(self, accepted_link: _AcceptedLink) -> None:
        del self._accepted[accepted_link.name], self._accepted_by_tag[accepted_link.meeting.tag]
        self._link.unwatch(accepted_link.descriptor)
        accepted_link.meeting.close()
        self._link.detach(accepted_link.peer)


@dataclass(slots=True, eq=False)
class _AcceptedLink:
    """An accepted connection. Before its first frame, ``last_frame_s`` is the time of connecting."""

    name: bytes
    meeting: Meeting
    descriptor: int
    peer: UcxPeer
    last_frame_s: float
    has_sent_frame: bool = False
