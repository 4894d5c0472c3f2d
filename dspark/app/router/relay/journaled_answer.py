"""Passes the frames of a stream with a journal on to its client, from one replica after another.

A stream leaves a replica that is gone, or that has given up. It also looks for another one while its replica is silent,
which may only be slow, and while it waits in the queue of a replica that drains. In those two cases it keeps listening,
and stays if its own replica goes on first, or if no other takes it.
"""

import asyncio
import logging
from contextlib import suppress

from starlette.types import Send

from dspark.app.forwarding.exchange import Exchange
from dspark.app.router.relay.loss_guard import Loss, LossGuard
from dspark.app.router.relay.outgoing_request import KEEPALIVE_COMMENT, OutgoingRequest
from dspark.app.router.relay.replica_search import Answer, ReplicaSearch
from dspark.app.router.relay.stream_metrics import LossReason, MoveCause
from dspark_spark.requests import relay_protocol

logger = logging.getLogger(__name__)

_PING_LINE = relay_protocol.format_entry(relay_protocol.PING)
_CAUSE_WORDS = {
    MoveCause.GONE: "has gone",
    MoveCause.FAILED: "has failed",
    MoveCause.SILENT: "is silent",
    MoveCause.HANDED_BACK: "has handed it back",
}


class JournaledAnswer:
    """The body of an answer whose headers the client has got from `exchange`. `close` must be called."""

    def __init__(self, request: OutgoingRequest, guard: LossGuard, exchange: Exchange, send: Send) -> None:
        self._request = request
        self._held = request.held
        self._guard = guard
        self._exchange = exchange
        self._send = send
        exchange.max_silence_s = request.relay.max_silence_s

    def close(self) -> None:
        self._exchange.close()

    async def pass_on(self) -> bytes | LossReason:
        """Send all frames but the last ones, and return those. If the stream is lost, return why."""
        held = self._held
        data = b""
        while True:
            with suppress(OSError):
                while held.failure is None and (data := data or await self._read()):
                    frames = held.take(data)
                    data = b""
                    if held.has_ended:
                        return frames
                    if frames:
                        await self._send({"type": "http.response.body", "body": frames, "more_body": True})
            self._exchange.close()  # the router counts it as a request of that replica
            found = await self._leave_lost_replica()
            if isinstance(found, LossReason):
                return found
            data = found

    async def _read(self) -> bytes:
        """Return more of the answer, which may come from another replica, or b"" at its end. Raises OSError."""
        while True:
            is_offered_back = self._held.queue_notice == relay_protocol.DRAINING
            if is_offered_back and (data := await self._try_to_leave(MoveCause.HANDED_BACK, Loss.PLANNED)) is not None:
                return data
            with suppress(TimeoutError):
                return await self._exchange.read()
            if (data := await self._try_to_leave(MoveCause.SILENT, self._classify_crash())) is not None:
                return data

    async def _leave_lost_replica(self) -> bytes | LossReason:
        """Move the stream, and return what has been read from its next replica, or why it has none."""
        held = self._held
        if held.is_handed_back:
            cause = MoveCause.HANDED_BACK
            loss = Loss.PLANNED
        else:
            cause = MoveCause.GONE if held.failure is None else MoveCause.FAILED
            loss = self._classify_crash()
        if not self._guard.count(loss, held.delta_count):
            return LossReason.SUSPECTED
        # A replica drops a client that stops reading, which frees its place for another request of that caller.
        may_be_dropped = cause is MoveCause.GONE and self._exchange.has_paused
        found = await self._search(ReplicaSearch(self._request, self._guard, self._exchange, is_limited=may_be_dropped))
        return found if isinstance(found, LossReason) else self._move_to(found, cause)

    async def _try_to_leave(self, cause: MoveCause, loss: Loss) -> bytes | None:
        """Return the next data of this replica or of another, or None if no other takes the stream. Raises OSError."""
        if not self._guard.would_allow(loss, self._held.delta_count):
            return None
        listening = asyncio.create_task(self._read_news())
        try:
            found = await self._search(ReplicaSearch(self._request, self._guard, self._exchange), listening)
            if isinstance(found, Answer):
                self._guard.count(loss, self._held.delta_count)
                return self._move_to(found, cause)
        finally:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
        return None if listening.cancelled() else listening.result()

    async def _read_news(self) -> bytes:
        """Wait for data from the present replica. The pings of one that drains are no reason to stay."""
        while True:
            with suppress(TimeoutError):
                data = await self._exchange.read()
                if data != _PING_LINE or self._held.queue_notice != relay_protocol.DRAINING:
                    return data

    async def _search(self, search: ReplicaSearch, *rivals: asyncio.Task[bytes]) -> Answer | LossReason:
        """Run a search, and keep the client's connection alive. Give it up as soon as one of the `rivals` ends."""
        searching = asyncio.create_task(search.run())
        tasks: list[asyncio.Task[object]] = [searching, *rivals]
        try:
            while not any(task.done() for task in tasks):
                keepalive_s = self._request.relay.keepalive_s
                done, _ = await asyncio.wait(tasks, timeout=keepalive_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    await self._send({"type": "http.response.body", "body": KEEPALIVE_COMMENT, "more_body": True})
        except BaseException:
            if searching.done() and isinstance(unused := searching.result(), Answer):
                unused.exchange.close()
            raise
        finally:
            searching.cancel()
        return searching.result() if searching.done() else LossReason.NO_REPLICA

    def _classify_crash(self) -> Loss:
        return Loss.WHILE_RUNNING if self._held.queue_notice == relay_protocol.RUNNING else Loss.WHILE_WAITING

    def _move_to(self, answer: Answer, cause: MoveCause) -> bytes:
        """Continue with another replica's answer, and return what has been read of it."""
        relay = self._request.relay
        self._exchange.close()
        self._exchange = answer.exchange
        self._exchange.max_silence_s = relay.max_silence_s
        self._held.change_replica()
        self._request.record_queue_time(answer.exchange)
        relay.metrics.moved.labels(cause).inc()
        logger.info("%s has moved, because its replica %s", self._request.name, _CAUSE_WORDS[cause])
        return answer.data
