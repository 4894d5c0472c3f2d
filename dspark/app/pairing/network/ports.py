"""Opens and closes the two ports at which a server accepts machines that run `dspark join` (its *guests*).

- The *link* port takes the encrypted connections of paired guests, and is announced by mDNS.
- The *invitation* port is open only while a pairing code is valid. A new guest proves there that it knows the code.
"""

import asyncio
import errno
import logging
import math
import socket
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from msgspec import Struct

from dspark.app.pairing.network import codes, invitation, listening
from dspark.app.pairing.network.addresses import HostAddress
from dspark.errors import UserError
from dspark_proto.join.pairing import Invitation, PairingCode, Party

logger = logging.getLogger(__name__)

FIRST_CONNECT_TIMEOUT_S = 30.0
"""The time within which a guest must connect to the link's port, after it has proved that it knows the code."""
TAKEOVER_DELAY_S = 60.0
"""How long a port that another server had must stay free before this server takes it. That server may be restarting."""


class PortError(UserError):
    """A port cannot be bound. `is_in_use` says that another program has it; otherwise the address is the cause."""

    def __init__(self, address: HostAddress, error: OSError) -> None:
        self.is_in_use = error.errno == errno.EADDRINUSE
        cause = str(error.strerror).partition(" (while")[0]
        remedy = "end the program that has it or the next port" if self.is_in_use else "give an address of this machine"
        super().__init__(f"--join-listen {address}: {cause}: {remedy}, or give another")


class LinkPort(Struct):
    """The port at which guests connect. `announce` runs while it is open, unless it is on loopback."""

    address: HostAddress
    on_connection: Callable[[socket.socket, str], None]
    announce: Callable[[], Coroutine[Any, Any, None]]
    _acceptor: listening.Acceptor | None = None
    _announcer: asyncio.Task[None] | None = None
    _last_seen_in_use_at_s: float = -math.inf

    @property
    def is_open(self) -> bool:
        return self._acceptor is not None

    def open(self) -> None:
        """Open the port unless it is open. Raises PortError."""
        if self.is_open:
            return
        self._acceptor = self._listen()
        if not self.address.is_local:
            self._announcer = asyncio.create_task(self.announce())

    def retry(self) -> None:
        """Open the port if it has become available."""
        with suppress(PortError):
            if time.monotonic() - self._last_seen_in_use_at_s < TAKEOVER_DELAY_S:
                self._listen().close()  # only probe the port, which restarts the delay if it is still in use
            else:
                self.open()
                logger.info("paired machines may now join at %s", self.address)

    def _listen(self) -> listening.Acceptor:
        try:
            return listening.listen(self.address.host, self.address.port, self.on_connection)
        except OSError as error:
            failure = PortError(self.address, error)
        if failure.is_in_use:
            self._last_seen_in_use_at_s = time.monotonic()
        raise failure

    def close(self) -> None:
        if self._announcer is not None:
            self._announcer.cancel()
        if self._acceptor is not None:
            self._acceptor.close()
        self._acceptor = None


class InvitationPort:
    """One invitation with its port, from the new code until its guest has connected. Raises PortError."""

    def __init__(self, address: HostAddress, identity: Party) -> None:
        self._address = address
        self._invitation = Invitation(codes.new_code(), identity, time.time())
        self._redeemed_at_s = -math.inf
        try:
            self._acceptor = invitation.listen(self._invitation, address, self._on_guess)
        except OSError as error:
            raise PortError(address, error) from None

    @property
    def code(self) -> PairingCode | None:
        """The code, for as long as it is valid."""
        return self._invitation.code if self._invitation.is_open(time.time()) else None

    @property
    def pending_guest(self) -> Party | None:
        """The guest that has proved that it knows the code."""
        return self._invitation.guest

    def _on_guess(self, ip: str) -> None:
        if self.pending_guest is None:
            logger.warning("%s gave a wrong code (tries left: %d)", ip, self._invitation.tries)
        else:
            self._redeemed_at_s = time.monotonic()
        if self.code is None:
            self._acceptor.close()

    def explain_expiry(self) -> str | None:
        """Return why this invitation can no longer lead to a pairing, or None while it still can."""
        if self.code is not None or time.monotonic() - self._redeemed_at_s < FIRST_CONNECT_TIMEOUT_S:
            return None
        if self.pending_guest is not None:
            return f"{self.pending_guest.name} has used it, and has not reached port {self._address.port}"
        return "its tries are used up" if self._invitation.is_used_up else "it is ten minutes old"

    def close(self) -> None:
        self._invitation.tries = 0  # this also invalidates the code for exchanges that are under way
        self._acceptor.close()
