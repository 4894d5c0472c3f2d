"""The host's end: it admits its guests' keys, holds an invitation open, and gives guests' services local addresses.

Invariants: it listens and announces only while it has a guest's pairing or an invitation; a key is stored only once
its owner has come over the encrypted link; a revoked guest loses its link within a second.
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
from dspark.pairing import codes, discovery, invitation
from dspark.pairing.link import Link, Service
from dspark.pairing.places import Place
from dspark.pairing.sockets import Line, Loop, link_socket
from dspark.pairing.store import Pairing, Store, fingerprint, own_name
from dspark.process import logs
from dspark_proto.join.fields import JoinError, Part
from dspark_proto.join.messages import Bye, Hello, Status
from dspark_proto.join.pairing import Code, Invitation, Party
from dspark_proto.join.session import ByeError, farewell, is_hello
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

LOOK_S = 0.5
ARRIVAL_S = 30.0
"""How long a guest that has proved the code has to come over the link."""


@dataclass(frozen=True, slots=True)
class GuestState:
    """A paired guest. address: where its link comes from, None while it is away. trouble: why its last link ended."""

    name: str
    key: bytes
    address: str | None = None
    services: tuple[str, ...] = ()
    status: Status = field(default_factory=Status)
    round_trip_ms: float | None = None
    trouble: str | None = None
    offers: tuple[str, ...] = ()
    """Its services when it was last here, also before this process began."""


class Host:
    """Its methods and `guests` are for any thread. on_change: called in the links' thread, so it must be quick.

    Raises UserError for a port or a folder that cannot be used.
    """

    def __init__(
        self,
        store: Store,
        place: Place,
        services: Mapping[str, Service],
        on_change: Callable[[], None] = lambda: None,
        *,
        invite: bool = False,
    ) -> None:
        self.place = place
        self._loop = Loop()
        self._door = _Door(store, place, services, on_change)
        try:
            self._loop.run(self._door.open(invite))
        except BaseException:
            self.close()
            raise

    @property
    def guests(self) -> tuple[GuestState, ...]:
        return self._door.shown

    @property
    def code(self) -> Code | None:
        """Of the invitation, while it is open."""
        return self._door.code

    @property
    def task(self) -> Task | None:
        return self._door.task

    def set_task(self, task: Task) -> None:
        """For all guests, now and when they come."""
        self._loop.call(self._door.set_task, task)

    def excuse(self, key: bytes, reason: str) -> None:
        """In place of later tasks, this guest is told why it has nothing to draft."""
        self._loop.call(self._door.excused.update, {key: reason})

    def forward(
        self, key: bytes, service: str, listener: socket.socket, admits: Callable[[socket.socket], bool]
    ) -> None:
        """Join each connection to `listener` that it `admits` to a guest's service. While that is away they end."""
        self._loop.run(self._door.forward(key, service, listener, admits))

    def open(self, key: bytes, service: str) -> socket.socket:
        """A stream to a guest's service, with no port that others could reach. It ends at once while that is away."""
        own, far = socket.socketpair()
        self._loop.call(self._door.attach, key, far, service)
        return own

    def endpoint_for(self, key: bytes, service: str) -> str:
        """`forward` from a new address that a verifier can dial, as it dials a worker of its own."""
        name = f"dspark-{secrets.token_hex(6)}"
        listener = socket.socket(system.UNIX if system.IS_LINUX else socket.AF_INET)
        listener.bind(f"\0{name}" if system.IS_LINUX else ("127.0.0.1", 0))
        self.forward(key, service, listener, lambda connected: True)
        return f"plain+ipc://@{name}" if system.IS_LINUX else f"plain+tcp://127.0.0.1:{listener.getsockname()[1]}"

    def close(self) -> None:
        self._loop.close()


class _Door:
    def __init__(
        self, store: Store, place: Place, services: Mapping[str, Service], on_change: Callable[[], None]
    ) -> None:
        self.shown: tuple[GuestState, ...] = ()
        self._store = store
        self._place = place
        self._services = services
        self._on_change = on_change
        self._pairings: dict[bytes, Pairing] = {}
        self._states: dict[bytes, GuestState] = {}
        self._links: dict[bytes, tuple[bytes, Link]] = {}
        """By key, with the connection's routing id."""
        self._invitation: Invitation | None = None
        self._arriving: Party | None = None
        self.task: Task | None = None
        self.excused: dict[bytes, str] = {}
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def code(self) -> Code | None:
        held = self._invitation
        return held.code if held is not None and held.is_open(time.time()) else None

    async def open(self, invite: bool) -> None:
        public, secret = self._store.keys
        self._follow(self._store.pairings("guest"))
        context = zmq.Context()
        self._gate = Line(context.socket(zmq.REP), self._admit)
        self._gate.socket.bind("inproc://zeromq.zap.01")
        self._line = Line(link_socket(context, zmq.ROUTER, secret, ipv6=":" in self._place.host), self._receive)
        self._line.socket.curve_server = True
        self._line.socket.router_mandatory = True
        try:
            self._line.socket.bind(self._place.endpoint)
            if invite:
                self._invitation = Invitation(codes.new_code(), Party(public, own_name()), time.time())
                server = await invitation.listen(self._invitation, self._place, self._guessed)
                self._tasks.append(asyncio.create_task(self._hold(server)))
        except (OSError, zmq.ZMQError) as error:
            self._shut(context)
            is_taken = error.errno in (errno.EADDRINUSE, zmq.EADDRINUSE)
            remedy = "end the program that has it or the next port" if is_taken else "give an address of this machine"
            raise UserError(f"--join-listen {self._place}: {error.strerror}: {remedy}, or give another") from None
        self._tasks.append(asyncio.create_task(self._run(context)))
        await asyncio.sleep(0)  # a task that is cancelled before its first step cleans nothing up

    async def _run(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        announcing = None
        if not self._place.is_local:
            announcing = asyncio.create_task(discovery.announce(self._place, self._properties))
        try:
            while self._pairings or self._invitation:
                await asyncio.sleep(LOOK_S)
                try:
                    self._follow(self._store.pairings("guest"))
                except UserError:  # it may pass, and meanwhile revoking must work
                    self._follow(filter(self._store.has, self._pairings.values()))
            logger.info("no machine is paired or invited, so %s is closed", self._place)
            if announcing is not None:
                announcing.cancel()
        finally:
            self._shut(context)

    def _shut(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        for _, link in list(self._links.values()):
            link.end(ByeError("leaving"), Bye(reason="leaving"))
        self._line.close()
        self._gate.close()
        context.term()

    def _properties(self) -> dict[str, str]:
        invited = {"invitation": str(code.number)} if (code := self.code) else {}
        return {"key": fingerprint(self._store.keys[0])} | invited

    async def _hold(self, server: asyncio.Server) -> None:
        """The invitation's port, while its code is good."""
        try:
            while self.code is not None:
                await asyncio.sleep(0.1)
        finally:
            server.close()
        assert self._invitation is not None
        guest = self._invitation.guest
        until = time.monotonic() + ARRIVAL_S
        while self._arriving is not None and time.monotonic() < until:
            await asyncio.sleep(0.1)
        if guest is None or self._arriving is not None:
            why = "its tries are used up" if self._invitation.is_worn else "it is ten minutes old"
            why = f"{guest.name} has used it, and has not reached port {self._place.port}" if guest else why
            logger.warning("the invitation has ended without a pairing, because %s: start again for a new code", why)
        self._invitation = self._arriving = None

    def _guessed(self, address: str) -> None:
        assert self._invitation is not None
        self._arriving = self._invitation.guest
        if self._arriving is None:
            logger.warning("%s gave a wrong code (tries left: %d)", address, self._invitation.tries)

    def _follow(self, pairings: Iterable[Pairing]) -> None:
        self._pairings = {one.public_key: one for one in pairings}
        for key in self._states.keys() - self._pairings.keys():
            logger.info("the pairing with %s is revoked", self._states.pop(key).name)
            if key in self._links:
                self._links[key][1].end(ByeError("revoked"), Bye(reason="revoked"))
        for key, pairing in self._pairings.items():
            session = self._links[key][1].session if key in self._links else None
            round_trip_ms = 1000 * session.round_trip_s if session and session.round_trip_s is not None else None
            state = self._states.get(key) or GuestState(pairing.name, key)
            self._states[key] = replace(state, round_trip_ms=round_trip_ms, offers=pairing.offers)
        self._show()

    def _show(self) -> None:
        before = self.shown
        self.shown = tuple(self._states.values())
        if before != self.shown:
            asyncio.get_running_loop().call_soon(self._on_change)  # what it raises is then logged, and ends nothing

    def _admit(self, request: list[zmq.Frame]) -> None:
        """ZeroMQ's question whether a key may connect (RFC 27). The user id lets each frame tell its sender's key."""
        version, number, _, address, _, _, key = (part.bytes for part in request)
        if key in self._pairings or (self._arriving is not None and key == self._arriving.key):
            self._gate.send(version, number, b"200", b"", key.hex().encode(), b"")
        else:
            extra = logs.event("refused", cause="unpaired")
            logger.info("a machine at %s is not paired, and is refused", address.decode(), extra=extra)
            self._gate.send(version, number, b"400", b"", b"", b"")

    def _receive(self, parts: list[zmq.Frame]) -> None:
        route = parts[0].bytes
        frame = parts[-1]
        key = bytes.fromhex(str(frame["User-Id"]))
        held, link = self._links.get(key, (b"", None))
        if link is not None and held == route:
            link.take(frame.buffer)
        elif is_hello(frame.buffer):
            self._greet(key, route, frame)
        else:  # of a link that has ended here
            self._line.send(route, farewell(Bye(reason="fault" if key in self._pairings else "revoked")))

    def _greet(self, key: bytes, route: bytes, frame: zmq.Frame) -> None:
        if self._arriving is not None and key == self._arriving.key:
            try:
                logger.info("paired with %s", self._store.add("guest", key, self._arriving.name).name)
                self._follow(self._store.pairings("guest"))
            except UserError as error:
                logger.error("%s", error)
            self._arriving = None
        if key not in self._pairings:
            self._line.send(route, farewell(Bye(reason="revoked")))
            return
        if key in self._links:
            self._links[key][1].end(ByeError("replaced"), Bye(reason="replaced"))
        heard = partial(self._heard, key, str(frame["Peer-Address"]))
        link = Link(partial(self._line.send, route), self._services, heard, is_host=True)
        self._links[key] = route, link
        link.ended.add_done_callback(lambda ended: self._left(key, link, ended.result()))
        link.take(frame.buffer)

    def _heard(self, key: bytes, address: str, message: Part) -> None:
        name = self._states[key].name
        if isinstance(message, Hello):
            self._states[key] = GuestState(name, key, address, message.services, offers=message.services)
            if self._pairings[key].offers != message.services:
                with suppress(UserError):  # the next start then only does not wait for a lender
                    self._store.update(self._pairings[key].model_copy(update={"offers": message.services}))
            logger.info("%s has joined from %s", name, address, extra=logs.event("guest_joined", guest=name))
            self._tell_task(key)
        elif isinstance(message, Status):
            self._states[key] = replace(self._states[key], status=message)
        self._show()

    def _left(self, key: bytes, link: Link, reason: JoinError) -> None:
        if key not in self._links or self._links[key][1] is not link:
            return
        del self._links[key]
        if state := self._states.get(key):
            words = {"leaving": "dspark was stopped there", "version": "it has another release of dspark"}
            why = words.get(reason.reason, "it has lost the link") if isinstance(reason, ByeError) else str(reason)
            self._states[key] = GuestState(state.name, key, trouble=why, offers=state.offers)
            cause = reason.reason if isinstance(reason, ByeError) else "fault"  # `why` may quote the guest
            extra = logs.event("guest_left", guest=state.name, cause=cause)
            logger.info("%s is away: %s", state.name, why, extra=extra)
            self._show()

    def attach(self, key: bytes, local: socket.socket, service: str) -> None:
        if key in self._links:
            self._links[key][1].attach(local, service)
        else:
            local.close()

    def set_task(self, task: Task) -> None:
        self.task = task
        for key in self._links:
            self._tell_task(key)

    def _tell_task(self, key: bytes) -> None:
        if (task := self.task) is not None:
            if reason := self.excused.get(key):
                task = Task(number=0, target=task.target, reason=reason).numbered()
            self._links[key][1].session.tell(task)

    async def forward(
        self, key: bytes, service: str, listener: socket.socket, admits: Callable[[socket.socket], bool]
    ) -> None:
        def take(connected: socket.socket) -> None:
            with ExitStack() as refusing:
                refusing.enter_context(connected)
                if key in self._links and admits(connected):
                    self._links[key][1].attach(connected, service)
                    refusing.pop_all()

        async def accept() -> None:
            with listener:
                while True:
                    try:
                        connected, _ = await asyncio.get_running_loop().sock_accept(listener)
                    except OSError:  # such as too many open files
                        await asyncio.sleep(LOOK_S)
                    else:
                        asyncio.get_running_loop().call_soon(take, connected)  # an error costs that connection alone

        listener.listen()
        listener.setblocking(False)
        self._tasks.append(asyncio.create_task(accept()))
        await asyncio.sleep(0)
