"""Streams an answer as server-sent events.

Every stream ends with the format's `closing` or `failure` event, and its generation is always closed.
"""

import time
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from dspark_spark.engine.api import Delta
from dspark_spark.http.generation import Arrival, ChoiceState, Generation
from dspark_spark.requests.errors import ApiError

DONE = b"data: [DONE]\n\n"

STREAM_HEADERS = {"Cache-Control": "no-cache", "X-Accel-Buffering": "no"}


class ReplyFormat(Protocol):
    """A route's wire format: the events of a stream (b"" for no event), or the whole response body."""

    def opening(self) -> bytes:
        """Return the events that begin a stream, before any delta."""
        ...

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        """Return the events for a delta that has already been added to `state`, or that only has progress."""
        ...

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        """Return an empty event. An SSE comment would not do, since only events reset clients' idle timers."""
        ...

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        """Return the events that end a stream whose choices have all finished."""
        ...

    def failure(self, error: ApiError) -> bytes:
        """Return the events that end a stream with `error`."""
        ...

    def whole(self, choices: Sequence[ChoiceState]) -> object:
        """Return the response body of an answer that is not streamed."""
        ...


def event(body: object) -> bytes:
    """Encode one server-sent event. JSON has no raw newline, so a single `data:` line is enough."""
    return b"data: " + msgspec.json.encode(body) + b"\n\n"


async def frames(
    generation: Generation, reply: ReplyFormat, first_arrivals: Sequence[Arrival], keepalive_s: float
) -> AsyncIterator[bytes]:
    """Yield the encoded events of an answer, with a heartbeat after every `keepalive_s` of silence.

    `first_arrivals` holds the deltas that arrived before the response headers were sent.
    """
    try:
        last_sent_s = time.monotonic()
        if frame := reply.opening() + b"".join(reply.events(*arrival) for arrival in first_arrivals):
            yield frame
        while not generation.finished:
            arrival = await generation.next(max(0.0, last_sent_s + keepalive_s - time.monotonic()))
            frame = reply.heartbeat(generation.choices) if arrival is None else reply.events(*arrival)
            if frame:
                yield frame
                last_sent_s = time.monotonic()
    except ApiError as error:
        yield reply.failure(error)
    else:
        yield reply.closing(generation.choices)


def failed_stream(reply: ReplyFormat, error: ApiError) -> Response:
    """Return a stream that has only the opening and an error event."""
    return Response(reply.opening() + reply.failure(error), headers=STREAM_HEADERS, media_type=EventStream.media_type)


class EventStream(Response):
    """Sends frames until they end or the request is cancelled; closes the generation in both cases."""

    media_type = "text/event-stream"

    def __init__(self, events: AsyncIterator[bytes], generation: Generation, headers: dict[str, str]) -> None:
        super().__init__(headers=STREAM_HEADERS | headers)
        del self.headers["content-length"]
        self._events = events
        self._generation = generation

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            # Send the headers before the first event, so that the client gets them during the prefill.
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            async for frame in self._events:
                await send({"type": "http.response.body", "body": frame, "more_body": True})
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        finally:
            await self._generation.aclose()
