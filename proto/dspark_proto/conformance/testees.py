"""The kinds of *testee*, the drafter or verifier under conformance test. Each gives a case a new connection.

`InProcess` runs a peer's state machine (a `PeerMachine`) on a virtual clock, in memory or over a real transport.
`RemoteDrafter` and `RemoteVerifier` connect to other processes.
"""

from collections.abc import Callable
from copy import replace
from typing import Protocol

from ..facts_file import Facts
from ..transports import open_client, open_server
from ..transports.inproc import InprocServer
from ..transports.security import NO_SECURITY, Security
from .clock import RealClock, VirtualClock
from .links import ClientLink, ServerLink, TesteeLink
from .lockstep import LockstepServer
from .open_transport import STREAMS, transport_of
from .peers import DrafterHost, MachineHost, PeerMachine, VerifierHost
from .record import Role

MachineFactory = Callable[[], PeerMachine]


class Testee(Protocol):
    """A network peer under test."""

    @property
    def role(self) -> Role:
        """Whether it is a drafter or a verifier."""

    @property
    def transport(self) -> str:
        """The transport's name, for reports."""

    @property
    def facts(self) -> Facts:
        """The testee's model identities, secret and timeouts."""

    def connect(self) -> TesteeLink:
        """Return a connection for one case. Raises `Unreachable`."""

    def another(self) -> TesteeLink | None:
        """Open a second connection. Return None for a verifier, which has only one."""

    def close(self) -> None:
        """End everything that the harness started."""


class InProcess:
    """A peer in this process, on a virtual clock. Each case gets a new instance."""

    def __init__(self, role: Role, facts: Facts, make: MachineFactory, transport: str = "inproc") -> None:
        self.role = role
        self.facts = facts
        self.transport = transport
        self._make = make
        self._server: InprocServer | LockstepServer = InprocServer()
        self._clock = VirtualClock()
        self._host: MachineHost | None = None

    def connect(self) -> TesteeLink:
        """Start a new machine on a virtual clock, and return a link to it."""
        self.close()
        self._server = InprocServer() if self.transport == "inproc" else LockstepServer(self.transport)
        self._clock = VirtualClock()
        if self.role is Role.DRAFTER:
            self._host = DrafterHost(self._server, self._make)
            return self._client_link()
        host = VerifierHost(self._server.connect(), self._make())
        link = ServerLink(self._server, self._clock, host, host.held)
        link.is_byte_stream = self.transport in STREAMS
        return link

    def another(self) -> TesteeLink | None:
        """Return a second link to the same drafter, or None for a verifier."""
        return None if self.role is Role.VERIFIER else self._client_link()

    def _client_link(self) -> TesteeLink:
        link = ClientLink(self._server.connect(), self._clock, self._host)
        link.is_byte_stream = self.transport in STREAMS
        return link

    def close(self) -> None:
        """Close the sockets of the last case."""
        self._server.close()
        self._server = InprocServer()


def _with_secret(security: Security, facts: Facts) -> Security:
    return replace(security, pinned_psk=facts.secret or None)


class RemoteDrafter:
    """A drafter that listens at ``address``; each case is a new connection.

    ``security`` has the harness's TLS or CURVE files, and says whether the network is private. A shared secret belongs
    in ``facts``.
    """

    role = Role.DRAFTER

    def __init__(self, address: str, facts: Facts, security: Security = NO_SECURITY) -> None:
        self.transport = transport_of(address)
        self.facts = facts
        self.address = address
        self._security = security

    @property
    def security(self) -> Security:
        """The link's keys and certificates, with the shared secret."""
        return _with_secret(self._security, self.facts)

    def connect(self) -> TesteeLink:
        link = ClientLink(open_client(self.address, self.security), RealClock())
        link.is_byte_stream = self.transport in STREAMS
        return link

    def another(self) -> TesteeLink | None:
        return self.connect()

    def close(self) -> None:
        """Do nothing, because the harness did not start this drafter."""


class RemoteVerifier:
    """A verifier that connects to the harness, which listens at ``address``.

    All cases share the connection. Between cases the harness acts as a restarted drafter, so that the verifier sends a
    new HELLO.
    """

    role = Role.VERIFIER

    def __init__(self, address: str, facts: Facts, security: Security = NO_SECURITY) -> None:
        self.transport = transport_of(address)
        self.facts = facts
        self._server = open_server(address, _with_secret(security, facts))
        self._link = ServerLink(self._server, RealClock())
        self._link.is_byte_stream = self.transport in STREAMS

    @property
    def endpoint(self) -> str:
        """The address to which the verifier must connect."""
        return self._server.endpoint

    def connect(self) -> TesteeLink:
        """Return the one link, which all cases share."""
        return self._link

    def another(self) -> TesteeLink | None:
        """Return None, since a verifier has only one connection."""
        return None

    def close(self) -> None:
        self._server.close()
