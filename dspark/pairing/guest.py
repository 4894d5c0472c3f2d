"""The guest's end of a link: it pairs with a code once, and then reconnects to its host whenever the link is down.

It dials all candidate addresses at once: the one that the user gave, the one that worked last, and those from mDNS.
Only the owner of the host's key can complete the CURVE handshake, so a wrong address costs just one connection.

Invariants:

- A new pairing is stored only after the host has sent its HELLO over the encrypted link.
- The host can revoke the pairing only over that link. A rejected handshake, which anyone could forge, deletes nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import zmq

from dspark.errors import UserError
from dspark.pairing import discovery
from dspark.pairing.addresses import HostAddress, parse_address
from dspark.pairing.connection import Connection
from dspark.pairing.invitation import PairingClient
from dspark.pairing.link import Link, Service
from dspark.pairing.sockets import LoopThread
from dspark.pairing.store import Pairing, Store, fingerprint, machine_name
from dspark_proto.join.fields import JoinError, Part
from dspark_proto.join.messages import Bye, Hello, Status
from dspark_proto.join.pairing import Code, Party
from dspark_proto.join.session import ByeError
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

SEARCH_TIMEOUT_S = 10.0
"""How long the guest searches for the host that has a code."""
SEARCH_AFTER_REFUSAL_S = 2.0
"""How long the search continues after a machine has refused the code, in case that machine was an impostor."""
HANDSHAKE_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.5
FIRST_LINK_TIMEOUT_S = 15.0
"""How long the guest tries to bring up the link after its code was accepted. Once paired, it tries forever."""
DUPLICATE_WINDOW_S = 60.0
"""The time within which a second replacement of the link means that another process uses this machine's key.

A single replacement may be caused by a late HELLO on an earlier connection of this process.
"""
_PAIR_AGAIN_HINT = "run `dspark serve --invite` there, and `dspark join CODE` here"


@dataclass(frozen=True, slots=True)
class Connected:
    """The event that the link to the host `name` is up. `is_new` says that this link has completed the pairing."""

    name: str
    address: HostAddress
    is_new: bool = False


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The event that the link to the host `name` is down. It is repeated only when the reason changes."""

    name: str
    reason: str


Event = Connected | Disconnected | Task | UserError
"""What a guest reports to its owner. A UserError means that the guest has given up."""


class Guest:
    """The thread-safe interface to a guest, whose link runs in a background thread.

    The host may open streams to the `services`. `on_event` is called in the link's thread, so it must return quickly.
    """

    def __init__(self, store: Store, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self._dialer = _Dialer(store, services, on_event)
        self._loop = LoopThread()

    def start(self, host: Pairing | Code, given_address: HostAddress | None) -> None:
        """Pair first if `host` is a code, and keep a link up from then on. `given_address` comes from the user."""
        self._loop.call_soon(self._dialer.start, host, given_address)

    def set_status(self, status: Status) -> None:
        """Send `status` to the host now, and again after each reconnection."""
        self._loop.call_soon(self._dialer.set_status, status)

    def open(self, service: str, digest: bytes | None = None, offset: int = 0) -> socket.socket:
        """Open a stream to a service of the host. It ends early if the link goes down, or if the host refuses it."""
        caller_end, link_end = socket.socketpair()
        self._loop.call_soon(self._dialer.attach, link_end, service, digest, offset)
        return caller_end

    @property
    def round_trip_ms(self) -> float | None:
        link = self._dialer.link
        return None if link is None else link.round_trip_ms

    def close(self) -> None:
        self._loop.close()


class _Dialer:
    """The implementation of `Guest`. All of its methods run in the link's thread."""

    def __init__(self, store: Store, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self.link: Link | None = None
        self._store = store
        self._services = services
        self._on_event = on_event
        self._identity = Party(store.public_key, machine_name())
        self._status = Status()
        self._pairing: Pairing | None = None
        """The stored pairing. When joining with a code, it is None until the first link is up."""
        self._disconnect_reason: str | None = None
        self._connections: list[Connection] = []
        self._replaced_at_s = -math.inf

    def start(self, host: Pairing | Code, given_address: HostAddress | None) -> None:
        self._main_task = asyncio.create_task(self._run(host, given_address))

    def set_status(self, status: Status) -> None:
        self._status = status
        if self.link is not None:
            self.link.session.tell(status)

    def attach(self, local: socket.socket, service: str, digest: bytes | None, offset: int) -> None:
        if self.link is None:
            local.close()
        else:
            self.link.attach(local, service, digest, offset)

    async def _run(self, host: Pairing | Code, given_address: HostAddress | None) -> None:
        self._context = zmq.Context()
        last_address: HostAddress | None
        try:
            if isinstance(host, Code):
                party, last_address = await self._pair(host, given_address)
            else:
                self._pairing = host
                party = Party(host.public_key, host.name)
                if given_address is None and host.typed:
                    given_address = parse_address(host.typed)
                last_address = parse_address(host.reached) if host.reached else None
            await self._keep_connected(party, given_address, last_address)
        except UserError as error:
            self._on_event(error)
        except Exception as error:  # nothing awaits this task, so the command would otherwise wait forever
            self._on_event(UserError(f"the link has failed: {error!r}"))
            raise
        finally:
            for connection in self._connections:
                connection.close()
            self._context.destroy()  # `term` would wait forever for the socket of a half-constructed connection

    async def _pair(self, code: Code, given_address: HostAddress | None) -> tuple[Party, HostAddress]:
        """Return the identity and the address of the host that knows `code`, or raise UserError."""
        client = PairingClient(code, self._identity)
        deadline_s = time.monotonic() + SEARCH_TIMEOUT_S
        async with _discover("invitation", str(code.number), enabled=given_address is None) as discovered:
            while time.monotonic() < deadline_s:
                candidates = [given_address] if given_address else list(discovered)
                for address in candidates:
                    if host := await client.try_address(address):
                        return host, address
                if given_address:
                    break
                if client.has_connected:
                    deadline_s = min(deadline_s, time.monotonic() + SEARCH_AFTER_REFUSAL_S)
                await asyncio.sleep(0.1)
        not_found = (
            f"no machine nearby has a code that begins with {code.number}. A code is good once, and for ten minutes. "
            f"If this one is fresh, the network blocks mDNS: run `dspark join HOST {code}`"
        )
        raise UserError(client.failure or not_found)

    async def _keep_connected(
        self, host: Party, given_address: HostAddress | None, last_address: HostAddress | None
    ) -> None:
        """Connect, run the link until it ends, and repeat. Raises UserError when a retry cannot help."""
        first_link_deadline_s = time.monotonic() + FIRST_LINK_TIMEOUT_S

        def is_first_link_overdue() -> bool:
            return self._pairing is None and time.monotonic() > first_link_deadline_s

        while True:
            known = [address for address in (given_address, last_address) if address is not None]
            is_host_local = bool(known) and known[0].is_local
            async with _discover("key", fingerprint(host.key), enabled=not is_host_local) as discovered:
                while not (connection := await self._dial(host, [*known, *discovered])):
                    if is_first_link_overdue():
                        raise UserError(
                            f"the code is right, but {last_address} does not answer: open that TCP port in its firewall"
                        )
                    self._check_not_revoked()
                    await asyncio.sleep(POLL_INTERVAL_S)

            last_address = connection.address
            try:
                reason = await self._run_link(host, connection, given_address)
            finally:
                connection.close()
            self._on_link_ended(host, reason)
            if is_first_link_overdue():
                raise UserError(f"the code is right, but the link to {last_address} fails: {reason}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _dial(self, host: Party, addresses: list[HostAddress]) -> Connection | None:
        """Dial all `addresses` at once, and return the first connection whose peer proves to have the host's key."""
        winner = None
        self._connections.clear()
        try:
            for address in dict.fromkeys(addresses):
                self._connections.append(Connection(self._context, self._store.keys, host.key, address))
            handshakes = [connection.handshake for connection in self._connections]
            with suppress(TimeoutError):
                for handshake in asyncio.as_completed(handshakes, timeout=HANDSHAKE_TIMEOUT_S):
                    winner = await handshake
                    if winner is not None:
                        return winner
        finally:
            for connection in self._connections:
                if connection is not winner:
                    connection.close()

        if any(connection.is_refused for connection in self._connections):
            # A refusal is not encrypted, so anyone could have sent it. Keep the pairing.
            self._report_disconnected(host, f"it does not know this machine any more: {_PAIR_AGAIN_HINT}")
        elif self._disconnect_reason is None:  # an earlier reason, such as why the link ended, says more
            self._report_disconnected(host, "it does not answer: start `dspark serve` there")
        return None

    async def _run_link(self, host: Party, connection: Connection, given_address: HostAddress | None) -> JoinError:
        """Run a link over `connection`, and return the reason why it ended."""

        def on_message(message: Part) -> None:
            if isinstance(message, Task):
                self._on_event(message)
            elif isinstance(message, Hello):
                self.link = link
                self._disconnect_reason = None
                link.session.tell(self._status)
                self._on_hello(host, connection.address, given_address)

        link = Link(connection.dealer.send, self._services, on_message, is_host=False)
        connection.link = link
        try:
            while not link.ended.done():
                await asyncio.wait([link.ended], timeout=POLL_INTERVAL_S)
                self._check_not_revoked()
            return link.ended.result()
        finally:
            self.link = None
            link.end(ByeError("leaving"), Bye(reason="leaving"))

    def _on_hello(self, host: Party, address: HostAddress, given_address: HostAddress | None) -> None:
        """Store the pairing and the host's addresses. The HELLO shows that the host has stored its side."""
        is_new = self._pairing is None
        try:
            stored = self._pairing or self._store.add("host", host.key, host.name)
        except UserError as error:
            self._on_event(error)
            return
        addresses = {"reached": str(address), "typed": str(given_address) if given_address else None}
        self._pairing = stored.model_copy(update=addresses)
        if self._pairing != stored:
            try:
                self._store.update(self._pairing)
            except UserError as error:
                logger.warning("cannot save the address of %s for the next start: %s", stored.name, error)
        self._on_event(Connected(stored.name, address, is_new))

    def _check_not_revoked(self) -> None:
        if self._pairing is not None and not self._store.has(self._pairing):
            raise UserError(f"the pairing with {self._pairing.name} is revoked on this machine")

    def _on_link_ended(self, host: Party, error: JoinError) -> None:
        """Report why the link has ended, or raise UserError if the guest must not reconnect."""
        bye_reason = error.reason if isinstance(error, ByeError) else None
        match bye_reason:
            case "revoked":
                if self._pairing is not None:
                    self._store.revoke(self._pairing)
                raise UserError(f"{host.name} has revoked the pairing: to pair again, {_PAIR_AGAIN_HINT}")
            case "version":
                raise UserError(f"{host.name} has another release of dspark: install the same on both machines")
            case "replaced":
                if time.monotonic() - self._replaced_at_s < DUPLICATE_WINDOW_S:
                    raise UserError(
                        f"another `dspark join` with this machine's key has joined {host.name}: run only one"
                    )
                self._replaced_at_s = time.monotonic()
                reason = "it has lost the link"
            case "fault":
                reason = "it has lost the link"
            case "leaving":
                reason = "dspark was stopped there"
            case _:
                reason = str(error)
        self._report_disconnected(host, reason)

    def _report_disconnected(self, host: Party, reason: str) -> None:
        if reason != self._disconnect_reason:
            self._disconnect_reason = reason
            name = self._pairing.name if self._pairing else host.name
            self._on_event(Disconnected(name, reason))


@asynccontextmanager
async def _discover(key: str, value: str, *, enabled: bool) -> AsyncIterator[list[HostAddress]]:
    """Yield a list that mDNS fills in the background, with the hosts whose property `key` has this `value`."""
    candidates: list[HostAddress] = []
    if not enabled:
        yield candidates
        return
    search = asyncio.create_task(discovery.search(key, value, candidates))
    try:
        yield candidates
    finally:
        search.cancel()
        await asyncio.gather(search, return_exceptions=True)
