"""Opens the connection to a draft worker: sends HELLO, retries with backoff, and checks the worker's ACCEPT.

HELLO offers the preferred protocol version first, and the next version only after the worker has refused it.
Each worker process has a random *epoch*. A process that has sent invalid drafts is *quarantined*: its ACCEPT is ignored
until it restarts.

The pause before a HELLO grows with each unanswered HELLO, each connection that has ended without delivering any drafts,
and each quarantined process.
"""

from collections.abc import Sequence

from dspark.process.access.refusals import NO_ANSWER, NO_CONNECTION, ModelNames, explain, introduction
from dspark_proto import ErrorCode, Rejected
from dspark_proto.transports.base import KeyTrouble
from dspark_spark.drafting.leases import NS_PER_S, WorkerState
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.records import HandshakeFacts

RETRY_S = 0.5
RETRY_MAX_S = 2.0
QUARANTINE_MAX_S = 60.0
SILENT_HELLOS = 3
"""The number of unanswered HELLOs after which the link reports a problem, even if the transport knows no cause."""


def pause_ns(failures: int, longest_s: float) -> int:
    """Return the backoff after this many failures in a row: `RETRY_S`, doubled each time up to `longest_s`."""
    return int(NS_PER_S * min(longest_s, RETRY_S * 2 ** min(8, failures)))


class LinkHandshake:
    """Brings the channel up and down. `quarantine` holds the epochs of worker processes that sent invalid content."""

    def __init__(self, channel: LinkChannel, quarantine: set[int], names: ModelNames | None = None) -> None:
        self._names = names or ModelNames()
        self._channel = channel
        self.quarantine = quarantine
        self.next_hello_ns = 0
        self.drain_deadline_ns: int | None = None  # set while the worker shuts down; the link reconnects then
        self.answered = True  # whether the worker has answered a round since its ACCEPT
        self._version_index = 0  # the protocol version to offer, as an index into `parameters.versions`
        self._hellos_unanswered = 0
        self._connections_without_reply = 0
        self._quarantines = 0
        self._silent_hellos = 0  # unanswered HELLOs in a row that were all sent, or could all not be sent
        self._was_last_hello_sent = False
        self._was_up = False
        self._has_drained = False  # whether the worker has finished draining
        self._introducing = False  # whether the last HELLO only told the target's name, so that a REJECT is expected
        self._is_refused = False

    @property
    def state(self) -> WorkerState:
        """The worker's state. It is never `late`, which depends on the pool's backoff."""
        if self._channel.up:
            return "up" if self.drain_deadline_ns is None else "draining"
        if self._has_drained and self._channel.now_ns() < self.next_hello_ns:
            return "draining"
        if self._channel.epoch() in self.quarantine:
            return "quarantined"
        return "refused" if self._is_refused else "connecting"

    def say_hello(self, now: int) -> None:
        """Send HELLO, and schedule a retry. The retry waits, because a new HELLO invalidates the answer to this one."""
        version = self._channel.connection.parameters.versions[self._version_index]
        is_sent = self._channel.client.send([self._channel.connection.hello(now, version)])
        self.next_hello_ns = now + pause_ns(self._hellos_unanswered, RETRY_MAX_S)
        if is_sent:
            self._hellos_unanswered += 1
        self._introducing = self._has_drained = False
        self._report_silence(is_sent)

    def _report_silence(self, is_sent: bool) -> None:
        """Report why the worker is silent, except after the first HELLO that was sent, whose answer may yet come."""
        self._silent_hellos = self._silent_hellos + 1 if is_sent == self._was_last_hello_sent else 1
        self._was_last_hello_sent = is_sent
        trouble = None if is_sent and self._silent_hellos == 1 else self._channel.trouble()
        if self._silent_hellos > SILENT_HELLOS:
            trouble = trouble or (NO_ANSWER if is_sent else NO_CONNECTION)
        if trouble is not None:
            self._is_refused = isinstance(trouble, KeyTrouble)
            self._channel.last_error = f"no connection to {self._channel.address}: {trouble}"
            self._channel.journal.unreachable(trouble)

    def prove(self, frames: Sequence[memoryview]) -> None:
        """Send the answer to an authentication CHALLENGE, and delay the next HELLO, which would invalidate it."""
        self._channel.client.send(frames)
        self.next_hello_ns = self._channel.now_ns() + int(RETRY_MAX_S * NS_PER_S)

    def rejected(self, event: Rejected) -> None:
        """Handle the worker's refusal. If only the version was refused, try the next allowed version at once."""
        if self._introducing:
            return
        reason = explain(event.code, event.field, event.local, event.peer, self._names)
        self._channel.last_error = f"the worker refused: {reason}"
        self._silent_hellos = 0
        has_other_version = self._version_index + 1 < len(self._channel.connection.parameters.versions)
        if event.code is ErrorCode.BAD_VERSION and has_other_version:
            self._version_index += 1
            self.next_hello_ns = 0
        else:
            self._introduce(event)
            self._version_index = 0
            self._is_refused = event.code is not ErrorCode.DRAINING
            self._channel.journal.refused(event.code.counter, reason)

    def _introduce(self, event: Rejected) -> None:
        """Send the name of this verifier's target to a worker that has another target, for the worker's log."""
        connection = self._channel.connection
        if offer := introduction(connection.parameters.compatibility, event.local, self._names):
            version = connection.parameters.versions[self._version_index]
            self._introducing = True
            self._channel.client.send([connection.hello(self._channel.now_ns(), version, offer)])

    def accepted(self) -> bool:
        """Bring the channel up, unless the worker process is quarantined. Return whether it is up."""
        self._version_index = self._silent_hellos = 0
        self._is_refused = False
        if self._channel.epoch() in self.quarantine:
            return False
        self._channel.up = True
        self._channel.last_error = None
        if (negotiated := self._channel.connection.negotiated) is not None:
            epoch = f"{negotiated.peer_epoch:016x}"
            self._channel.health.handshake = HandshakeFacts(negotiated.version.text, negotiated.max_slots, epoch)
            self._channel.journal.joined(negotiated)
        if self._was_up:
            self._channel.counts.reconnects += 1
        self._was_up = True
        self.drain_deadline_ns = None
        self._has_drained = False
        self.answered = False
        self._hellos_unanswered = 0
        return True

    def ended(self, cause: str) -> None:
        """Mark the channel down and, if it was up, plan the next HELLO."""
        channel = self._channel
        if channel.up:
            self._connections_without_reply = 0 if self.answered else self._connections_without_reply + 1
            self.next_hello_ns = channel.now_ns() + pause_ns(self._connections_without_reply, RETRY_MAX_S)
            channel.last_error = channel.last_error or f"the link to {channel.address} went down: {cause}"
            channel.journal.ended(cause)
        channel.up = False
        self.drain_deadline_ns = None
        channel.health.handshake = HandshakeFacts()
        self._silent_hellos = 0

    def leave(self, until_ns: int) -> None:
        """End the link to a draining worker, and try to reconnect from `until_ns` on."""
        self._channel.down("draining")
        self.next_hello_ns = until_ns
        self._has_drained = True

    def distrust(self, epoch: int, reason: str) -> None:
        """Quarantine a worker process, and end the link unless a new process has already replaced it."""
        self.quarantine.add(epoch)
        channel = self._channel
        if epoch != channel.epoch():
            return
        if channel.up:
            self._quarantines += 1
        channel.last_error = f"the worker is quarantined: {reason}; restart it"
        channel.down("quarantined")
        self.next_hello_ns = channel.now_ns() + pause_ns(self._quarantines, QUARANTINE_MAX_S)
