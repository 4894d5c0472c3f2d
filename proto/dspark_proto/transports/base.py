"""The adapter interface between the sans-IO connections and a real transport.

Contract of every transport: a frame arrives whole or not at all; frames of one sender stay in order; ``send``
has copied or transmitted every byte when it returns, so the caller may reuse the buffers at once; a frame that
``poll`` returns is valid until the next ``poll`` of the same object; nothing is queued for a peer that is not
connected, and no queue is unbounded. A transport checks no protocol rule beyond the prefix and keeps no
protocol state. Each object belongs to one thread, which may block in ``poll``. A client whose ``place`` is set may
receive the last body of a large frame where that says, see ``placement``. Spec: SPEC.md, section "Transports".
"""

import errno
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

from ..buffers import Buffer
from ..placement import Place, Received

LARGE_SEND_BYTES: Final = 256 * 1024
"""The size from which the frames of a reply are sent at once, so that they travel while the rest is computed.

What follows them in the same reply is sent at once too. Smaller replies are sent together.
"""

NOBODY_LISTENS: Final = "nobody listens there: start the worker, or check the address and the firewall"
NO_GREETING: Final = (
    "the port is open but sends no ZeroMQ greeting: check that the worker is not stopped, and that both ends name "
    "the same scheme"
)

NO_PATH: Final = "it answers over TCP, but nothing comes through UCX"

OnRefusal = Callable[[str, str, str], None]
"""Told of a client that was turned away before its HELLO: its host, a cause of one word, and the remedy."""


def ignore_refusal(host: str, cause: str, remedy: str) -> None:
    """The :data:`OnRefusal` of a server that nobody watches."""


class TransportError(Exception):
    """A transport cannot be opened as configured; the text names what to change."""


class ProxyLostError(Exception):
    """A client's proxy process is gone, and the client is closed. ``cause`` is one of ``CAUSES``."""

    CAUSES: Final = ("exited", "hung", "corrupt")

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause


def with_remedy(number: int | None, text: str) -> str:
    """What the system says about an address, and what to do where one thing helps. ``number`` is its ``errno``."""
    if number == errno.EADDRINUSE:
        return f"{text}: end the program that has the port, or give another port"
    if number in (errno.EADDRNOTAVAIL, errno.ENODEV, socket.EAI_NONAME, socket.EAI_AGAIN):
        return "this machine has no such address: give one of its own, or 0.0.0.0 for all of them"
    if number == errno.EACCES:
        return f"{text}: give a port from 1024 on, or a path that you may write to"
    if number == errno.EINVAL:
        return f"{text}: give HOST:PORT, with a port up to 65535"
    return text


@dataclass(frozen=True, slots=True)
class PeerFrame:
    """A frame and who sent it. ``peer`` is opaque, and new for every connection of a peer."""

    peer: bytes
    frame: memoryview = field(repr=False)


@runtime_checkable
class KnowsHosts(Protocol):
    """A server on a network, which can say who its clients are."""

    on_refusal: OnRefusal

    def origin(self, arrival: PeerFrame) -> str:
        """The host that sent a frame of the last ``poll``."""


@runtime_checkable
class KnowsConnections(Protocol):
    """A server that learns when a peer's connection ends. ZeroMQ hides that."""

    def is_connected(self, peer: bytes) -> bool:
        """Return whether the peer's connection is open. Once it has ended, no frame of that name arrives again."""


@runtime_checkable
class HasBacklog(Protocol):
    """A client whose queue is too small for a long prompt's taps, which must be given to it as they leave."""

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Whether no more than so much waits to be sent, within ``timeout_ms``; without a connection nothing does."""


@runtime_checkable
class Knocks(Protocol):
    """A client that can wake its worker while a frame for it is still being made."""

    def knock(self) -> None:
        """A frame is about to be sent. The bytes that the worker gets are the same with and without this call."""


class ClientTransport(Protocol):
    """Spark's end: one connection to one worker."""

    place: Place | None
    """Set it to ``VerifierConnection.place`` to have large replies received in place; a transport that cannot do that
    takes no notice. It asks during ``poll``, so all frames of the ``poll`` before must have been used by then."""

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` in order. False when the peer is absent or its queue full: nothing was sent, or, where the
        list takes several messages (ZeroMQ), the first of them. Nothing ever follows a gap; a caller gives the list up.
        """

    def poll(self, timeout_ms: int) -> Sequence[Received]:
        """Frames that have arrived, waiting up to ``timeout_ms`` for the first; valid until the next call."""

    def close(self) -> None:
        """Drop the connection and everything queued."""


class ServerTransport(Protocol):
    """A worker's end: many verifiers."""

    @property
    def endpoint(self) -> str:
        """The bound address."""

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer`` in order. False as of :meth:`ClientTransport.send`."""

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Frames that have arrived, waiting up to ``timeout_ms`` for the first; valid until the next call."""

    def close(self) -> None:
        """Stop listening and drop everything queued."""
