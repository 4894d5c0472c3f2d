"""The TCP handshake (*meeting*) in which the two ends of a UCX link exchange their UCX addresses.

UCXX's own listener binds every interface, so this transport uses a plain socket at the configured address. Each end
sends one *introduction* of a fixed size: a magic, the 64-bit tag that it wants to receive under, and its UCX address.
The tag is random, so that a late frame of an old link matches nothing.

The TCP connection then stays open and silent. Its end also ends the link, at once when a process dies. This module does
not load UCX, and treats an address as opaque bytes. Spec: SPEC.md, section "UCX mapping".
"""

import secrets
import socket
from dataclasses import dataclass
from struct import Struct
from typing import Final

MEETING_BYTES: Final = 4096
MAGIC: Final = b"DSPKUCX2"
_HEAD: Final = Struct("<8sQI")
ADDRESS_BYTES_MAX: Final = MEETING_BYTES - _HEAD.size


@dataclass(frozen=True, slots=True)
class Introduction:
    """An end's request to send its frames to the UCX ``address``, under ``tag``."""

    tag: int
    address: bytes

    def encoded(self) -> bytes:
        """Encode the fixed-size message. Raises ValueError for an address that does not fit."""
        if len(self.address) > ADDRESS_BYTES_MAX:
            raise ValueError(f"a UCX address of {len(self.address)} bytes: name fewer transports in UCX_TLS")
        return (_HEAD.pack(MAGIC, self.tag, len(self.address)) + self.address).ljust(MEETING_BYTES, b"\0")

    @staticmethod
    def decoded(message: bytes | bytearray) -> Introduction | None:
        """Decode an introduction, or return None if ``message`` is not one."""
        magic, tag, length = _HEAD.unpack_from(message)
        if magic != MAGIC or not 0 < length <= ADDRESS_BYTES_MAX or any(message[_HEAD.size + length :]):
            return None
        return Introduction(tag, bytes(message[_HEAD.size : _HEAD.size + length]))


class Meeting:
    """One TCP connection on which two ends introduce themselves. ``connected`` must be non-blocking.

    ``is_closed`` says that the connection has ended. The socket stays open until ``close``, because a new connection
    could reuse its descriptor while a poller still watches it.
    """

    def __init__(self, connected: socket.socket, address: bytes) -> None:
        self.socket = connected
        self.is_closed = False
        self.tag: Final = secrets.randbits(64)
        """The tag that the other end's frames must carry."""
        self.peer: Introduction | None = None
        self._received_bytes = bytearray()
        message = Introduction(self.tag, address).encoded()
        try:
            # A new connection's send buffer has room for the whole message.
            if connected.send(message) != len(message):
                self.is_closed = True
        except OSError:
            self.is_closed = True

    def advance(self) -> None:
        """Read the other end's introduction, or notice that the connection has ended."""
        try:
            while not self.is_closed:
                piece = self.socket.recv(MEETING_BYTES + 1 - len(self._received_bytes))
                self._received_bytes += piece
                if not piece or len(self._received_bytes) > MEETING_BYTES:
                    self.is_closed = True
                elif len(self._received_bytes) == MEETING_BYTES:
                    self.peer = Introduction.decoded(self._received_bytes)
                    if self.peer is None:
                        self.is_closed = True
        except BlockingIOError:
            pass
        except OSError:
            self.is_closed = True

    def close(self) -> None:
        """End the link."""
        self.is_closed = True
        self.socket.close()
