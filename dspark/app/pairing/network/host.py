"""The host's end of the links: it invites and authenticates guests, and connects local sockets to their services.

The *link* to a guest is one ZeroMQ connection, encrypted by CURVE, that carries many streams. A stream goes to a named
*service* of the other side, such as drafts or a download. A *task* is what the host asks a guest to run: model files
and worker options.

A guest is identified by its public CURVE key, and has at most one link.

Invariants:

- The host listens and announces itself only while it has a paired guest or an invitation.
- A guest's key is stored only after that guest has connected over the encrypted link.
- A revoked guest loses its link within a second, even if another process has revoked it. Its connection is then closed.
- A pairing that cannot be read, as while its folder is missing, is *suspended*: its link ends, but it is not revoked.
- A guest lends or computes only with the user's permission. Withdrawing it ends the streams within a second.
"""

import asyncio
import logging
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from copy import replace
from functools import partial

from msgspec import Struct, field

from dspark import __version__, system
from dspark.app.pairing.network import discovery, invitation_requests, listening, permissions
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest_tasks import GuestTasks
from dspark.app.pairing.network.incoming import IncomingConnection, IncomingGate
from dspark.app.pairing.network.link import PairedLink, Service
from dspark.app.pairing.network.ports import InvitationPort, LinkPort, PortError
from dspark.app.pairing.network.sockets import LoopThread
from dspark.app.pairing.network.store import Pairing, PairingStore, machine_name
from dspark.errors import UserError
from dspark.process.output import logs
from dspark_proto.join.fields import JoinError, JoinRecord
from dspark_proto.join.messages import Bye, Hello, Status, decode
from dspark_proto.join.pairing import PairingCode, Party
from dspark_proto.join.session import NUMBER_BYTES, ByeError, farewell
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)


POLL_INTERVAL_S = 0.5
_REFUSED_RELEASES = re.compile(r"0\.[5-8]\.")
"""The releases of `dspark join` that are refused, because they need llama.cpp to run some GGUF drafters."""


class GuestState(Struct, frozen=True):
    """A snapshot of one paired guest."""

    name: str
    key: bytes
    address: str | None = None
    """The IP address from which it is connected, or None while it is disconnected."""
    services: tuple[str, ...] = ()
    """The permitted services that the guest offers on its current link."""
    status: Status = field(default_factory=Status)
    round_trip_ms: float | None = None
    disconnect_reason: str | None = None
    last_services: tuple[str, ...] = ()
    """The `services` of its latest link, which may have been before this process started."""
    allowed: tuple[str, ...] = ()
    """The services that this machine's user has permitted, whether offered or not. Drafting needs no permission."""
    denied_services: tuple[str, ...] = ()
    """The services that it offers on its current link without that permission."""


class PairingHost:
    """The thread-safe interface to a host, whose links run in a background thread.

    Guests may open streams to the `services`. With `invite`, the host also makes a `code` with which one new guest
    can pair.

    Raises UserError if the store's folder cannot be used, and PortError for a port. With `waits_for_port`, it keeps
    trying the link's port instead.
    """

    def __init__(
        self,
        store: PairingStore,
        address: HostAddress,
        services: Mapping[str, Service],
        *,
        invite: bool = False,
        waits_for_port: bool = False,
    ) -> None:
        self.address = address
        self._is_closed = False
        self._server = _LinkServer(store, address, services)
        self._loop = LoopThread()
        try:
            self._loop.run(self._server.start(invite, waits_for_port))
        except BaseException:
            self.close()
            raise

    @property
    def guests(self) -> tuple[GuestState, ...]:
        """The state of every paired guest, whether connected or not."""
        return self._server.snapshot

    @property
    def code(self) -> PairingCode | None:
        """The invitation's code, or None if no invitation is open."""
        return self._server.code

    @property
    def task(self) -> Task | None:
        """The task that `set_task` has set for all guests, or None before that."""
        return self._server.tasks.common

    def invite(self) -> None:
        """Make a new `code`, which replaces any open invitation's code. Raises PortError."""

        async def invite_in_loop() -> None:
            self._server.invite()

        self._loop.run(invite_in_loop())

    def set_task(self, task: Task) -> None:
        """Send `task` to all connected guests, and to each one that connects later."""
        self._loop.call_soon(self._server.tasks.set_common, task)

    def tell_unused(self, key: bytes, reason: str) -> None:
        """Tell a connected guest why its worker is not used, or with an empty `reason` that it is used again."""
        self._loop.call_soon(self._server.tasks.tell_unused, key, reason)

    def exclude_from_drafting(self, key: bytes, reason: str | None) -> None:
        """Exclude a guest from drafting, by sending it an empty task that gives `reason`. None ends the exclusion."""
        self._loop.call_soon(self._server.tasks.exclude, key, reason)

    def limit_task_size(self, key: bytes, max_bytes: float, reason: str) -> None:
        """Exclude a guest, for this `reason`, from each later task whose files are larger than `max_bytes`."""
        self._loop.call_soon(self._server.tasks.size_limits.update, {key: (max_bytes, reason)})

    def set_computing(self, key: bytes, is_computing: bool) -> None:
        """Say whether a guest holds a part of the model and owes no reply. If so, its link survives a long outage."""
        computing_keys = self._server.computing_keys
        self._loop.call_soon(computing_keys.add if is_computing else computing_keys.discard, key)

    def forward(
        self, key: bytes, service: str, listener: socket.socket, admits: Callable[[socket.socket], bool]
    ) -> None:
        """Forward connections from `listener` to a guest's service, as `ssh -L` does.

        A connection is closed at once if `admits` returns False for it, or if the guest is disconnected.
        """
        self._loop.run(self._server.forward(key, service, listener, admits))

    def open(self, key: bytes, service: str) -> socket.socket:
        """Open a stream to a guest's service, without a port that other processes could reach.

        The stream ends at once if the guest is disconnected, or lacks the permission for that service.
        """
        caller_end, link_end = socket.socketpair()
        self._loop.call_soon(self._server.attach, key, link_end, service)
        return caller_end

    def endpoint_for(self, key: bytes, service: str) -> str:
        """Forward a new local endpoint to a guest's service, and return it. A verifier dials it like a local worker."""
        listener, endpoint = listening.bind_local()
        self.forward(
            key, service, listener, admits=lambda peer: peer.family != system.UNIX or system.is_same_user(peer)
        )
        return f"plain+{endpoint}"  # "plain+" selects the transport without ZeroMQ

    def close(self) -> None:
        """Tell the guests that the host is leaving, and close its ports. A second call does nothing."""
        if not self._is_closed:
            self._is_closed = True
            with closing(self._loop):
                self._loop.run(self._server.stop())


class _LinkServer:
    """The implementation of `PairingHost`. Its methods run in the links' thread, and its dicts are by public key."""

    def __init__(self, store: PairingStore, address: HostAddress, services: Mapping[str, Service]) -> None:
        self.snapshot: tuple[GuestState, ...] = ()
        """An immutable copy of the guests' states, which other threads read without a lock."""
        self._store = store
        self._address = address
        self._services = services
        self._public_key, self._secret_key = store.keys
        self._pairings: dict[bytes, Pairing] = {}
        self._suspended_keys: set[bytes] = set()
        """The keys of the `_pairings` that the store neither lists nor has revoked."""
        self._states: dict[bytes, GuestState] = {}
        self._links: dict[bytes, PairedLink] = {}
        self.tasks = GuestTasks(self._links)
        self.computing_keys: set[bytes] = set()
        self._invitation: InvitationPort | None = None
        self._cleanup = AsyncExitStack()

    @property
    def code(self) -> PairingCode | None:
        invitation = self._invitation  # read it once, because other threads call this too
        return invitation.code if invitation else None

    async def start(self, invite: bool, waits_for_port: bool) -> None:
        gate = IncomingGate(self._secret_key, self._is_known, self._accept_link)
        self._cleanup.push_async_callback(gate.close)
        announce = partial(discovery.announce, self._address, self._public_key, self._mdns_properties)
        self._port = self._cleanup.enter_context(closing(LinkPort(self._address, gate.accept, announce)))
        self._sync_pairings(self._store.pairings("guest"))
        try:
            self._port.open()
        except PortError:
            if not waits_for_port:
                raise
        if invite:
            self.invite()
        self._cleanup.callback(asyncio.create_task(self._poll_forever()).cancel)

    async def stop(self) -> None:
        self._end_invitation()
        self._suspended_keys = set(self._pairings)  # a handshake may still be under way
        for key in list(self._links):
            self._end_link(key, Bye(reason="leaving"))
        await self._cleanup.aclose()

    async def _poll_forever(self) -> None:
        """Follow the store and the invitation, and keep the port open exactly while a guest can connect."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._reload_pairings()
            if self._invitation and (expiry_reason := self._invitation.explain_expiry()):
                remedy = "run `dspark pairings --invite` for a new code"
                logger.warning("the invitation has ended without a pairing, because %s: %s", expiry_reason, remedy)
                self._end_invitation()

            is_needed = bool(self._pairings.keys() - self._suspended_keys or self._invitation)
            if is_needed and not self._port.is_open:
                self._port.retry()
            elif self._port.is_open and not is_needed:
                logger.info("no machine is paired or invited, so %s is closed", self._address)
                self._port.close()
            if self._port.is_open or not is_needed:  # otherwise the request is for the server that has the port
                with suppress(UserError):
                    invitation_requests.answer_if_asked(self._store, self._address, self.invite)

    def _mdns_properties(self) -> dict[str, str]:
        code = self.code
        return {"invitation": str(code.number)} if code else {}

    def invite(self) -> PairingCode:
        """Open an invitation that replaces any earlier invitation, and return its code. Raises PortError."""
        self._end_invitation()
        self._port.open()
        self._invitation = InvitationPort(self._address, Party(self._public_key, machine_name()))
        code = self._invitation.code
        assert code is not None
        return code

    def _end_invitation(self) -> None:
        if self._invitation is not None:
            self._invitation.close()
        self._invitation = None

    def _reload_pairings(self) -> None:
        try:
            pairings = self._store.pairings("guest")
        except UserError:  # the error may be transient, and revocation must work in the meantime
            active_pairings = [pairing for key, pairing in self._pairings.items() if key not in self._suspended_keys]
            pairings = [pairing for pairing in active_pairings if self._store.has(pairing)]
        self._sync_pairings(pairings)

    def _sync_pairings(self, pairings: Iterable[Pairing]) -> None:
        """Disconnect the guests that are no longer among `pairings`, and refresh the states of the others."""
        listed_pairings = {pairing.public_key: pairing for pairing in pairings}
        for key in self._pairings.keys() - listed_pairings.keys():
            pairing = self._pairings[key]
            if self._store.is_revoked(pairing):
                logger.info("the pairing with %s is revoked", pairing.name)
                self._end_link(key, Bye(reason="revoked"))
                del self._pairings[key]
                del self._states[key]
            elif key not in self._suspended_keys:
                self._end_link(key, Bye(reason="fault"))
                self._mark_away(key, f"its pairing cannot be read from {self._store.folder}", "suspended")
        self._suspended_keys = self._pairings.keys() - listed_pairings.keys()
        self._pairings |= listed_pairings
        for key, pairing in listed_pairings.items():
            round_trip_ms = self._links[key].round_trip_ms if key in self._links else None
            state = self._states.get(key) or GuestState(pairing.name, key)
            self._states[key] = replace(state, name=pairing.name, round_trip_ms=round_trip_ms, allowed=pairing.allowed)
            self._apply_permissions(key)
        self._publish_snapshot()

    def _apply_permissions(self, key: bytes) -> None:
        """Divide what a guest offers into permitted and denied services, and end the denied services' streams."""
        pairing = self._pairings[key]
        state = self._states[key]
        link = self._links.get(key)
        hello = link.session.peer if link else None
        offered_services = hello.services if hello else pairing.offers
        permitted_services = tuple(
            service for service in offered_services if permissions.is_permitted(service, pairing.allowed)
        )
        if link is None or hello is None:
            self._states[key] = replace(state, last_services=permitted_services)
            return

        denied_services = tuple(service for service in offered_services if service not in permitted_services)
        self._states[key] = replace(
            state, services=permitted_services, last_services=permitted_services, denied_services=denied_services
        )
        for service in set(denied_services) - set(state.denied_services):
            link.abort_streams(service)
            verb = permissions.VERBS[service]
            remedy = f"To agree, run: dspark pairings --allow-{verb} {state.name}"
            extra = logs.event("guest_denied", guest=state.name, cause=verb)
            logger.warning("%s offers to %s, and could then change answers. %s", state.name, verb, remedy, extra=extra)
        self._pairings[key] = pairing.seen_now(offers=permitted_services, release=hello.release)
        if self._pairings[key] != pairing:
            with suppress(UserError):  # at worst, the next start does not wait for this guest as a lender
                self._store.update(self._pairings[key])

    def _publish_snapshot(self) -> None:
        self.snapshot = tuple(self._states.values())

    def _find_pending_guest(self, key: bytes) -> Party | None:
        guest = self._invitation.pending_guest if self._invitation else None
        return guest if guest is not None and guest.key == key else None

    def _is_known(self, key: bytes) -> bool:
        """Return whether the owner of `key` may connect: a paired guest, or one that has just redeemed the code."""
        return (key in self._pairings and key not in self._suspended_keys) or self._find_pending_guest(key) is not None

    def _accept_link(self, connection: IncomingConnection, key: bytes, hello: memoryview) -> None:
        """Start a link on a new connection. This completes a pending pairing, and replaces the guest's earlier link."""
        if guest := self._find_pending_guest(key):
            try:
                self._complete_pairing(guest, hello)
            except (UserError, JoinError) as error:
                logger.error("cannot pair with %s: %s", guest.name, error)
            self._end_invitation()
        if not self._is_known(key):
            connection.send(farewell(Bye(reason="fault" if key in self._suspended_keys else "revoked")))
            connection.close_soon()
            return

        self._end_link(key, Bye(reason="replaced"))
        on_message = partial(self._on_message, key, connection.ip)
        link = PairedLink(
            connection.send,
            self._services,
            on_message,
            is_host=True,
            allowed=self._pairings[key].allowed,
            is_computing=lambda: key in self.computing_keys,
        )
        self._links[key] = link
        connection.carry(link)
        link.ended.add_done_callback(lambda ended: self._on_link_ended(key, link, ended.result()))
        link.receive(hello)

    def _complete_pairing(self, guest: Party, hello_frame: memoryview) -> None:
        """Store a guest that has redeemed the code, with the permissions for what its first HELLO offers."""
        hello = decode(hello_frame[NUMBER_BYTES:])
        assert isinstance(hello, Hello)
        pairing = self._store.add("guest", guest.key, guest.name)
        allowed_services = permissions.VERBS.keys() & hello.services
        self._store.set_allowed(pairing, allowed_services)
        logger.info("paired with %s", pairing.name)
        for verb in permissions.to_verbs(allowed_services):
            remedy = f"To forbid that, run: dspark pairings --deny-{verb} {pairing.name}"
            logger.info("%s may %s, and can then change answers. %s", pairing.name, verb, remedy)
        self._sync_pairings(self._store.pairings("guest"))

    def _on_message(self, key: bytes, ip: str, message: JoinRecord) -> None:
        name = self._states[key].name
        if isinstance(message, Hello) and _REFUSED_RELEASES.match(message.release or ""):
            self._end_link(key, Bye(reason="version"))
            self._mark_away(key, f"it has dspark {message.release}: install 0.9 or later there", "version")
        elif isinstance(message, Hello):
            allowed = self._pairings[key].allowed
            self._states[key] = GuestState(name, key, ip, allowed=allowed)
            logger.info("%s has joined from %s", name, ip, extra=logs.event("guest_joined", guest=name))
            if message.release not in (None, __version__):
                extra = logs.event("guest_release", guest=name, cause="release")
                logger.info("%s has dspark %s", name, message.release, extra=extra)
            self._apply_permissions(key)
            self.tasks.send(key)
        elif isinstance(message, Status):
            self._states[key] = replace(self._states[key], status=message)
        self._publish_snapshot()

    def _end_link(self, key: bytes, bye: Bye) -> None:
        """End a guest's link from this side, if it has one."""
        if link := self._links.pop(key, None):
            link.end(ByeError(bye.reason), bye)

    def _on_link_ended(self, key: bytes, link: PairedLink, error: JoinError) -> None:
        if self._links.get(key) is not link:
            return  # `_end_link` has ended it, so `error` does not come from the guest
        del self._links[key]
        cause = error.reason if isinstance(error, ByeError) else "fault"
        self._mark_away(key, _explain_disconnect(error), cause)
        if cause == "revoked":
            try:
                self._store.revoke(self._pairings[key])
            except UserError as failure:
                logger.error("%s", failure)
        self._publish_snapshot()

    def _mark_away(self, key: bytes, reason: str, cause: str) -> None:
        """Record why a guest has no link. The log groups its lines by `cause`, since `reason` may quote the guest."""
        state = self._states[key]
        self._states[key] = GuestState(
            state.name, key, disconnect_reason=reason, last_services=state.last_services, allowed=state.allowed
        )
        logger.info("%s is away: %s", state.name, reason, extra=logs.event("guest_left", guest=state.name, cause=cause))

    def attach(self, key: bytes, local_socket: socket.socket, service: str) -> None:
        if key in self._links and service in self._states[key].services:
            self._links[key].attach(local_socket, service)
        else:
            local_socket.close()

    async def forward(
        self, key: bytes, service: str, listener: socket.socket, admits: Callable[[socket.socket], bool]
    ) -> None:
        def attach_or_close(connection: socket.socket, ip: str) -> None:
            with ExitStack() as cleanup:
                cleanup.enter_context(connection)
                if key in self._links and admits(connection):
                    self.attach(key, connection, service)
                    cleanup.pop_all()

        listener.listen()
        self._cleanup.callback(listening.Acceptor([listener], attach_or_close).close)


def _explain_disconnect(error: JoinError) -> str:
    if not isinstance(error, ByeError):
        return str(error)
    explanations = {
        "leaving": "dspark was stopped there",
        "version": "it has another release of dspark",
        "revoked": "it has revoked the pairing",
        "replaced": "it is moving to a better route",
    }
    return explanations.get(error.reason, "it has lost the link")
