"""The interfaces of a transport, which carries frames between a verifier (the client) and a draft worker (the server).

The protocol's connections do no I/O themselves. Every transport gives them this contract (SPEC.md 14):

- A frame arrives whole or not at all, and the frames of one sender stay in order.
- ``send`` has copied or transmitted every byte when it returns, so the caller may reuse its buffers at once.
- A frame that ``poll`` returns is valid until the next ``poll`` of the same object.
- Nothing is queued for a peer that is not connected, and no queue is unbounded.
- A transport checks nothing beyond a frame's header (its *prefix*), and keeps no protocol state.
- Each object belongs to one thread, which may block in ``poll``.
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

The later frames of the same reply are sent at once too. Smaller replies are sent together.
"""

NOBODY_LISTENS: Final = "nobody listens there: start the worker, or check the address and the firewall"
NO_GREETING: Final = (
    "the port is open but sends no ZeroMQ greeting: check that the worker is not stopped, and that both ends name "
    "the same scheme"
)

NO_PATH: Final = "it answers over TCP, but nothing comes through UCX"
"""The reason that a client reports if the RDMA library UCX fails to connect, although TCP works."""

OnRefusal = Callable[[str, str, str], None]
"""A callback for a client that is refused before its HELLO. It gets the host, a one-word cause, and the remedy."""


def ignore_refusal(host: str, cause: str, remedy: str) -> None:
    """Do nothing. This is the default :data:`OnRefusal`."""


class KeyTrouble(str):
    """A client's ``trouble`` which says that one end rejects the other's keys. No retry can fix that."""

    __slots__ = ()


class TransportError(Exception):
    """A transport cannot be opened as configured; the text names what to change."""


class TlsFileError(TransportError):
    """A TLS file cannot be used. ``field`` names it in ``TlsFiles``, and the text begins with its path."""

    def __init__(self, field: str, text: str) -> None:
        super().__init__(text)
        self.field = field


class UnencryptedLinkError(TransportError):
    """A link that cannot be encrypted would cross a network that the user has not declared private."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        super().__init__(self.describe("--private-network"))

    def describe(self, option: str) -> str:
        """Return the error's text for a program in which ``option`` declares a network private."""
        return (
            f"{self.endpoint}: UCX cannot be encrypted: if nobody else can read this network, give both ends {option}, "
            "and otherwise use tcp://"
        )


class ProxyLostError(Exception):
    """The child process that runs UCX for a client is gone, and the client is closed. ``cause`` is in ``CAUSES``."""

    CAUSES: Final = ("exited", "hung", "corrupt")

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause


def with_remedy(number: int | None, text: str) -> str:
    """Add a remedy, where one is known, to the system's error ``text`` about an address. ``number`` is its errno."""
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
        """Return the host that sent a frame of the last ``poll``."""


@runtime_checkable
class KnowsConnections(Protocol):
    """A server that learns when a peer's connection ends. ZeroMQ hides that."""

    def is_connected(self, peer: bytes) -> bool:
        """Return whether the peer's connection is open. Once it has ended, no frame of that name arrives again."""


@runtime_checkable
class HasBacklog(Protocol):
    """A client whose queue is too small for a long prompt's hidden states, so that the caller must pace them."""

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Wait up to ``timeout_ms`` until at most ``backlog_bytes`` are queued, and return whether that is so.

        The queue of a client without a connection is empty.
        """


@runtime_checkable
class Knocks(Protocol):
    """A client that can wake its worker while the next frame is still being encoded."""

    def knock(self) -> None:
        """Announce that a frame is about to be sent. The worker gets the same bytes with and without this call."""


class ClientTransport(Protocol):
    """The verifier's end, which is one connection to one worker."""

    place: Place | None
    """A callback that returns where a large frame's last array belongs, which saves a copy (see ``placement``).

    Set it to ``VerifierConnection.place``. A transport may ignore it. It is called during ``poll``, so all frames of
    the previous ``poll`` must have been used by then.
    """

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` in order. Return False if the peer is absent or its queue is full.

        Nothing was sent then, or with ZeroMQ possibly the first frames. No frame follows a gap, so the caller must give
        up the whole list.
        """

    def poll(self, timeout_ms: int) -> Sequence[Received]:
        """Return the received frames, which are valid until the next call. Waits up to ``timeout_ms`` for the first."""

    def close(self) -> None:
        """Drop the connection and everything queued."""


class ServerTransport(Protocol):
    """A worker's end, which serves many verifiers."""

    @property
    def endpoint(self) -> str:
        """The bound address."""

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer`` in order. The result is as for :meth:`ClientTransport.send`."""

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Return the received frames, which are valid until the next call. Waits up to ``timeout_ms`` for the first."""

    def close(self) -> None:
        """Stop listening and drop everything queued."""
