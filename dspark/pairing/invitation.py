"""The pairing exchange over TCP, for both ends. Each frame has its length before it, in two bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing, suppress

from dspark.errors import UserError
from dspark.pairing.places import Place
from dspark_proto.join import pairing
from dspark_proto.join.fields import JoinError
from dspark_proto.join.pairing import Code, Invitation, Party, RefusedError

ATTEMPT_S = 10.0
CONNECT_S = 3.0
ATTEMPTS_MAX = 4
"""At once from one address. Each costs the host some milliseconds of arithmetic."""
_BROKEN = (OSError, EOFError, JoinError)  # a timeout is an OSError
_AGAIN = "start `dspark serve --invite` again for a new one"


async def _read(reader: asyncio.StreamReader) -> bytes:
    if (size := int.from_bytes(await reader.readexactly(2), "little")) > pairing.FRAME_BYTES_MAX:
        raise JoinError(f"a frame of {size} bytes")
    return await reader.readexactly(size)


def _write(writer: asyncio.StreamWriter, frame: bytes) -> None:
    writer.write(len(frame).to_bytes(2, "little") + frame)


async def listen(invitation: Invitation, place: Place, on_guess: Callable[[str], None]) -> asyncio.Server:
    """on_guess: told the address of whoever has used a try, right or wrong. Raises OSError."""
    under_way: list[str] = []

    async def attend(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        address = (writer.get_extra_info("peername") or ("",))[0]
        attempt = pairing.Host(invitation)
        under_way.append(address)
        with closing(writer), suppress(*_BROKEN):
            async with asyncio.timeout(ATTEMPT_S):
                while not attempt.is_over and under_way.count(address) <= ATTEMPTS_MAX:
                    frame, tries = await _read(reader), invitation.tries
                    _write(writer, attempt.answer(frame, time.time()))
                    if invitation.tries < tries:
                        on_guess(address)
        under_way.remove(address)

    # asyncio would take "::" for IPv6 alone, where ZeroMQ takes it for both.
    return await asyncio.start_server(attend, None if place.host == "::" else place.host, place.invitation_port)


class Applicant:
    """Tries a code at one place after the other. Every place may be an impostor, which gets one guess for each try."""

    def __init__(self, code: Code, own: Party) -> None:
        self.trouble: str | None = None
        self._code = code
        self._own = own
        self._tries = pairing.TRIES
        self._done: set[Place] = set()
        self._hosts: set[bytes] = set()

    async def apply(self, place: Place) -> Party | None:
        """The host, or None and the `trouble`. Raises UserError when the tries are used up."""
        if place in self._done:
            return None
        try:
            async with asyncio.timeout(CONNECT_S):
                reader, writer = await asyncio.open_connection(place.host, place.invitation_port)
        except OSError as error:
            if not self._done:  # what a host has said is of more use
                self.trouble = _unreached(place, error)
            return None
        self._done.add(place)
        try:
            with closing(writer):
                async with asyncio.timeout(ATTEMPT_S):
                    return await self._exchange(reader, writer)
        except RefusedError as error:
            self.trouble = _refused(place, error)
        except _BROKEN as error:
            why = error if isinstance(error, JoinError) else "it broke off"
            self.trouble = f"{place.host} does not answer as a dspark with this code would ({why}): {_AGAIN}"
        if not self._tries:
            raise UserError(self.trouble)
        return None

    @property
    def was_answered(self) -> bool:
        return bool(self._done)

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Party | None:
        attempt = pairing.Guest(self._code, self._own)
        _write(writer, attempt.knock)
        offer = await _read(reader)
        if (key := pairing.offerer(offer).key) in self._hosts:
            return None  # at another of its addresses, a wrong code would cost a second try
        self._hosts.add(key)
        self._tries -= 1
        _write(writer, attempt.prove(offer))
        return attempt.confirmed(await _read(reader))


def _unreached(place: Place, error: OSError) -> str:
    if isinstance(error, ConnectionRefusedError):
        return f"{place.host} has no open invitation. A code is good once, and for ten minutes: {_AGAIN}"
    why = error.strerror or "no answer"
    return f"{place.host}: {why}: check the address, and let TCP ports {place.port} and {place.port + 1} in there"


def _refused(place: Place, error: RefusedError) -> str:
    left = error.refusal.tries
    return {
        "version": f"{place.host} has another release of dspark: install the same on both machines",
        "number": f"{place.host} has a code with another number: compare it with that machine's screen",
        "closed": f"the code is used or too old: {_AGAIN}",
        "code": f"{place.host} has another code, or something on the way changes what is sent: "
        + (f"compare it with that machine's screen (tries left: {left})" if left else _AGAIN),
    }[error.refusal.reason]
