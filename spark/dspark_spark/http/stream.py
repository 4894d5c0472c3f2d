"""Server-sent events: the streamed form of an answer.

Purpose: frames of a generation, and the ASGI response that sends them.
Invariants: a stream ends with the reply's closing or with its failure; the generation is closed whatever happens.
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
    """How a route words its answer: as the events of a stream (b"" for none), or whole."""

    def opening(self) -> bytes: ...

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        """Return the events for a delta that has already been added to `state`, or that only has progress."""
        ...

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        """An event that adds nothing to the answer. A comment would not do: clients' idle timers wait for events."""
        ...

    def closing(self, choices: Sequence[ChoiceState]) -> bytes: ...

    def failure(self, error: ApiError) -> bytes: ...

    def whole(self, choices: Sequence[ChoiceState]) -> object: ...


def event(body: object) -> bytes:
    """One event. JSON has no raw newline, so one `data:` line is enough."""
    return b"data: " + msgspec.json.encode(body) + b"\n\n"


async def frames(
    generation: Generation, reply: ReplyFormat, first: Sequence[Arrival], keepalive_s: float
) -> AsyncIterator[bytes]:
    """Frames of the answer. `first` is what was received before the headers went out, if anything; a heartbeat
    follows whenever nothing was sent for `keepalive_s` seconds."""
    try:
        sent_at = time.monotonic()
        if frame := reply.opening() + b"".join(reply.events(*arrival) for arrival in first):
            yield frame
        while not generation.finished:
            arrival = await generation.next(max(0.0, sent_at + keepalive_s - time.monotonic()))
            if frame := reply.heartbeat(generation.choices) if arrival is None else reply.events(*arrival):
                yield frame
                sent_at = time.monotonic()
    except ApiError as error:
        yield reply.failure(error)
    else:
        yield reply.closing(generation.choices)


def failed_stream(reply: ReplyFormat, error: ApiError) -> Response:
    """A stream that fails as soon as it has begun."""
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
            await self._send_all(send)
        finally:
            await self._generation.aclose()

    async def _send_all(self, send: Send) -> None:
        # Headers go out before the first event, so that a client sees them while the prompt is being read.
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        async for frame in self._events:
            await send({"type": "http.response.body", "body": frame, "more_body": True})
        await send({"type": "http.response.body", "body": b"", "more_body": False})
