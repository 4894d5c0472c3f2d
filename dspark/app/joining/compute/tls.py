"""Mutually authenticated TLS 1.3 connections between the host and the process that computes on a guest.

For each negotiation both machines make a new self-signed certificate, and exchange it over their paired link. Each
trusts that one certificate and nothing else, so the pairing authenticates these connections too. The guest dials, as
it does for the link, and the host's port is open only while it expects a connection.

The port is that of `--join-listen` plus two, or any free one if that is taken. Guests never talk to each other.
"""

from __future__ import annotations

import ipaddress
import secrets
import socket
import ssl
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from dspark.errors import UserError
from dspark.pairing.addresses import ALL_INTERFACES, HostAddress

PORT_OFFSET = 2
"""The distance of the ranks' port from that of the link. The port between them is the invitation's."""
TIMEOUT_S = 10.0
_ACCEPT_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.2


@dataclass(frozen=True, slots=True)
class Identity:
    """A certificate and its key in PEM. The key is encrypted with `password`, because `ssl` loads only from files."""

    certificate: str
    key: str = field(repr=False)
    password: str = field(repr=False)

    @classmethod
    def generate(cls) -> Identity:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, secrets.token_hex(8))])
        certificate = x509.CertificateBuilder(
            issuer_name=name,
            subject_name=name,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            # Trust ends with the negotiation. Narrow dates would only lock out a machine whose clock is wrong.
            not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
            not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
        ).sign(key, hashes.SHA256())
        password = secrets.token_hex(32)
        key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password.encode()))
        return cls(certificate.public_bytes(Encoding.PEM).decode(), key_pem.decode(), password)

    def create_context(self, peer_certificate: str, *, is_host: bool) -> ssl.SSLContext:
        """Return a context that presents this identity, and accepts only `peer_certificate`. Raises UserError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_host else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        if is_host:
            context.num_tickets = 0  # a ticket would make the guest's socket readable without any data
        try:
            context.load_verify_locations(cadata=peer_certificate)
        except (ssl.SSLError, TypeError, ValueError):
            raise UserError("the other machine's certificate cannot be read") from None
        with tempfile.TemporaryDirectory(prefix="dspark-") as folder:
            file = Path(folder, "identity.pem")
            file.write_text(self.certificate + self.key, "ascii")
            context.load_cert_chain(file, password=self.password)
        return context


@dataclass(frozen=True, slots=True)
class Dialer:
    """Everything that a guest needs to connect to the host's `Listener`."""

    host: str
    port: int
    identity: Identity
    host_certificate: str

    def connect(self) -> ssl.SSLSocket:
        """Open a connection. Raises UserError."""
        context = self.identity.create_context(self.host_certificate, is_host=False)
        try:
            with socket.create_connection((self.host, self.port), TIMEOUT_S) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return context.wrap_socket(connection)
        except OSError as error:
            raise UserError(
                f"port {self.port} of {self.host} cannot be reached ({error.strerror or error}): "
                "let that TCP port through the server's firewall"
            ) from None


class Listener:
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
        except (OSError, OverflowError):  # any port will do where no firewall is in the way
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
                        continue  # a silent stranger would otherwise hold up the guest's handshake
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
