"""Passes a streamed answer on to its client, and moves the stream to another replica if its replica is lost.

A replica follows each server-sent event (*frame*) with an *entry* for the router. These entries are the stream's
*journal*, from which another replica can continue it. A replica that stops on purpose *hands* its streams *back*.
A request's `guard` counts its lost replicas, so that a request that crashes replicas cannot take them all down.

A stream must move if its replica is gone, or has reported a failure. It only tries to move if its replica is silent
but may just be slow, or if it waits in the queue of a draining replica. It then keeps reading from that replica, and
stays there if data arrives first, or if no other replica takes it.
"""

import asyncio
import logging
from contextlib import suppress

from dspark.app.router.client import RouterClient
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.loss_guard import LossKind
from dspark.app.router.metrics import LossReason, MoveCause
from dspark.app.router.replica_search import OutgoingRequest, ReplicaAttempt, ReplicaSearch
from dspark_spark.requests import router_protocol

logger = logging.getLogger(__name__)

_PING_LINE = router_protocol.format_entry(router_protocol.PING)
_LAST_CHUNK_TIMEOUT_S = 1.0
_CAUSE_PHRASES = {
    MoveCause.GONE: "has gone",
    MoveCause.FAILED: "has failed",
    MoveCause.SILENT: "is silent",
    MoveCause.HANDED_BACK: "has handed it back",
}


class JournaledAnswer:
    """Relays a stream's body, after the client has got its headers from the replica of `attempt`. Call `close`."""

    def __init__(
        self, fleet: ReplicaFleet, request: OutgoingRequest, attempt: ReplicaAttempt, client: RouterClient
    ) -> None:
        self._fleet = fleet
        self._request = request
        self._journal = request.journal
        self._attempt = attempt
        self._client = client
        attempt.exchange.max_silence_s = fleet.timing.max_silence_s

    def close(self) -> None:
        self._attempt.close()

    async def pass_on(self) -> LossReason | None:
        """Send the whole stream, and return None. If it cannot be finished, return why, and the caller must end it."""
        journal = self._journal
        data = b""
        while True:
            with suppress(OSError):
                while journal.failure is None and (data := data or await self._read()):
                    frames = journal.take(data)
                    data = b""
                    if journal.has_ended:
                        await self._end(frames)
                        return None
                    if frames:
                        await self._client.send_frames(frames)
            data_or_loss = await self._leave_lost_replica()
            if isinstance(data_or_loss, LossReason):
                return data_or_loss
            data = data_or_loss

    async def _end(self, frames: bytes) -> None:
        self._attempt.release_slots()
        await self._client.end(frames)
        with suppress(OSError):  # the connection can be used again only after the chunk that ends the body
            async with asyncio.timeout(_LAST_CHUNK_TIMEOUT_S):
                await self._attempt.exchange.read()

    async def _read(self) -> bytes:
        """Return more of the answer, which may come from another replica, or b"" at its end. Raises OSError."""
        while True:
            # When the router stops, all replicas may be draining.
            should_leave = self._is_draining and not self._fleet.scheduler.is_stopping
            if should_leave and (data := await self._try_to_leave(MoveCause.HANDED_BACK, LossKind.PLANNED)) is not None:
                return data
            try:
                return await self._attempt.exchange.read()
            except TimeoutError:
                if (data := await self._try_to_leave(MoveCause.SILENT, self._classify_crash())) is not None:
                    return data

    @property
    def _is_draining(self) -> bool:
        return self._journal.queue_notice == router_protocol.DRAINING

    async def _leave_lost_replica(self) -> bytes | LossReason:
        """Move the stream, and return what has been read from its next replica, or why it has none."""
        journal = self._journal
        lost_replica = self._attempt.replica
        if journal.failure is None:
            self._fleet.suspend(lost_replica)
        self._attempt.close()
        if journal.is_handed_back:
            cause = MoveCause.HANDED_BACK
            loss = LossKind.PLANNED
        else:
            cause = MoveCause.GONE if journal.failure is None else MoveCause.FAILED
            loss = self._classify_crash()
        if not self._request.guard.count(loss, journal.delta_count):
            return LossReason.SUSPECTED
        search_result: ReplicaAttempt | LossReason = await self._client.wait_for(
            ReplicaSearch(self._fleet, self._request, lost_replica)
        )
        return search_result if isinstance(search_result, LossReason) else self._move_to(search_result, cause)

    async def _try_to_leave(self, cause: MoveCause, loss: LossKind) -> bytes | None:
        """Return the next data of this replica or of another, or None if no other takes the stream. Raises OSError."""
        guard = self._request.guard
        if not guard.would_allow(loss, self._journal.delta_count):
            return None
        search = ReplicaSearch(self._fleet, self._request, self._attempt.replica, may_leave=True)
        search_result = await self._client.wait_for(search, rival=self._read_current_replica())
        if isinstance(search_result, ReplicaAttempt):
            guard.count(loss, self._journal.delta_count)
            return self._move_to(search_result, cause)
        return None if isinstance(search_result, LossReason) else search_result

    async def _read_current_replica(self) -> bytes:
        """Wait for data from the present replica. The pings of a replica that drains are no reason to stay."""
        exchange = self._attempt.exchange
        while True:
            with suppress(TimeoutError):
                data = await exchange.read()
                if data != _PING_LINE or not self._is_draining:
                    return data

    def _classify_crash(self) -> LossKind:
        is_running = self._journal.queue_notice == router_protocol.RUNNING
        return LossKind.WHILE_RUNNING if is_running else LossKind.WHILE_WAITING

    def _move_to(self, attempt: ReplicaAttempt, cause: MoveCause) -> bytes:
        """Continue with another replica's answer, and return what has been read of it."""
        self._attempt.close()
        self._attempt = attempt
        attempt.exchange.max_silence_s = self._fleet.timing.max_silence_s
        self._journal.change_replica()
        self._fleet.metrics.moved.labels(cause).inc()
        logger.info("the stream %s has moved, because its replica %s", self._request.request_id, _CAUSE_PHRASES[cause])
        return attempt.first_data
