"""The form of a stream that the router's relay gets, in which every frame ends with an entry of the journal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence

import msgspec

from dspark_spark.http.generation import Arrival, Generation
from dspark_spark.http.journal import HEARTBEAT, DeltaEntry, Journal, encode_delta
from dspark_spark.http.stream import Reply
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.relay_protocol import END, FAILURE, JOURNAL_HEADER, PING, PING_INTERVAL_S, format_entry

HEADERS = {JOURNAL_HEADER.decode(): "1"}

_ENTRIES_PER_TURN = 128
"""The number of entries that are replayed before other streams get a turn on the event loop."""


async def replay(generation: Generation, reply: Reply, entries: Sequence[DeltaEntry | None]) -> None:
    """Bring the choices and the reply to the state that they had on the earlier replica. The client has the frames."""
    reply.opening()
    for count, entry in enumerate(entries, 1):
        if entry is None:
            reply.heartbeat(generation.choices)
        else:
            choice = generation.choices[entry.choice_index]
            delta = entry.as_delta()
            choice.add(delta)
            reply.events(choice, delta)
        if count % _ENTRIES_PER_TURN == 0:
            await asyncio.sleep(0)


async def frames(
    generation: Generation, reply: Reply, first: Sequence[Arrival], keepalive_s: float, journal: Journal
) -> AsyncIterator[bytes]:
    """Yield the frames of `stream.frames` with their entries, and a ping whenever nothing else is to be sent."""
    try:
        opening = b"" if journal.is_resumed else reply.opening() + format_entry(msgspec.json.encode(journal.origin))
        first_frames = b"".join(_add_entry(reply.events(*arrival), arrival) for arrival in first)
        yield opening + (first_frames or format_entry(PING))
        heartbeat_at_s = time.monotonic() + keepalive_s
        while not generation.finished:
            arrival = await generation.next(max(0.0, min(PING_INTERVAL_S, heartbeat_at_s - time.monotonic())))
            if arrival is not None:
                if frame := reply.events(*arrival):
                    heartbeat_at_s = time.monotonic() + keepalive_s
                yield _add_entry(frame, arrival)
            elif time.monotonic() < heartbeat_at_s:
                yield format_entry(PING)
            else:
                heartbeat_at_s = time.monotonic() + keepalive_s
                yield reply.heartbeat(generation.choices) + format_entry(HEARTBEAT)
    except ApiError as error:
        yield reply.failure(error) + format_entry(FAILURE if error.status >= 500 else END)
    else:
        yield reply.closing(generation.choices) + format_entry(END)


def _add_entry(frame: bytes, arrival: Arrival) -> bytes:
    choice, delta = arrival
    if delta.progress is not None:
        # The relay must not count it as a token. Like a heartbeat, it can only give a chat's first choice its role.
        return frame + format_entry(HEARTBEAT)
    return frame + format_entry(encode_delta(choice.index, delta))
