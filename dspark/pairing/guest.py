"""The guest's end: it pairs with a code, and then dials its host whenever it has no link.

It tries the address that the user gave, the one that answered last, and every hint of mDNS, all at once. Only the host
can finish CURVE's handshake for the host's key, so a false hint costs one connection and nothing else.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import zmq

from dspark.errors import UserError
from dspark.pairing import discovery
from dspark.pairing.invitation import Applicant
from dspark.pairing.link import Link, Service
from dspark.pairing.places import Place, read_place
from dspark.pairing.sockets import Line, Loop, link_socket
from dspark.pairing.store import Pairing, Store, fingerprint, own_name
from dspark_proto.join.fields import JoinError, Part
from dspark_proto.join.messages import Bye, Hello, Status
from dspark_proto.join.pairing import Code, Party
from dspark_proto.join.session import ByeError
from dspark_proto.join.task import Task
from dspark_proto.transports.dialer import has_name

logger = logging.getLogger(__name__)

SEARCH_S, OTHERS_S = 10.0, 2.0
"""How long a code's host is looked for, and how much longer after one has refused, in case that was an impostor."""
DIAL_S = 3.0
PAUSE_S = 0.5
FIRST_LINK_S = 15.0
RIVAL_S = 60.0
"""To be replaced twice within it means another process. Once may be a late HELLO of this one's earlier connection."""
_NEVER_MS = 10**9
"""Told never to connect again, ZeroMQ would drop what has come and is not yet read, such as a BYE."""
_AGAIN = "run `dspark serve --invite` there, and `dspark join CODE` here"


@dataclass(frozen=True, slots=True)
class Linked:
    """A link is up. is_new: it is the one that has made the pairing."""

    name: str
    place: Place
    is_new: bool = False


@dataclass(frozen=True, slots=True)
class Away:
    """There is no link. It is told when the reason changes."""

    name: str
    reason: str


Event = Linked | Away | Task | UserError
"""After a UserError the guest has given up."""


class Guest:
    """Its methods are for any thread. on_event: called in the link's thread, so it must be quick."""

    def __init__(self, store: Store, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self._dialer = _Dialer(store, services, on_event)
        self._loop = Loop()

    def start(self, host: Pairing | Code, typed: Place | None) -> None:
        """Pair if a code is given, and keep a link from then on."""
        self._loop.call(self._dialer.start, host, typed)

    def tell(self, status: Status) -> None:
        """The host gets it now, and at the start of each later link."""
        self._loop.call(self._dialer.tell, status)

    def open(self, service: str, digest: bytes | None = None, offset: int = 0) -> socket.socket:
        """A stream from the host. It ends early if the link does, or if the host refuses it."""
        own, far = socket.socketpair()
        self._loop.call(self._dialer.attach, far, service, digest, offset)
        return own

    @property
    def round_trip_ms(self) -> float | None:
        link = self._dialer.link
        return None if link is None or link.session.round_trip_s is None else 1000 * link.session.round_trip_s

    def close(self) -> None:
        self._loop.close()


class _Dialer:
    def __init__(self, store: Store, services: Mapping[str, Service], on_event: Callable[[Event], None]) -> None:
        self.link: Link | None = None
        self._store = store
        self._services = services
        self._on_event = on_event
        self._own = Party(store.keys[0], own_name())
        self._status = Status()
        self._pairing: Pairing | None = None
        self._trouble: str | None = None
        self._calls: list[_Call] = []
        self._replaced_s = -math.inf

    def start(self, host: Pairing | Code, typed: Place | None) -> None:
        self._running = asyncio.create_task(self._run(host, typed))

    def tell(self, status: Status) -> None:
        self._status = status
        if self.link is not None:
            self.link.session.tell(status)

    def attach(self, local: socket.socket, service: str, digest: bytes | None, offset: int) -> None:
        if self.link is None:
            local.close()
        else:
            self.link.attach(local, service, digest, offset)

    async def _run(self, host: Pairing | Code, typed: Place | None) -> None:
        self._context = zmq.Context()
        try:
            if isinstance(host, Code):
                party, reached = await self._pair(host, typed)
                await self._stay(party, typed, reached)
            else:
                self._pairing = host
                typed = typed or (read_place(host.typed) if host.typed else None)
                await self._stay(Party(host.public_key, host.name), typed, host.reached and read_place(host.reached))
        except UserError as error:
            self._on_event(error)
        except Exception as error:  # nobody else would see it, and the command would wait for ever
            self._on_event(UserError(f"the link has failed: {error!r}"))
            raise
        finally:
            for call in self._calls:
                call.close()
            self._context.destroy()  # `term` would wait for ever for a socket of a call that was half made

    async def _pair(self, code: Code, typed: Place | None) -> tuple[Party, Place]:
        applicant = Applicant(code, self._own)
        until = time.monotonic() + SEARCH_S
        async with _hints("invitation", str(code.number), is_wanted=typed is None) as hints:
            while time.monotonic() < until:
                for place in [typed] if typed else list(hints):
                    if party := await applicant.apply(place):
                        return party, place
                if typed:
                    break
                until = min(until, time.monotonic() + OTHERS_S) if applicant.was_answered else until
                await asyncio.sleep(0.1)
        unseen = (
            f"no machine nearby has a code that begins with {code.number}. A code is good once, and for ten minutes. "
            f"If this one is fresh, the network hides announcements: run `dspark join HOST {code}`"
        )
        raise UserError(applicant.trouble or unseen)

    async def _stay(self, host: Party, typed: Place | None, reached: Place | str | None) -> None:
        """Raises UserError."""
        until = time.monotonic() + FIRST_LINK_S
        while True:
            known = [place for place in (typed, reached) if isinstance(place, Place)]
            is_near = bool(known) and known[0].is_local
            async with _hints("key", fingerprint(host.key), is_wanted=not is_near) as hints:
                while not (call := await self._dial(host, [*known, *hints])):
                    if self._pairing is None and time.monotonic() > until:
                        raise UserError(f"the code is right, but {reached} does not answer: let that TCP port in there")
                    self._check_pairing()
                    await asyncio.sleep(PAUSE_S)
            reached = call.place
            try:
                reason = await self._converse(host, call, typed)
            finally:
                call.close()
            self._lost(host, reason)
            if self._pairing is None and time.monotonic() > until:
                raise UserError(f"the code is right, but the link to {reached} fails: {reason}")
            await asyncio.sleep(PAUSE_S)

    async def _dial(self, host: Party, places: list[Place]) -> _Call | None:
        """The first of them that has the host's key."""
        calls = self._calls
        chosen = None
        calls.clear()
        try:
            calls.extend(_Call(self._context, self._store.keys, host.key, place) for place in dict.fromkeys(places))
            with suppress(TimeoutError):
                for settled in asyncio.as_completed([call.outcome for call in calls], timeout=DIAL_S):
                    if chosen := await settled:
                        return chosen
        finally:
            for call in calls:
                if call is not chosen:
                    call.close()
        # A refusal is not encrypted, so anybody could have sent it, and the pairing stays.
        is_refused = any(call.is_refused for call in calls)
        self._away(host, f"it does not know this machine any more: {_AGAIN}" if is_refused else None)
        return None

    async def _converse(self, host: Party, call: _Call, typed: Place | None) -> JoinError:
        def heard(message: Part) -> None:
            if isinstance(message, Task):
                self._on_event(message)
            elif isinstance(message, Hello):
                self.link = link
                self._trouble = None
                link.session.tell(self._status)
                self._greeted(host, call.place, typed)

        link = call.link = Link(call.line.send, self._services, heard, is_host=False)
        try:
            while not link.ended.done():
                await asyncio.wait([link.ended], timeout=PAUSE_S)
                self._check_pairing()
            return link.ended.result()
        finally:
            self.link = None
            link.end(ByeError("leaving"), Bye(reason="leaving"))

    def _greeted(self, host: Party, place: Place, typed: Place | None) -> None:
        """Only now is a new pairing stored: the host has done the same."""
        is_new = self._pairing is None
        try:
            pairing = self._pairing or self._store.add("host", host.key, host.name)
        except UserError as error:
            self._on_event(error)
            return
        self._pairing = pairing.model_copy(update={"reached": str(place), "typed": typed and str(typed)})
        try:
            if self._pairing != pairing:
                self._store.update(self._pairing)
        except UserError as error:
            logger.warning("the address of %s is not kept for the next start: %s", pairing.name, error)
        self._on_event(Linked(pairing.name, place, is_new))

    def _check_pairing(self) -> None:
        if self._pairing is not None and not self._store.has(self._pairing):
            raise UserError(f"the pairing with {self._pairing.name} is revoked on this machine")

    def _lost(self, host: Party, error: JoinError) -> None:
        reason = error.reason if isinstance(error, ByeError) else None
        if reason == "revoked" and self._pairing is not None:
            self._store.revoke(self._pairing)
        if reason == "replaced":
            before_s = self._replaced_s
            self._replaced_s = time.monotonic()
            reason = reason if self._replaced_s - before_s < RIVAL_S else "fault"
        final = {
            "revoked": f"{host.name} has revoked the pairing: to pair again, {_AGAIN}",
            "replaced": f"another `dspark join` with this machine's key has joined {host.name}: run only one",
            "version": f"{host.name} has another release of dspark: install the same on both machines",
        }
        if reason in final:
            raise UserError(final[reason])
        self._away(
            host, {"leaving": "dspark was stopped there", "fault": "it has lost the link"}.get(reason or "", str(error))
        )

    def _away(self, host: Party, reason: str | None) -> None:
        """reason: None if nobody has answered, which is no news after a link has ended."""
        reason = reason or self._trouble or "it does not answer: start `dspark serve` there"
        if reason != self._trouble:
            self._trouble = reason
            self._on_event(Away(self._pairing.name if self._pairing else host.name, reason))


class _Call:
    """One connection. ZeroMQ must not make another by itself, which would put a gap into the streams."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], keys: tuple[bytes, bytes], host_key: bytes, place: Place
    ) -> None:
        self.place = place
        self.is_refused = False
        self.link: Link | None = None
        self.outcome: asyncio.Future[_Call | None] = asyncio.get_running_loop().create_future()
        dealer = link_socket(context, zmq.DEALER, keys[1], ipv6=False)
        dealer.curve_publickey = keys[0]
        dealer.curve_serverkey = host_key
        dealer.reconnect_ivl = _NEVER_MS
        ends = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_FAILED_AUTH
        watch = dealer.get_monitor_socket(
            ends | zmq.EVENT_HANDSHAKE_SUCCEEDED, f"inproc://watch-{secrets.token_hex(8)}"
        )
        self.line, self._watch = Line(dealer, self._receive), Line(watch, self._observe)
        self._connecting = asyncio.create_task(self._connect(place))

    async def _connect(self, place: Place) -> None:
        try:
            if has_name(place.endpoint):  # ZeroMQ would look it up in the one thread that all calls need
                found = await asyncio.get_running_loop().getaddrinfo(place.host, None)
                place = Place(str(min(found, key=lambda one: one[0] != socket.AF_INET)[4][0]), place.port)
            self.line.socket.ipv6 = ":" in place.host
            self.line.socket.connect(place.endpoint)
        except (OSError, UnicodeError, zmq.ZMQError):
            self.outcome.set_result(None)

    def _receive(self, parts: list[zmq.Frame]) -> None:
        if self.link is not None:
            self.link.take(parts[-1].buffer)

    def _observe(self, parts: list[zmq.Frame]) -> None:
        event = int.from_bytes(parts[0].bytes[:2], sys.byteorder)
        self.is_refused |= event == zmq.EVENT_HANDSHAKE_FAILED_AUTH
        if not self.outcome.done():
            self.outcome.set_result(self if event == zmq.EVENT_HANDSHAKE_SUCCEEDED else None)
        elif self.link is not None:  # a BYE may still wait to be read
            asyncio.get_running_loop().call_later(0.1, self.link.end, JoinError("the connection has ended"))

    def close(self) -> None:
        if self.line.socket.closed:
            return
        self._connecting.cancel()
        self.line.socket.monitor(None, 0)  # an event for a monitor that is closed would block the library for ever
        self.line.close()
        self._watch.close()


@asynccontextmanager
async def _hints(key: str, value: str, *, is_wanted: bool) -> AsyncIterator[list[Place]]:
    hints: list[Place] = []
    searching = [asyncio.create_task(discovery.search(key, value, hints))] if is_wanted else []
    try:
        yield hints
    finally:
        for task in searching:
            task.cancel()
        await asyncio.gather(*searching, return_exceptions=True)
