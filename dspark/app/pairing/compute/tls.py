"""Mutually authenticated TLS 1.3 connections between the host and the process that computes on a guest.

Host and guests send their control messages over the *paired link*, an encrypted ZeroMQ tunnel. That is too slow for
activations, which use these connections.

For each control session, both machines make a new self-signed certificate, and exchange it over the link. Each
trusts the peer's certificate and nothing else, so the pairing authenticates these connections too. The guest connects,
as it does for the link, and the host's port is open only while it expects a connection.

The port is the `--join-listen` port plus two, or a free port if that is taken. Guests never talk to each other.
"""

import ipaddress
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct

from dspark.app.pairing.network.addresses import ALL_INTERFACES, HostAddress
from dspark.errors import UserError
from dspark_proto.transports import TransportError
from dspark_proto.transports.tls_identity import TlsIdentity

PORT_OFFSET = 2
"""The distance of the ranks' port from that of the link. The port between them is used for pairing."""
TIMEOUT_S = 10.0
_ACCEPT_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.2


def create_context(identity: TlsIdentity, peer_certificate: str, *, is_host: bool) -> ssl.SSLContext:
    """Return a context that presents `identity`, and accepts only `peer_certificate`. Raises UserError."""
    try:
        return identity.create_context(peer_certificate, is_server=is_host)
    except TransportError as error:
        raise UserError(str(error)) from None


class RankDialer(Struct, frozen=True):
    """Everything that a guest needs to connect to the host's `RankListener`."""

    host: str
    port: int
    identity: TlsIdentity
    host_certificate: str

    def connect(self) -> ssl.SSLSocket:
        """Open a connection. Raises UserError."""
        context = create_context(self.identity, self.host_certificate, is_host=False)
        try:
            with socket.create_connection((self.host, self.port), TIMEOUT_S) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return context.wrap_socket(connection)
        except OSError as error:
            raise UserError(
                f"port {self.port} of {self.host} cannot be reached ({error.strerror or error}): "
                "let that TCP port through the server's firewall"
            ) from None


class RankListener:
    """The host's port for the guest at `guest_ip`, next to the link's port at `link_address`. Raises OSError.

    With `port`, it opens the port of an earlier listener again.
    """

    def __init__(self, link_address: HostAddress, guest_ip: str, port: int | None = None) -> None:
        self._guest_ip = _parse_ip(guest_ip)
        is_ipv6 = self._guest_ip.version == 6
        family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
        interface = "" if link_address.host in (ALL_INTERFACES, "::") else link_address.host
        try:
            self._socket = socket.create_server((interface, port or link_address.port + PORT_OFFSET), family=family)
        except OSError, OverflowError:  # any port will do where no firewall is in the way
            self._socket = socket.create_server((interface, port or 0), family=family)
        self._socket.settimeout(_POLL_INTERVAL_S)
        self.port: int = self._socket.getsockname()[1]

    def accept(self, context: ssl.SSLContext, check: Callable[[], None]) -> ssl.SSLSocket:
        """Return the guest's next connection. `check` is called often, and may raise to give up. Raises UserError."""
        deadline_s = time.monotonic() + _ACCEPT_TIMEOUT_S
        while time.monotonic() < deadline_s:
            check()
            with suppress(OSError):
                connection, address = self._socket.accept()
                with connection:
                    if _parse_ip(address[0]) != self._guest_ip:
                        continue  # another client that sends nothing would delay the guest's handshake
                    connection.settimeout(TIMEOUT_S)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    return context.wrap_socket(connection, server_side=True)
        raise UserError(f"its rank did not connect to port {self.port} within {_ACCEPT_TIMEOUT_S:g} s")

    def close(self) -> None:
        self._socket.close()


def _parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address without its scope. A dual-stack socket reports IPv4 peers as mapped IPv6 addresses."""
    address = ipaddress.ip_address(text.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
