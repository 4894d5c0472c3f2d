"""The host's end of the links: it invites and authenticates guests, and connects local sockets to their services.

One ZeroMQ ROUTER socket serves all guests. A guest is identified by its public CURVE key, and has at most one link.

Invariants:

- The host listens and announces itself only while it has a paired guest or an invitation.
- A guest's key is stored only after that guest has connected over the encrypted link.
- A revoked guest loses its link within a second, even if another process has revoked it.
- No stream is open to a service for which the guest lacks the permission, after the same delay.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial

import zmq

from dspark import system
from dspark.errors import UserError
from dspark.pairing import codes, discovery, invitation, permissions
from dspark.pairing.addresses import HostAddress
from dspark.pairing.link import Link, Service
from dspark.pairing.sockets import CallbackSocket, LoopThread, create_link_socket
from dspark.pairing.store import Pairing, Store, fingerprint, machine_name
from dspark.process import logs
from dspark_proto.join.fields import JoinError, Part
from dspark_proto.join.messages import Bye, Hello, Status, decode
from dspark_proto.join.pairing import Code, Invitation, Party
from dspark_proto.join.session import NUMBER_BYTES, ByeError, farewell, is_hello
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
FIRST_CONNECT_TIMEOUT_S = 30.0
"""The time within which a guest must connect to the link's port, after it has proved that it knows the code."""
_ZAP_ENDPOINT = "inproc://zeromq.zap.01"
"""The endpoint at which ZeroMQ asks whether a client may connect (the ZeroMQ Authentication Protocol, RFC 27)."""


@dataclass(frozen=True, slots=True)
class GuestState:
    """A snapshot of one paired guest."""

    name: str
    key: bytes
    address: str | None = None
    """The IP address from which it is connected, or None while it is disconnected."""
    services: tuple[str, ...] = ()
    """The services that it offers on its current link, and is permitted to."""
    status: Status = field(default_factory=Status)
    round_trip_ms: float | None = None
    disconnect_reason: str | None = None
    last_services: tuple[str, ...] = ()
    """The `services` of its latest link, which may have been before this process started."""
    allowed: tuple[str, ...] = ()
    """The services for which it has the permission of this machine's owner. Drafting needs none."""
    denied_services: tuple[str, ...] = ()
    """The services that it offers on its current link without that permission."""


class Host:
    """The thread-safe interface to a host, whose links run in a background thread.

    Guests may open streams to the `services`. `on_change` is called whenever `guests` changes. It runs in the links'
    thread, so it must return quickly. With `invite`, the host also makes a `code` with which one new guest can pair.

    Raises UserError if the port or the store's folder cannot be used.
    """

    def __init__(
        self,
        store: Store,
        address: HostAddress,
        services: Mapping[str, Service],
        on_change: Callable[[], None] = lambda: None,
        *,
        invite: bool = False,
    ) -> None:
        self.address = address
        self._loop = LoopThread()
        self._server = _LinkServer(store, address, services, on_change)
        try:
            self._loop.run(self._server.start(invite))
        except BaseException:
            self.close()
            raise

    @property
    def guests(self) -> tuple[GuestState, ...]:
        """The state of every paired guest, whether connected or not."""
        return self._server.snapshot

    @property
    def code(self) -> Code | None:
        """The invitation's code, or None if no invitation is open."""
        return self._server.code

    @property
    def task(self) -> Task | None:
        return self._server.task

    def set_task(self, task: Task) -> None:
        """Send `task` to all connected guests, and to each one that connects later."""
        self._loop.call_soon(self._server.set_task, task)

    def exclude_from_drafting(self, key: bytes, reason: str | None) -> None:
        """Exclude a guest from drafting, by sending it an empty task that gives `reason`. None ends the exclusion."""
        self._loop.call_soon(self._server.exclude_from_drafting, key, reason)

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
        if system.IS_LINUX:
            name = f"dspark-{secrets.token_hex(6)}"
            listener = socket.socket(system.UNIX)
            listener.bind(f"\0{name}")  # an abstract Unix socket
            endpoint = f"plain+ipc://@{name}"
        else:
            listener = socket.socket(socket.AF_INET)
            listener.bind(("127.0.0.1", 0))
            endpoint = f"plain+tcp://127.0.0.1:{listener.getsockname()[1]}"
        self.forward(key, service, listener, admits=lambda connection: True)
        return endpoint

    def close(self) -> None:
        self._loop.close()


class _LinkServer:
    """The implementation of `Host`. Its methods run in the links' thread, and its dicts are keyed by public key."""

    def __init__(
        self, store: Store, address: HostAddress, services: Mapping[str, Service], on_change: Callable[[], None]
    ) -> None:
        self.snapshot: tuple[GuestState, ...] = ()
        """An immutable copy of the guests' states, which other threads read without a lock."""
        self.task: Task | None = None
        self._exclusion_reasons: dict[bytes, str | None] = {}
        self._store = store
        self._address = address
        self._services = services
        self._on_change = on_change
        self._pairings: dict[bytes, Pairing] = {}
        self._states: dict[bytes, GuestState] = {}
        self._links: dict[bytes, Link] = {}
        self._routing_ids: dict[bytes, bytes] = {}
        """ZeroMQ's id of the connection that carries each of the `_links`."""
        self._invitation: Invitation | None = None
        self._pending_guest: Party | None = None
        """The guest that has proved that it knows the code, but has not connected to the link's port yet."""
        self._background_tasks: list[asyncio.Task[None]] = []

    @property
    def code(self) -> Code | None:
        current = self._invitation  # read it once, because other threads call this too
        return current.code if current is not None and current.is_open(time.time()) else None

    async def start(self, invite: bool) -> None:
        public_key, secret_key = self._store.keys
        self._sync_pairings(self._store.pairings("guest"))

        context = zmq.Context()
        self._zap = CallbackSocket(context.socket(zmq.REP), self._authenticate)
        self._zap.socket.bind(_ZAP_ENDPOINT)
        router = create_link_socket(context, zmq.ROUTER, secret_key, ipv6=":" in self._address.host)
        router.curve_server = True
        router.router_mandatory = True  # report a frame that cannot be sent, and do not drop it silently
        self._router = CallbackSocket(router, self._on_frame)
        try:
            router.bind(self._address.endpoint)
            if invite:
                self._invitation = Invitation(codes.new_code(), Party(public_key, machine_name()), time.time())
                server = await invitation.listen(self._invitation, self._address, self._on_guess)
                self._background_tasks.append(asyncio.create_task(self._expire_invitation(server)))
        except (OSError, zmq.ZMQError) as error:
            self._shut_down(context)
            is_in_use = error.errno in (errno.EADDRINUSE, zmq.EADDRINUSE)
            remedy = "end the program that has it or the next port" if is_in_use else "give an address of this machine"
            raise UserError(f"--join-listen {self._address}: {error.strerror}: {remedy}, or give another") from None

        self._background_tasks.append(asyncio.create_task(self._run(context)))
        await asyncio.sleep(0)  # let the tasks start, because one that is cancelled before that cleans nothing up

    async def _run(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        """Announce the host and poll the store for changes, until no guest can connect any more."""
        announcer = None
        if not self._address.is_local:
            announcer = asyncio.create_task(discovery.announce(self._address, self._mdns_properties))
        try:
            while self._pairings or self._invitation:
                await asyncio.sleep(POLL_INTERVAL_S)
                try:
                    self._sync_pairings(self._store.pairings("guest"))
                except UserError:  # the error may be transient, and revocation must work in the meantime
                    self._sync_pairings(filter(self._store.has, self._pairings.values()))
            logger.info("no machine is paired or invited, so %s is closed", self._address)
            if announcer is not None:
                announcer.cancel()
        finally:
            self._shut_down(context)

    def _shut_down(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        for link in list(self._links.values()):
            link.end(ByeError("leaving"), Bye(reason="leaving"))
        self._router.close()
        self._zap.close()
        context.term()

    def _mdns_properties(self) -> dict[str, str]:
        properties = {"key": fingerprint(self._store.public_key)}
        if code := self.code:
            properties["invitation"] = str(code.number)
        return properties

    async def _expire_invitation(self, server: asyncio.Server) -> None:
        """Close the invitation port once the code is no longer valid, and give a pending guest time to connect."""
        try:
            while self.code is not None:
                await asyncio.sleep(0.1)
        finally:
            server.close()

        assert self._invitation is not None
        guest = self._invitation.guest
        deadline_s = time.monotonic() + FIRST_CONNECT_TIMEOUT_S
        while self._pending_guest is not None and time.monotonic() < deadline_s:
            await asyncio.sleep(0.1)

        has_paired = guest is not None and self._pending_guest is None
        if not has_paired:
            if guest is not None:
                why = f"{guest.name} has used it, and has not reached port {self._address.port}"
            elif self._invitation.is_worn:
                why = "its tries are used up"
            else:
                why = "it is ten minutes old"
            logger.warning("the invitation has ended without a pairing, because %s: start again for a new code", why)
        self._invitation = None
        self._pending_guest = None

    def _on_guess(self, ip: str) -> None:
        assert self._invitation is not None
        self._pending_guest = self._invitation.guest
        if self._pending_guest is None:
            logger.warning("%s gave a wrong code (tries left: %d)", ip, self._invitation.tries)

    def _sync_pairings(self, pairings: Iterable[Pairing]) -> None:
        """Disconnect the guests that are no longer among `pairings`, and refresh the states of the others."""
        self._pairings = {pairing.public_key: pairing for pairing in pairings}
        for key in self._states.keys() - self._pairings.keys():
            revoked = self._states.pop(key)
            logger.info("the pairing with %s is revoked", revoked.name)
            if key in self._links:
                self._links[key].end(ByeError("revoked"), Bye(reason="revoked"))
        for key, pairing in self._pairings.items():
            round_trip_ms = self._links[key].round_trip_ms if key in self._links else None
            state = self._states.get(key) or GuestState(pairing.name, key)
            self._states[key] = replace(
                state, round_trip_ms=round_trip_ms, last_services=pairing.offers, allowed=pairing.allowed
            )
            self._apply_permissions(key)
        self._publish_snapshot()

    def _apply_permissions(self, key: bytes) -> None:
        """Divide what a guest offers into permitted and denied services, and end the streams of the latter."""
        pairing = self._pairings[key]
        state = self._states[key]
        link = self._links.get(key)
        hello = link.session.peer if link else None
        offered = hello.services if hello else pairing.offers
        permitted = tuple(service for service in offered if permissions.is_permitted(service, pairing.allowed))
        if link is None:
            self._states[key] = replace(state, last_services=permitted)
            return

        denied = tuple(service for service in offered if service not in permitted)
        self._states[key] = replace(state, services=permitted, last_services=permitted, denied_services=denied)
        for service in set(denied) - set(state.denied_services):
            link.abort_streams(service)
            verb = permissions.VERBS[service]
            remedy = f"To agree, run: dspark pairings --allow-{verb} {state.name}"
            extra = logs.event("guest_denied", guest=state.name, cause=verb)
            logger.warning("%s offers to %s, and could then change answers. %s", state.name, verb, remedy, extra=extra)
        if permitted != pairing.offers:
            with suppress(UserError):  # at worst, the next start does not wait for this guest as a lender
                self._store.update(pairing.model_copy(update={"offers": permitted}))

    def _publish_snapshot(self) -> None:
        previous = self.snapshot
        self.snapshot = tuple(self._states.values())
        if self.snapshot != previous:
            # In a callback of its own, an exception is only logged and cannot end a link.
            asyncio.get_running_loop().call_soon(self._on_change)

    def _authenticate(self, request: list[zmq.Frame]) -> None:
        """Answer a ZAP request: only paired guests and the pending guest may connect."""
        version, request_id, _domain, ip, _identity, _mechanism, key = (part.bytes for part in request)
        is_pending = self._pending_guest is not None and key == self._pending_guest.key
        if key in self._pairings or is_pending:
            user_id = key.hex().encode()  # ZeroMQ attaches it to each frame, which identifies the sender
            self._zap.send(version, request_id, b"200", b"", user_id, b"")
        else:
            extra = logs.event("refused", cause="unpaired")
            logger.info("a machine at %s is not paired, and is refused", ip.decode(), extra=extra)
            self._zap.send(version, request_id, b"400", b"", b"", b"")

    def _on_frame(self, parts: list[zmq.Frame]) -> None:
        routing_id = parts[0].bytes
        frame = parts[-1]
        key = bytes.fromhex(str(frame["User-Id"]))
        if self._routing_ids.get(key) == routing_id:
            self._links[key].receive(frame.buffer)
        elif is_hello(frame.buffer):
            self._accept_link(key, routing_id, frame)
        else:  # the frame belongs to a link that this side has already ended
            bye = Bye(reason="fault" if key in self._pairings else "revoked")
            self._router.send(routing_id, farewell(bye))

    def _accept_link(self, key: bytes, routing_id: bytes, hello: zmq.Frame) -> None:
        """Start a link on a new connection. This completes a pending pairing, and replaces the guest's earlier link."""
        if self._pending_guest is not None and key == self._pending_guest.key:
            try:
                self._complete_pairing(self._pending_guest, hello)
            except (UserError, JoinError) as error:
                logger.error("cannot pair with %s: %s", self._pending_guest.name, error)
            self._pending_guest = None
        if key not in self._pairings:
            self._router.send(routing_id, farewell(Bye(reason="revoked")))
            return

        if key in self._links:
            self._links[key].end(ByeError("replaced"), Bye(reason="replaced"))
        send = partial(self._router.send, routing_id)
        on_message = partial(self._on_message, key, str(hello["Peer-Address"]))
        link = Link(send, self._services, on_message, is_host=True)
        self._links[key] = link
        self._routing_ids[key] = routing_id
        link.ended.add_done_callback(lambda ended: self._on_link_ended(key, link, ended.result()))
        link.receive(hello.buffer)

    def _complete_pairing(self, guest: Party, hello_frame: zmq.Frame) -> None:
        """Store a guest that has redeemed the code, with the permissions for what its first HELLO offers."""
        hello = decode(hello_frame.buffer[NUMBER_BYTES:])
        assert isinstance(hello, Hello)
        pairing = self._store.add("guest", guest.key, guest.name)
        allowed = permissions.VERBS.keys() & hello.services
        self._store.set_allowed(pairing, allowed)
        logger.info("paired with %s", pairing.name)
        for verb in permissions.to_verbs(allowed):
            remedy = f"To forbid that, run: dspark pairings --deny-{verb} {pairing.name}"
            logger.info("%s may %s, and can then change answers. %s", pairing.name, verb, remedy)
        self._sync_pairings(self._store.pairings("guest"))

    def _on_message(self, key: bytes, ip: str, message: Part) -> None:
        name = self._states[key].name
        if isinstance(message, Hello):
            self._states[key] = GuestState(name, key, ip, allowed=self._pairings[key].allowed)
            logger.info("%s has joined from %s", name, ip, extra=logs.event("guest_joined", guest=name))
            self._apply_permissions(key)
            self._send_task(key)
        elif isinstance(message, Status):
            self._states[key] = replace(self._states[key], status=message)
        self._publish_snapshot()

    def _on_link_ended(self, key: bytes, link: Link, error: JoinError) -> None:
        if self._links.get(key) is not link:
            return  # a newer link has replaced it
        del self._links[key]
        del self._routing_ids[key]
        state = self._states.get(key)
        if state is None:
            return  # the pairing has been revoked

        reason = _explain_disconnect(error)
        self._states[key] = GuestState(
            state.name, key, disconnect_reason=reason, last_services=state.last_services, allowed=state.allowed
        )
        # The log groups repeated lines by their cause. `reason` would not do, because it may quote the guest.
        cause = error.reason if isinstance(error, ByeError) else "fault"
        extra = logs.event("guest_left", guest=state.name, cause=cause)
        logger.info("%s is away: %s", state.name, reason, extra=extra)
        self._publish_snapshot()

    def attach(self, key: bytes, local: socket.socket, service: str) -> None:
        if key in self._states and service in self._states[key].services:
            self._links[key].attach(local, service)
        else:
            local.close()

    def set_task(self, task: Task) -> None:
        self.task = task
        for key in self._links:
            self._send_task(key)

    def exclude_from_drafting(self, key: bytes, reason: str | None) -> None:
        self._exclusion_reasons[key] = reason
        if key in self._links:
            self._send_task(key)

    def _send_task(self, key: bytes) -> None:
        task = self.task
        if task is None:
            return
        if reason := self._exclusion_reasons.get(key):
            task = Task(number=0, target=task.target, reason=reason).numbered()
        self._links[key].session.tell(task)

    async def forward(
        self, key: bytes, service: str, listener: socket.socket, admits: Callable[[socket.socket], bool]
    ) -> None:
        def attach_or_close(connection: socket.socket) -> None:
            with ExitStack() as cleanup:
                cleanup.enter_context(connection)
                if key in self._links and admits(connection):
                    self.attach(key, connection, service)
                    cleanup.pop_all()

        listener.listen()
        listener.setblocking(False)
        self._background_tasks.append(asyncio.create_task(_accept_forever(listener, attach_or_close)))
        await asyncio.sleep(0)  # let the task start, so that cancelling it closes the listener


async def _accept_forever(listener: socket.socket, on_connection: Callable[[socket.socket], None]) -> None:
    loop = asyncio.get_running_loop()
    with listener:
        while True:
            try:
                connection, _ = await loop.sock_accept(listener)
            except OSError:  # such as too many open files
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                loop.call_soon(on_connection, connection)  # so that an exception affects only this connection


def _explain_disconnect(error: JoinError) -> str:
    if not isinstance(error, ByeError):
        return str(error)
    explanations = {"leaving": "dspark was stopped there", "version": "it has another release of dspark"}
    return explanations.get(error.reason, "it has lost the link")
