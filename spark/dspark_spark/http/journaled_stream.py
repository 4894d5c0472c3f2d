"""Streams an answer to `dspark router` in a form that lets the router resume it on another replica.

Each *frame*, which is the server-sent events of one delta, ends with an *entry*: a line that records the delta. The
router forwards the frames and keeps the entries, the stream's *journal*. If the replica fails, the router sends the
journal to another replica, which replays it. *Notices* are entries that only report a state, such as waiting in the
queue. `requests.router_protocol` defines them all.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence

import msgspec

from dspark_spark.engine.api import QueueState
from dspark_spark.http.generation import Arrival, Generation
from dspark_spark.http.journal import HEARTBEAT, DeltaEntry, ResumeJournal, encode_delta
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.shutdown import SHUTDOWN_CODE
from dspark_spark.http.stream import ReplyFormat
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.router_protocol import END, FAILURE, JOURNAL_HEADER, PING, PING_INTERVAL_S, format_entry

HEADERS = {JOURNAL_HEADER.decode(): "1"}

_ENTRIES_PER_YIELD = 128
"""The number of entries that are replayed before other streams get a turn on the event loop."""
_QUEUE_NOTICES = {
    QueueState.WAITING: router_protocol.WAITING,
    QueueState.DRAINING: router_protocol.DRAINING,
    QueueState.RUNNING: router_protocol.RUNNING,
}


class _ContextTooShortError(ApiError):
    """A resumed stream has reached the end of this replica's context before its original `max_tokens`."""

    def __init__(self) -> None:
        message = "the replica was lost, and the one that took over has too short a context; send the request again"
        super().__init__(502, message, type="api_error", code="replica_lost")


async def replay(generation: Generation, reply: ReplyFormat, entries: Sequence[DeltaEntry | None]) -> None:
    """Restore the state that the choices and the reply had on the earlier replica. The frames are discarded."""
    reply.opening()
    for count, entry in enumerate(entries, 1):
        if entry is None:
            reply.heartbeat(generation.choices)
        else:
            choice = generation.choices[entry.choice_index]
            delta = entry.as_delta()
            choice.add(delta)
            reply.events(choice, delta)
        if count % _ENTRIES_PER_YIELD == 0:
            await asyncio.sleep(0)


async def frames(
    generation: Generation,
    reply: ReplyFormat,
    first_arrivals: Sequence[Arrival],
    keepalive_s: float,
    journal: ResumeJournal,
) -> AsyncIterator[bytes]:
    """Yield the frames of `stream.frames` with their entries, and a ping whenever nothing else is to be sent.

    `first_arrivals` holds the deltas that the caller has already taken from `generation`.
    """
    try:
        opening = b"" if journal.is_resumed else reply.opening() + format_entry(msgspec.json.encode(journal.origin))
        first_frames = b"".join(_format_arrival(reply, arrival, journal) for arrival in first_arrivals)
        yield opening + (first_frames or format_entry(PING))
        heartbeat_at_s = time.monotonic() + keepalive_s
        reported_state = QueueState.RUNNING
        while not generation.finished:
            if generation.queue_state is not reported_state:
                reported_state = generation.queue_state
                yield format_entry(_QUEUE_NOTICES[reported_state])
            arrival = await generation.next(max(0.0, min(PING_INTERVAL_S, heartbeat_at_s - time.monotonic())))
            if arrival is not None:
                frame = _format_arrival(reply, arrival, journal)
                if not frame.startswith(b":"):  # a bare entry is an SSE comment, which the client does not get
                    heartbeat_at_s = time.monotonic() + keepalive_s
                yield frame
            elif time.monotonic() < heartbeat_at_s:
                yield format_entry(PING)
            else:
                heartbeat_at_s = time.monotonic() + keepalive_s
                yield reply.heartbeat(generation.choices) + format_entry(HEARTBEAT)
    except ApiError as error:
        yield _format_failure(reply, error)
    else:
        yield reply.closing(generation.choices) + format_entry(END)


async def start_after_headers(
    generation: Generation, reply: ReplyFormat, settings: EndpointSettings, journal: ResumeJournal
) -> AsyncIterator[bytes]:
    """Start a resumed stream once its response headers have been sent, and yield its frames.

    A request may crash its replica at once. The headers tell the router that the request has reached the engine.
    """
    await asyncio.sleep(0)  # uvloop writes the headers only at the end of an iteration of the event loop
    generation.start(watches_queue=True)
    try:
        first_arrivals = await generation.await_first_token(settings.admission_grace_s)
    except ApiError as error:
        yield format_entry(router_protocol.BUSY) if error.status == 503 else _format_failure(reply, error)
        return
    async for frame in frames(generation, reply, first_arrivals, settings.keepalive_s, journal):
        yield frame


def _format_arrival(reply: ReplyFormat, arrival: Arrival, journal: ResumeJournal) -> bytes:
    """Return the frame of a delta, if it has any, and its entry. Raises ApiError if it would end the answer early."""
    choice, delta = arrival
    if delta.finish_reason == FINISH_LENGTH and choice.index in journal.shortened_choices:
        raise _ContextTooShortError
    frame = reply.events(choice, delta)
    if delta.progress is not None:
        # The router must not count a progress report as a token. Replaying a heartbeat has the same effect on the
        # reply.
        return frame + format_entry(HEARTBEAT)
    return frame + format_entry(encode_delta(choice.index, delta))


def _format_failure(reply: ReplyFormat, error: ApiError) -> bytes:
    """Return the error event of a stream, with the entry that says whether another replica should continue it."""
    is_handover = error.body.error.code == SHUTDOWN_CODE or isinstance(error, _ContextTooShortError)
    if is_handover:
        return reply.failure(error) + format_entry(router_protocol.HANDED_BACK)
    return reply.failure(error) + format_entry(FAILURE if error.status >= 500 else END)
