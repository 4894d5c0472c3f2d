"""One ZeroMQ connection from `dspark join` to one candidate address of its server (the *host*).

CURVE is ZeroMQ's encryption. Once its handshake has succeeded, the connection carries a `PairedLink`.

ZeroMQ normally hides connections, and reconnects silently. That would leave a gap in the link's streams. So each
attempt gets a socket of its own, whose monitor reports the result of the CURVE handshake and the connection's end.
"""

import asyncio
import secrets
import socket
import sys

import zmq

from dspark.app.pairing.network import networks
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.link import PairedLink
from dspark.app.pairing.network.sockets import CallbackSocket, create_link_socket
from dspark_proto.join.fields import JoinError
from dspark_proto.transports.dialer import has_name

_MONITORED_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
)


class PairingConnection:
    """An attempt to reach the owner of `host_key` at `address`. `keys` are this machine's public and secret key."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], keys: tuple[bytes, bytes], host_key: bytes, address: HostAddress
    ) -> None:
        self.address = address
        self.source_ip = networks.find_source_ip(address.host)
        """This machine's IP address in the connection. It stays the same even if a better interface comes up."""
        self.is_refused = False
        """Whether the peer has rejected this machine's key."""
        self.link: PairedLink | None = None
        """The link that receives the incoming frames. The caller sets it after the handshake."""
        self.handshake: asyncio.Future[PairingConnection | None] = asyncio.get_running_loop().create_future()
        """Resolves to this connection if the handshake succeeds, and to None if the attempt fails."""

        public_key, secret_key = keys
        dealer = create_link_socket(context, secret_key)
        dealer.curve_publickey = public_key
        dealer.curve_serverkey = host_key
        monitor = dealer.get_monitor_socket(_MONITORED_EVENTS, f"inproc://watch-{secrets.token_hex(8)}")
        self.dealer = CallbackSocket(dealer, self._on_frame)
        self._monitor = CallbackSocket(monitor, self._on_monitor_event)
        self._connect_task = asyncio.create_task(self._connect(address))

    async def _connect(self, address: HostAddress) -> None:
        try:
            # ZeroMQ would resolve a name in its only I/O thread, and so block the attempts at all other addresses.
            if has_name(address.endpoint):
                address = await _resolve_name(address)
            self.dealer.socket.ipv6 = ":" in address.host
            self.dealer.socket.connect(address.endpoint)
        except OSError, UnicodeError, zmq.ZMQError:
            self.handshake.set_result(None)

    def _on_frame(self, parts: list[zmq.Frame]) -> None:
        if self.link is not None:
            self.link.receive(parts[-1].buffer)

    def _on_monitor_event(self, parts: list[zmq.Frame]) -> None:
        event = int.from_bytes(parts[0].bytes[:2], sys.byteorder)  # a monitor message starts with a 16-bit event id
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self.is_refused = True
        if not self.handshake.done():
            self.handshake.set_result(self if event == zmq.EVENT_HANDSHAKE_SUCCEEDED else None)
        elif self.link is not None:
            # Wait a moment, because the host's BYE message with the real reason may still be unread.
            asyncio.get_running_loop().call_later(0.1, self.link.end, JoinError("the connection has ended"))

    def close(self) -> None:
        if self.dealer.socket.closed:
            return
        self._connect_task.cancel()
        # Stop monitoring first, because an event for a closed monitor socket would block ZeroMQ forever.
        self.dealer.socket.monitor(None, 0)
        self.dealer.close()
        self._monitor.close()


async def _resolve_name(address: HostAddress) -> HostAddress:
    """Return `address` with an IP address in place of its host name, preferring IPv4."""
    results = await asyncio.get_running_loop().getaddrinfo(address.host, None)
    ipv4_results = [result for result in results if result[0] == socket.AF_INET]
    _, _, _, _, socket_address = (ipv4_results or results)[0]
    return HostAddress(str(socket_address[0]), address.port)
