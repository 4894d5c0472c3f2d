"""Sends the frames for one draft worker, and replaces the transport when it fails.

The *connection* is the protocol's state machine, which does no I/O, and the *transport* (`client`) is the socket.
Together they are a *link*, which is up from the worker's ACCEPT of its HELLO. A STEP asks for draft tokens. It must not
queue behind *bulk* data, which is the context of long prompts.

Invariant: once the connection has recorded a frame, it is sent or the link goes down. So the protocol states of
verifier and worker never diverge unnoticed.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from dspark_proto import LocalProtocolError, VerifierConnection
from dspark_proto.transports.base import NOBODY_LISTENS, ClientTransport, HasBacklog, Knocks
from dspark_spark.drafting.leases import WorkerTotals
from dspark_spark.drafting.link.guard import ReopeningTransport
from dspark_spark.drafting.link.journal import LinkLog
from dspark_spark.drafting.link.records import LinkCounts, LinkHealth

LOCAL_DRAFTER_ENDED = "nobody listens there: the local drafter has ended or is still loading, as the log says"
"""Replaces the transport's advice to start the worker or check the firewall, which is wrong for a local worker."""

BULK_BYTES = 2 << 20
"""The size of a chunk of context. At most two are queued at a time, so that the rest of the queue is free for STEPs."""
_BULK_WAIT_MS = 5


class LinkChannel:
    """Sends a link's frames, and replaces a failed transport through `connect`.

    `up` says whether the link is up. The callback `down(cause)` brings the whole link down.
    """

    def __init__(
        self,
        address: str,
        connection: VerifierConnection,
        client: ClientTransport,
        connect: Callable[[], ClientTransport],
        now_ns: Callable[[], int],
        down: Callable[[str], None],
        counts: LinkCounts,
        drafter_label: str = "",
    ) -> None:
        self.address = address
        self.connection = connection
        self.now_ns = now_ns
        self.down = down
        self.up = False
        self.last_error: str | None = None
        self.counts = counts
        totals = counts.by_worker.setdefault((address, drafter_label), WorkerTotals(address, drafter=drafter_label))
        self.health = LinkHealth(totals)
        self.journal = LinkLog(address, now_ns)
        self._connect = connect
        self._backlog_drained_in_time = True
        self._set_transport(client)

    def send(self, frames: Sequence[memoryview]) -> bool:
        """Send the frames. On failure, bring the link down and return False, since both sides' states now differ."""
        if self.up and self.client.send(frames):
            self.counts.sent_bytes += sum(map(len, frames))
            return True
        self.down("send_failed")
        return False

    def can_send_bulk(self) -> bool:
        """Return whether more context may be sent. Wait briefly for the send queue, unless it was stuck last time."""
        if self._backlog is None:
            return True
        wait_ms = _BULK_WAIT_MS if self._backlog_drained_in_time else 0
        self._backlog_drained_in_time = self._backlog.drains_to(BULK_BYTES, wait_ms)
        return self._backlog_drained_in_time

    def build_and_send(self, make: Callable[..., memoryview], *arguments: object) -> bool:
        """Build a frame with `make`, and send it. If either fails, bring the link down and return False."""
        try:
            frame = make(*arguments)
        except LocalProtocolError as error:
            return self.refused(error)
        return self.send([frame])

    def refused(self, error: LocalProtocolError) -> bool:
        """Bring the link down because an outgoing frame would violate the protocol. Always return False."""
        self.last_error = f"the link started over: {error}"
        self.down("refused_locally")
        return False

    def epoch(self) -> int | None:
        """Return the epoch, which identifies a process, of the worker that accepted last."""
        negotiated = self.connection.negotiated
        return None if negotiated is None else negotiated.peer_epoch

    def trouble(self) -> str | None:
        """Return why there is no connection, if the transport knows."""
        trouble: str | None = getattr(self.client, "trouble", None)
        if trouble == NOBODY_LISTENS and self.journal.is_local:
            return LOCAL_DRAFTER_ENDED
        return trouble

    def is_reopening(self) -> bool:
        """Return whether a new transport is being opened. A HELLO would fail, and the log would blame the network."""
        return isinstance(self.client, ReopeningTransport) and self.client.trouble is None

    def reopen_transport(self, pause_s: float) -> None:
        """Close a failed transport, and open a new transport in the background after `pause_s`."""
        if isinstance(self.client, ReopeningTransport):
            return
        with suppress(Exception):  # closing a broken transport may fail too
            self.client.close()
        self._set_transport(ReopeningTransport(self._connect, pause_s))

    def adopt_reopened_transport(self) -> None:
        """Switch to the reopened transport, if it is ready."""
        opened = self.client.take_opened() if isinstance(self.client, ReopeningTransport) else None
        if opened is not None:
            self._set_transport(opened)

    def _set_transport(self, client: ClientTransport) -> None:
        client.place = self.connection.place
        self.client: ClientTransport = client
        self._backlog = client if isinstance(client, HasBacklog) else None
        # `knock` wakes the peer ahead of a frame, on transports that can.
        self.knock = client.knock if isinstance(client, Knocks) else lambda: None
