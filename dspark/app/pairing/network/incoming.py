"""Accepts the connections of paired machines at a server, each with a bound on its time and memory.

A connection becomes a *link* with the join protocol's first message, HELLO. Its last message is BYE.

ZeroMQ does the CURVE handshake and the encryption, but must not own the port. It accepts any number of connections,
cannot close a single one, and buffers a message of many parts without limit. So each TCP connection gets a separate
ZeroMQ socket. This module relays the ciphertext between the two sockets, and counts the bytes that ZeroMQ holds.
"""

import asyncio
import logging
import math
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress

import zmq

from dspark import system
from dspark.app.pairing.network import listening
from dspark.app.pairing.network.link import MAX_BACKLOG_BYTES, PairedLink
from dspark.app.pairing.network.sockets import MAX_QUEUED_MESSAGES, CallbackSocket, create_link_socket
from dspark.process.output import logs
from dspark_proto.join.fields import JoinError
from dspark_proto.join.messages import FRAME_BYTES_MAX
from dspark_proto.join.session import is_hello

logger = logging.getLogger(__name__)

HELLO_TIMEOUT_S = 10.0
"""The time from a connection's start to its HELLO."""
CLOSE_TIMEOUT_S = 1.0
"""The time that a peer has to read its BYE. Closing at once could reset the connection, which discards that BYE."""
MAX_UNDELIVERED_BYTES = 2 * FRAME_BYTES_MAX
"""The most received bytes that ZeroMQ may buffer. Reading then pauses, so an endless message runs into a timeout."""
_CHUNK_BYTES = 1 << 18
_ZAP_ENDPOINT = "inproc://zeromq.zap.01"
"""The endpoint at which ZeroMQ asks whether a client may connect (the ZeroMQ Authentication Protocol, RFC 27)."""
_CURVE_OVERHEAD_BYTES = 33
"""What CURVE adds to a frame: the command name (8 bytes), a nonce (8), an authenticator (16) and flags (1)."""

OnHello = Callable[["IncomingConnection", bytes, memoryview], None]
"""A callback that gets a connection, its peer's authenticated public key, and its HELLO frame."""


def _wire_bytes(frame_bytes: int) -> int:
    """Return the size of a frame on the network, with CURVE's box (RFC 26) and ZMTP's header (RFC 23)."""
    boxed_bytes = frame_bytes + _CURVE_OVERHEAD_BYTES
    header_bytes = 2 if boxed_bytes <= 255 else 9  # a flags byte, and a length of 1 or 8 bytes
    return boxed_bytes + header_bytes


class IncomingGate:
    """Authenticates incoming connections, and calls `on_hello` for each one whose key `is_known`."""

    def __init__(self, secret_key: bytes, is_known: Callable[[bytes], bool], on_hello: OnHello) -> None:
        self.pending = listening.PendingConnections()
        self.on_hello = on_hello
        self._secret_key = secret_key
        self._is_known = is_known
        self._tasks: set[asyncio.Task[None]] = set()
        self._context = zmq.Context()
        self._zap = CallbackSocket(self._context.socket(zmq.REP), self._authenticate)
        self._zap.socket.bind(_ZAP_ENDPOINT)

    def accept(self, peer_socket: socket.socket, ip: str) -> None:
        """Take over a new TCP connection from `ip`, which counts as unauthenticated until its HELLO."""
        task = IncomingConnection(self, peer_socket, ip).task
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        self.pending.add(task, ip)

    def create_socket(self, ip: str) -> zmq.Socket[bytes]:
        """Create the CURVE server for one connection."""
        dealer = create_link_socket(self._context, self._secret_key)
        dealer.curve_server = True
        dealer.linger = 0
        dealer.zap_domain = ip.encode()  # ZeroMQ itself sees only the relay's address
        return dealer

    def _authenticate(self, request: list[zmq.Frame]) -> None:
        """Answer a ZAP request: status 200 admits the client, and 400 refuses it."""
        version, request_id, ip, _relay, _identity, _mechanism, key = (part.bytes for part in request)
        if self._is_known(key):
            user_id = key.hex().encode()  # ZeroMQ attaches it to each frame, which identifies the sender
            self._zap.send(version, request_id, b"200", b"", user_id, b"")
        else:
            extra = logs.event("refused", cause="unpaired")
            logger.info("a machine at %s is not paired, and is refused", ip.decode(), extra=extra)
            self._zap.send(version, request_id, b"400", b"", b"", b"")

    async def close(self) -> None:
        """Give the peers time to read their BYEs, and close every connection."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_TIMEOUT_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._zap.close()
        self._context.term()


class IncomingConnection:
    """One connection from the address `ip`. Cancelling its `task` closes it."""

    def __init__(self, gate: IncomingGate, peer_socket: socket.socket, ip: str) -> None:
        self.ip = ip
        self._gate = gate
        self._loop = asyncio.get_running_loop()
        self._link: PairedLink | None = None
        self._is_closing = False
        self._sent_bytes = 0
        self.task = asyncio.create_task(self._run(peer_socket))
        self._deadline = self._loop.call_later(HELLO_TIMEOUT_S, self.task.cancel)
        self.task.add_done_callback(lambda _: self._on_closed(peer_socket))

    @property
    def _unsent_bytes(self) -> int:
        return self._sent_bytes - self._pump_to_peer.read_bytes

    def carry(self, link: PairedLink) -> None:
        """Pass all further frames to `link`, and close when that ends."""
        self._link = link
        self._deadline.cancel()
        self._gate.pending.discard(self.task)
        link.ended.add_done_callback(lambda _: self.close_soon())

    def send(self, frame: bytes) -> bool:
        """Send a frame without blocking. Return False if the peer is gone, or has stopped reading."""
        self._sent_bytes += _wire_bytes(len(frame))
        if self._unsent_bytes > MAX_BACKLOG_BYTES:
            self.task.cancel()
            return False
        return self._dealer.send(frame)

    def close_soon(self) -> None:
        """Ignore the peer from now on, and close as soon as it has had time to read its BYE."""
        if self._is_closing or self.task.done():
            return
        self._is_closing = True
        self._deadline.cancel()
        # With a backlog the BYE would not arrive in time, and a peer could pile up connections with backlogs.
        has_backlog = self._unsent_bytes > FRAME_BYTES_MAX
        self._deadline = self._loop.call_later(0 if has_backlog else CLOSE_TIMEOUT_S, self.task.cancel)
        self._gate.pending.add(self.task, self.ip)

    async def _run(self, peer_socket: socket.socket) -> None:
        """Connect a new ZeroMQ socket to a local relay socket, and copy bytes between that and the peer."""
        with suppress(OSError, zmq.ZMQError), ExitStack() as stack:
            peer_socket.setblocking(False)
            first_byte = await self._loop.sock_recv(peer_socket, 1)  # allocate nothing for a peer that sends nothing
            if not first_byte:
                return
            self._dealer = CallbackSocket(self._gate.create_socket(self.ip), self._on_message)
            stack.callback(self._dealer.close)
            listener, endpoint = listening.bind_local()
            accepted_sockets: asyncio.Queue[socket.socket] = asyncio.Queue()

            def on_accepted(accepted_socket: socket.socket, _ip: str) -> None:
                accepted_sockets.put_nowait(stack.enter_context(accepted_socket))

            with closing(listening.Acceptor([listener], on_accepted)):
                self._dealer.socket.connect(endpoint)
                zmq_relay_socket = await accepted_sockets.get()
            zmq_relay_socket.send(first_byte)

            pump_from_peer = _Pump(peer_socket, zmq_relay_socket, MAX_UNDELIVERED_BYTES)
            self._pump_from_peer = stack.enter_context(closing(pump_from_peer))
            self._pump_to_peer = stack.enter_context(closing(_Pump(zmq_relay_socket, peer_socket)))
            # The peer's EOF passes through ZeroMQ before it ends this pump, so any earlier BYE has been decrypted.
            await self._pump_to_peer.has_ended.wait()
            self._dealer.drain(MAX_QUEUED_MESSAGES)

    def _on_message(self, parts: list[zmq.Frame]) -> None:
        frame = parts[0].buffer
        if self._is_closing:
            return
        self._pump_from_peer.raise_limit(_wire_bytes(len(frame)))
        if len(parts) == 1 and self._link is not None:
            self._link.receive(frame)
        elif len(parts) == 1 and is_hello(frame):
            self._gate.on_hello(self, bytes.fromhex(str(parts[0]["User-Id"])), frame)
        else:
            self._is_closing = True
            self.task.cancel()

    def _on_closed(self, peer_socket: socket.socket) -> None:
        self._deadline.cancel()
        peer_socket.close()
        if self._link is not None:
            self._link.end(JoinError("the connection has ended"))


class _Pump:
    """Copies bytes from one non-blocking socket to another, and reads only while the other keeps up.

    Reading also pauses when `read_bytes` reaches `limit_bytes`, until that is raised.
    """

    def __init__(self, source: socket.socket, sink: socket.socket, limit_bytes: float = math.inf) -> None:
        self.read_bytes = 0
        self.has_ended = asyncio.Event()
        self._source = source
        self._sink = sink
        self._limit_bytes = limit_bytes
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(_CHUNK_BYTES))
        self._unwritten = self._buffer[:0]
        self._is_reading = False
        self._is_writing = False
        source.setblocking(False)
        if sink.family in (socket.AF_INET, socket.AF_INET6):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._update_watches()

    def raise_limit(self, size_bytes: int) -> None:
        self._limit_bytes += size_bytes
        self._update_watches()

    def close(self) -> None:
        """Stop copying, and pass the end of the input on. The sockets stay open."""
        self.has_ended.set()
        self._unwritten = self._buffer[:0]
        self._update_watches()
        with suppress(OSError):
            self._sink.shutdown(socket.SHUT_WR)

    def _read(self) -> None:
        try:
            size_bytes = self._source.recv_into(self._buffer)
        except BlockingIOError:
            return
        except OSError:
            size_bytes = 0
        if not size_bytes:
            self.close()
            return
        self.read_bytes += size_bytes
        self._unwritten = self._buffer[:size_bytes]
        self._write()

    def _write(self) -> None:
        try:
            written_bytes = self._sink.send(self._unwritten)
        except BlockingIOError:
            written_bytes = 0
        except OSError:  # the opposite pump reads the sink's last bytes, and then ends the connection
            written_bytes = len(self._unwritten)
        self._unwritten = self._unwritten[written_bytes:]
        self._update_watches()

    def _update_watches(self) -> None:
        should_write = len(self._unwritten) > 0
        should_read = not should_write and self.read_bytes < self._limit_bytes and not self.has_ended.is_set()
        if should_read and not self._is_reading:
            system.watch_readable(self._loop, self._source.fileno(), self._read)
        elif self._is_reading and not should_read:
            self._loop.remove_reader(self._source.fileno())
        if should_write and not self._is_writing:
            self._loop.add_writer(self._sink.fileno(), self._write)
        elif self._is_writing and not should_write:
            self._loop.remove_writer(self._sink.fileno())
        self._is_reading = should_read
        self._is_writing = should_write
