"""The guest's end of a link: it pairs with a code once, and then reconnects to its host whenever the link is down.

The *link* to the host is one encrypted connection that carries many streams. A stream goes to a named *service* of the
other side. Events go to the main loop in `joined`. HELLO and BYE are the first and the last message on a link.

Of several paired hosts, the guest joins the first that answers, and stays with it. `dialing` chooses the route.

Invariants:

- A new pairing is stored only after the host has sent its HELLO over the encrypted link.
- The host can revoke the pairing only over that link. A rejected handshake, which anyone could forge, deletes nothing.
"""

import asyncio
import logging
import math
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from msgspec import Struct

from dspark.app.pairing.network import networks, permissions
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.connection import PairingConnection
from dspark.app.pairing.network.dialing import DialedHost, PairingDialer, redeem_code
from dspark.app.pairing.network.discovery import Candidates
from dspark.app.pairing.network.link import PairedLink, Service
from dspark.app.pairing.network.sockets import LoopThread
from dspark.app.pairing.network.store import Pairing, PairingStore, machine_name
from dspark.errors import UserError
from dspark_proto.join.fields import JoinError, JoinRecord
from dspark_proto.join.messages import MEMORY, Bye, Hello, Status, Unused
from dspark_proto.join.pairing import PairingCode, Party
from dspark_proto.join.session import SILENCE_S, ByeError, RefusedTask
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
BETTER_ROUTE_INTERVAL_S = 3.0
"""The time between two attempts to move a link to a better route."""
HAND_OVER_S = 60.0
"""The longest time for which a departing guest keeps computing, so that the host can copy its KV cache.

systemd kills a unit 90 s after its SIGTERM.
"""
REVOKE_TIMEOUT_S = 5.0
"""How long `tell_revoked` tries to reach the host."""
FIRST_LINK_TIMEOUT_S = 15.0
"""How long the guest tries to bring up the link after its code was accepted. Once paired, it tries forever."""
DUPLICATE_WINDOW_S = 60.0
"""If the host replaces this link twice within this time, another process must be using this machine's key.

A single replacement may be caused by a late HELLO on an earlier connection of this process.
"""
_PAIR_AGAIN_HINT = "run `dspark serve --invite` there, and `dspark join CODE` here"


class Connected(Struct, frozen=True):
    """The event that the link to the host `name` is up. `is_new` says that this link has completed the pairing."""

    name: str
    address: HostAddress
    is_new: bool = False
    release: str | None = None
    """The host's version of dspark, if it says."""
    denied_services: tuple[str, ...] = ()
    """The services of this machine that the host's owner has not permitted."""


class Disconnected(Struct, frozen=True):
    """The event that the link to the host `name` is down. It is repeated only when the reason changes."""

    name: str
    reason: str


class Moving(Struct, frozen=True):
    """The event that this guest, which computes a part of the model, has found a better route to the host `name`.

    Changing the route ends all streams, so it waits until the guest has stopped computing, for up to `HAND_OVER_S`.
    """

    name: str


HostChoice = PairingCode | Pairing | list[Pairing]
"""The host to join: the host that has a code, a paired host, or whichever of several paired hosts answers first."""
Event = Connected | Disconnected | Moving | Task | RefusedTask | Unused | UserError
"""What a guest reports to its main loop. A UserError means that the guest has given up."""


class _RevokedError(UserError):
    """The user of this machine has revoked the pairing."""


class PairingGuest:
    """The thread-safe interface to a guest, whose link runs in a background thread.

    The host may open streams to the `services`. `on_event` is called in the link's thread, so it must return quickly.
    """

    def __init__(self, store: PairingStore, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self._client = _LinkClient(store, services, on_event)
        self._loop = LoopThread()

    def start(self, host: HostChoice, given_address: HostAddress | None) -> None:
        """Pair first if `host` is a code, and keep a link up from then on. `given_address` comes from the user."""
        self._loop.call_soon(self._client.start, host, given_address)

    def set_status(self, status: Status) -> None:
        """Send `status` to the host now, and again after each reconnection."""
        self._loop.call_soon(self._client.set_status, status)

    def set_computing(self, is_computing: bool) -> None:
        """Say whether this machine holds a part of the model. If so, the link survives a long outage."""
        self._client.is_computing = is_computing

    def open(self, service: str, digest: bytes | None = None, offset: int = 0) -> socket.socket:
        """Open a stream to a service of the host. It ends early if the link goes down, or if the host refuses it.

        For a download, `digest` names the piece of a file, and `offset` is the first byte that is wanted.
        """
        caller_end, link_end = socket.socketpair()
        self._loop.call_soon(self._client.attach, link_end, service, digest, offset)
        return caller_end

    def close(self) -> None:
        self._loop.close()


class _LinkClient:
    """The implementation of `PairingGuest`. All of its methods run in the link's thread."""

    def __init__(self, store: PairingStore, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self.link: PairedLink | None = None
        self.is_computing = False
        self._store = store
        self._services = services
        self._on_event = on_event
        self._identity = Party(store.public_key, machine_name())
        self._status = Status()
        self._disconnect_reasons: dict[bytes, str] = {}
        """The last reason that was reported for each host's key."""
        self._replaced_at_s = -math.inf
        self._first_link_deadline_s = math.inf

    def start(self, host: HostChoice, given_address: HostAddress | None) -> None:
        self._main_task = asyncio.create_task(self._run(host, given_address))

    def set_status(self, status: Status) -> None:
        self._status = status
        if self.link is not None:
            self.link.session.tell(status)

    def attach(self, local_socket: socket.socket, service: str, digest: bytes | None, offset: int) -> None:
        if self.link is None:
            local_socket.close()
        else:
            self.link.attach(local_socket, service, digest, offset)

    async def _run(self, host: HostChoice, given_address: HostAddress | None) -> None:
        self._dialer = PairingDialer(self._store.keys)
        try:
            if isinstance(host, PairingCode):
                destinations = [await redeem_code(host, self._identity, given_address)]
                self._first_link_deadline_s = time.monotonic() + FIRST_LINK_TIMEOUT_S
            else:
                pairings = host if isinstance(host, list) else [host]
                destinations = [DialedHost.of(pairing, given_address) for pairing in pairings]
            await self._keep_connected(*await self._connect_to_any(destinations))
        except UserError as error:
            self._on_event(error)
        except Exception as error:  # nothing awaits this task, so the command would otherwise wait forever
            self._on_event(UserError(f"the link has failed: {error!r}"))
            raise
        finally:
            self._dialer.close()

    async def _connect_to_any(self, destinations: Sequence[DialedHost]) -> tuple[DialedHost, PairingConnection]:
        """Wait for the first host that answers. Raises UserError once none is left to wait for."""
        attempts = {asyncio.create_task(self._connect(destination)): destination for destination in destinations}
        try:
            while True:
                done, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
                attempt = done.pop()
                destination = attempts.pop(attempt)
                if attempt.exception() is None or not attempts:
                    return destination, attempt.result()
        finally:
            for attempt in attempts:
                attempt.cancel()
            await asyncio.gather(*attempts, return_exceptions=True)

    async def _connect(self, destination: DialedHost) -> PairingConnection:
        """Dial until the host answers. Raises UserError when a retry cannot help."""
        async with destination.search() as discovered:
            while True:
                if self._is_suspended(destination):
                    self._report_disconnected(destination, self._explain_suspension())
                elif connection := await self._dialer.dial(destination, discovered):
                    return connection
                elif time.monotonic() > self._first_link_deadline_s:
                    raise UserError(
                        f"the code is right, but {destination.last} does not answer: open that TCP port in its firewall"
                    )
                else:
                    self._report_no_answer(destination, discovered)
                await asyncio.sleep(POLL_INTERVAL_S)

    def _report_no_answer(self, destination: DialedHost, discovered: Candidates) -> None:
        other_servers = sorted(set(discovered) - set(destination.list_candidates(discovered)))
        if destination.is_refused:  # a refusal is not encrypted, so anyone could have sent it, and the pairing stays
            reason = f"it does not know this machine any more: {_PAIR_AGAIN_HINT}"
        elif other_servers:
            reason = f"it has a server only on another port. To move to that one, run: dspark join {other_servers[0]}"
        elif destination.host.key in self._disconnect_reasons:
            return  # an earlier reason, such as why the link ended, says more
        else:
            reason = f"it does not answer: start `dspark serve` there{networks.local_network_hint()}"
        self._report_disconnected(destination, reason)

    async def _keep_connected(self, destination: DialedHost, connection: PairingConnection) -> None:
        """Run the link until it ends, connect again, and repeat. Raises UserError when a retry cannot help."""
        while True:
            destination.last = connection.address
            with closing(connection):
                outcome = await self._run_link(destination, connection)
            if isinstance(outcome, PairingConnection):
                connection = outcome
                continue
            self._on_link_ended(destination, outcome)
            if time.monotonic() > self._first_link_deadline_s:
                raise UserError(f"the code is right, but the link to {destination.last} fails: {outcome}")
            await asyncio.sleep(POLL_INTERVAL_S)
            connection = await self._connect(destination)

    async def _run_link(self, destination: DialedHost, connection: PairingConnection) -> JoinError | PairingConnection:
        """Run a link over `connection`. Return the reason why it ended, or a better connection that replaces it."""

        def on_message(message: JoinRecord) -> None:
            if isinstance(message, Task | RefusedTask | Unused):
                self._on_event(message)
            elif isinstance(message, Hello):
                self.link = link
                self._disconnect_reasons.clear()
                link.session.tell(self._status)
                self._on_hello(destination, connection.address, message)

        link = PairedLink(
            connection.dealer.send, self._services, on_message, is_host=False, is_computing=lambda: self.is_computing
        )
        connection.link = link
        better_route = asyncio.create_task(self._wait_for_better_route(destination, connection, link))
        outcomes: list[asyncio.Future[Any]] = [link.ended, better_route]
        bye = Bye(reason="leaving")
        try:
            while True:
                await asyncio.wait(outcomes, timeout=POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                if self._is_suspended(destination):
                    link.end(JoinError(self._explain_suspension()), Bye(reason="fault"))
                if link.ended.done():
                    return link.ended.result()
                if better_route.done():
                    bye = Bye(reason="replaced")
                    return better_route.result()
                if self.link is not None:
                    self._update_stored_pairing(destination)
        except _RevokedError:
            bye = Bye(reason="revoked")
            raise
        finally:
            self.link = None
            link.end(ByeError(bye.reason), bye)
            better_route.cancel()
            await asyncio.gather(better_route, return_exceptions=True)

    async def _wait_for_better_route(
        self, destination: DialedHost, current: PairingConnection, link: PairedLink
    ) -> PairingConnection:
        """Return a connection over a better route. A link with lent memory stays, or the model would be unloaded.

        While the guest computes, its link stays up during an outage. Then any route that works counts as better.
        """

        discovered: Candidates = {}

        def should_move() -> bool:
            if link.session.carries(MEMORY):
                return False
            if _is_cut_off(link):
                return True
            return destination.may_have_better_route(current) or destination.may_end_on_wifi(current, discovered)

        while True:
            await asyncio.sleep(BETTER_ROUTE_INTERVAL_S)
            with suppress(OSError):  # an interface may vanish while they are listed
                if not should_move():
                    continue
                async with destination.search() as discovered:
                    while should_move():
                        if better_connection := await self._dial_next_route(destination, discovered, current, link):
                            return better_connection
                        await asyncio.sleep(BETTER_ROUTE_INTERVAL_S)

    async def _dial_next_route(
        self, destination: DialedHost, discovered: Candidates, current: PairingConnection, link: PairedLink
    ) -> PairingConnection | None:
        """Return the connection to move to, if any. A guest that computes first lets the host take over its caches."""
        if _is_cut_off(link):
            return await self._dialer.dial_detour(destination, discovered, current)
        better_connection = await self._dialer.dial_better(destination, discovered, current)
        if better_connection is None or not self.is_computing:
            return better_connection
        better_connection.close()  # the host would not wait for its HELLO as long as a hand-over may take
        self._on_event(Moving(destination.name))
        deadline_s = time.monotonic() + HAND_OVER_S
        while self.is_computing and not _is_cut_off(link) and time.monotonic() < deadline_s:
            await asyncio.sleep(POLL_INTERVAL_S)
        return await self._dialer.dial_better(destination, discovered, current)

    def _on_hello(self, destination: DialedHost, address: HostAddress, hello: Hello) -> None:
        """Store the pairing and the host's addresses. The HELLO shows that the host has stored its side."""
        is_new = destination.pairing is None
        if is_new:
            try:
                destination.pairing = self._store.add("host", destination.host.key, destination.host.name)
            except UserError as error:
                self._on_event(error)
                return
        self._first_link_deadline_s = math.inf
        typed_address = str(destination.given) if destination.given else None
        self._update_stored_pairing(destination, reached=str(address), typed=typed_address, release=hello.release)
        allowed_services = self._services if hello.allowed is None else hello.allowed  # the field is optional
        denied_services = tuple(
            service for service in self._services if not permissions.is_permitted(service, allowed_services)
        )
        self._on_event(Connected(destination.name, address, is_new, hello.release, denied_services))

    def _update_stored_pairing(self, destination: DialedHost, **changes: object) -> None:
        stored_pairing = destination.pairing
        if stored_pairing is None:
            return
        destination.pairing = stored_pairing.seen_now(**changes)
        if destination.pairing != stored_pairing:
            try:
                self._store.update(destination.pairing)
            except UserError as error:
                logger.warning("cannot save the address of %s for the next start: %s", stored_pairing.name, error)

    def _is_suspended(self, destination: DialedHost) -> bool:
        """Return whether the pairings' folder is missing. Raises _RevokedError if only this pairing is gone."""
        pairing = destination.pairing
        if pairing is None or self._store.has(pairing):
            return False
        if self._store.is_revoked(pairing):
            raise _RevokedError(f"the pairing with {pairing.name} is revoked on this machine")
        return True

    def _explain_suspension(self) -> str:
        return f"this machine's pairings are missing from {self._store.folder}"

    def _on_link_ended(self, destination: DialedHost, error: JoinError) -> None:
        """Report why the link has ended, or raise UserError if the guest must not reconnect."""
        bye_reason = error.reason if isinstance(error, ByeError) else None
        match bye_reason:
            case "revoked":
                if destination.pairing is not None:
                    self._store.revoke(destination.pairing)
                raise UserError(f"{destination.name} has revoked the pairing: to pair again, {_PAIR_AGAIN_HINT}")
            case "version":
                raise UserError(f"{destination.name} has another release of dspark: install the same on both machines")
            case "replaced":
                if time.monotonic() - self._replaced_at_s < DUPLICATE_WINDOW_S:
                    raise UserError(
                        f"another `dspark join` with this machine's key has joined {destination.name}: run only one"
                    )
                self._replaced_at_s = time.monotonic()
                reason = "it has lost the link"
            case "fault":
                reason = "it has lost the link"
            case "leaving":
                reason = "dspark was stopped there"
            case _:
                reason = str(error)
        self._report_disconnected(destination, reason)

    def _report_disconnected(self, destination: DialedHost, reason: str) -> None:
        if reason != self._disconnect_reasons.get(destination.host.key):
            self._disconnect_reasons[destination.host.key] = reason
            self._on_event(Disconnected(destination.name, reason))


def _is_cut_off(link: PairedLink) -> bool:
    return link.silence_s > SILENCE_S


def tell_revoked(store: PairingStore, host: Pairing) -> bool:
    """Ask `host` to forget this machine. Return whether it was reached, and is of a release that does so."""

    async def tell() -> bool:
        destination = DialedHost.of(host)
        with closing(PairingDialer(store.keys)) as dialer, suppress(TimeoutError):
            async with asyncio.timeout(REVOKE_TIMEOUT_S), destination.search() as discovered:
                while not (connection := await dialer.dial(destination, discovered)):
                    await asyncio.sleep(POLL_INTERVAL_S)

                def say_bye(hello: JoinRecord) -> None:
                    link.end(ByeError("revoked"), Bye(reason="revoked"))

                link = PairedLink(connection.dealer.send, {}, say_bye, is_host=False)
                connection.link = link
                await link.ended
                return link.session.peer is not None and link.session.peer.release is not None
        return False

    with closing(LoopThread()) as loop:
        return loop.run(tell())
