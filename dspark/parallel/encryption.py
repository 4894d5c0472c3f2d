"""Puts a connection between ranks under TLS 1.3, with certificates that are derived from the group's secret.

Ranks are the processes that share one model. Each end first states in the clear how it protects the connection. That
only serves to report a mismatch: neither end adapts to the other, so nobody on the path can force a downgrade.
"""

import socket
import ssl
from typing import Literal

import msgspec
from msgspec.msgpack import Decoder

from dspark.errors import UserError
from dspark.parallel.connection import RankConnection
from dspark_proto.transports.mismatch import is_other_secret
from dspark_proto.transports.secret_keys import tls_context

Protection = Literal["encrypted", "authenticated", "none"]

OTHER_SECRET = "--secret-file: rank 0 has another secret: give all ranks the same"
_PROTECTION_PHRASES: dict[Protection, str] = {
    "encrypted": "encrypts with --secret-file",
    "authenticated": "has --secret-file with --private-network",
    "none": "has no secret",
}


class _Statement(msgspec.Struct):
    protection: Protection


class RankEncryption:
    """How one rank protects its connections. Without `encrypts`, ranks only prove that they know the secret."""

    def __init__(self, rank: int, secret: bytes, *, encrypts: bool) -> None:
        self._is_leader = rank == 0
        self._protection: Protection = "none"
        if secret:
            self._protection = "encrypted" if encrypts else "authenticated"
        self._context: ssl.SSLContext | None = None
        if self._protection == "encrypted":
            self._context = tls_context(secret, "tls ranks", is_server=self._is_leader)

    def protect(self, connected: socket.socket) -> RankConnection:
        """Return the connection over a new socket that has a timeout. Close the socket if that fails.

        Raises UserError if the other end has another setting or secret, and OSError if the connection fails.
        """
        try:
            connection = RankConnection(connected)
            connection.send(_Statement(self._protection))
            self._require_same_protection(connection.receive(Decoder(_Statement)).protection)
            if self._context is None:
                return connection
            return RankConnection(self._context.wrap_socket(connected, server_side=self._is_leader))
        except (OSError, UserError) as error:
            connected.close()
            if isinstance(error, OSError) and is_other_secret(error):
                raise UserError(OTHER_SECRET) from None
            raise

    def _require_same_protection(self, peer_protection: Protection) -> None:
        if peer_protection != self._protection:
            peer_name = "the other rank" if self._is_leader else "rank 0"
            raise UserError(
                f"this rank {_PROTECTION_PHRASES[self._protection]}, "
                f"and {peer_name} {_PROTECTION_PHRASES[peer_protection]}: "
                "give all ranks the same --secret-file, and --private-network to all or to none"
            )
