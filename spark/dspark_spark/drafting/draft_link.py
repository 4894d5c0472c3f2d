"""The link to one drafter worker: leases, context, proposals, and what happens when the worker is not there.

States: *down* (saying HELLO, rarely) and *up* (ACCEPT received). Silence, a connection error, a full socket or a frame
that our own protocol side refuses bring the link down: the engine goes on target-only in the same step, and the link
keeps trying. Coming up again is a new handshake, so every lease is opened anew and re-seeded from the taps that the
engine kept. A worker that drains finishes the rounds under way, gets its slots back, and is left.

A `VerifierConnection` knows what the protocol allows; the link decides what to do, and when. Its parts, in `link/`, are
named after those of the connection: `handshake`, `slot_table`, `rounds`, `credit` and `liveness`. They send through one
`channel`, and `dispatch` tells them what has arrived.

Invariants: no call blocks but `collect` and `advance`, which the round's deadline bounds; nothing that a worker sends,
or fails to send, raises here, and what nobody foresaw ends this link alone (`link.guard`).

Owned by the engine thread. It never decides anything about tokens.
"""

import logging
import time
from collections.abc import Callable, Sequence

from dspark.process.refusals import ModelNames
from dspark.sampling.philox import Keys
from dspark_proto import (
    Cause,
    HelloParameters,
    ProposalReady,
    VerifierConnection,
)
from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_proto.transports.base import ClientTransport, ProxyLostError
from dspark_spark.drafting.drafter_label import label_drafter
from dspark_spark.drafting.leases import NS, DraftLease, DraftRequest, DraftRound, WorkerState, WorkerStatus
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.credit import CreditWatch
from dspark_spark.drafting.link.dispatch import LinkEventDispatcher
from dspark_spark.drafting.link.guard import contained
from dspark_spark.drafting.link.handshake import QUARANTINE_MAX_S, LinkHandshake, pause_ns
from dspark_spark.drafting.link.liveness import PROBE_MS, LinkLiveness
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.link.round_trip import RoundTripProbe
from dspark_spark.drafting.link.rounds import LinkRounds
from dspark_spark.drafting.link.slot_table import LinkSlotTable

logger = logging.getLogger(__name__)

READS_MAX = 64
"""The limit on transport reads per step. A large reply takes several, and must not time out once it has arrived."""
WAIT_UP_POLL_S = 0.005


class DraftLink:
    """A `VerifierConnection` over a client transport (ZeroMQ by default). A `DraftSource` of one worker."""

    choice = None

    def __init__(
        self,
        endpoint: str,
        parameters: HelloParameters,
        deadline_ms: int,
        client: ClientTransport | None = None,
        now_ns: Callable[[], int] = time.monotonic_ns,
        quarantine: set[int] | None = None,
        connect: Callable[[], ClientTransport] | None = None,
        names: ModelNames | None = None,
        counts: LinkCounts | None = None,
    ) -> None:
        """Create the link. `now_ns` is the clock of every deadline and pause, which a simulation replaces.

        `connect` opens a transport after a failure, and the first one if there is no `client`. `quarantine` holds the
        epochs of worker processes that sent invalid content. The links of a pool share it, and also `counts`.
        """
        self.address = endpoint
        self.is_worker_loading: Callable[[], bool] = lambda: False
        """Whether a local worker does not listen yet. Connecting to it would report an error and start a backoff."""
        counts = counts or LinkCounts()
        self.discards = counts.discards
        self.failovers = counts.failovers
        self.proxy_restarts = counts.proxy_restarts
        self.respeculations = counts.respeculations
        self._connection = VerifierConnection(parameters)
        connect = connect or (lambda: client or _open_zeromq(endpoint))
        self._channel = channel = LinkChannel(
            endpoint,
            self._connection,
            client or connect(),
            connect,
            now_ns,
            lambda cause: self._events.down(cause),
            counts,
            label_drafter(names.drafter, parameters.compatibility.draft_identity) if names and names.drafter else "",
        )
        self._handshake = LinkHandshake(channel, set() if quarantine is None else quarantine, names)
        self.journal = channel.journal
        self.health = channel.health
        self._credit = CreditWatch(channel)
        self.pace = self._credit.pace
        self._slots = LinkSlotTable(channel, self._handshake, self._credit)
        self._liveness = LinkLiveness(channel, self._slots)
        self._rounds = LinkRounds(channel, self._slots, self._liveness, deadline_ms)
        self._events: LinkEventDispatcher = LinkEventDispatcher(
            channel, self._handshake, self._credit, self._slots, self._rounds, self._liveness
        )
        self.round_trip_probes = (RoundTripProbe(channel, self._events.receive, self.fail),)

    @property
    def up(self) -> bool:
        """Whether the worker has accepted."""
        return self._channel.up

    @property
    def last_error(self) -> str | None:
        """What a person should know, None when all is well."""
        return self._channel.last_error

    @property
    def reconnects(self) -> int:
        """How often a link was lost and came back, since start."""
        return self._channel.counts.reconnects

    @property
    def generation_bumps(self) -> int:
        """Slot generations that went up, since start."""
        return self._channel.counts.generation_bumps

    @property
    def sent_bytes(self) -> int:
        return self._channel.counts.sent_bytes

    @property
    def state(self) -> WorkerState:
        """The worker's state. It is never `late`, which only a pool decides."""
        return self._handshake.state

    @property
    def capacity(self) -> int:
        """Requests that the worker takes from this link; 0 while it is not there."""
        return self._slots.capacity

    @property
    def free_slots(self) -> int:
        """Further requests that the worker takes now."""
        return self._slots.free_slots

    @property
    def workers(self) -> tuple[WorkerStatus, ...]:
        """Its one worker; may be read from any thread."""
        status = self.health.status(self.state, len(self._slots.by_wire), self.last_error)
        return (self.health.totals.fill_in(status),)

    @property
    def held(self) -> int:
        """Leases that are this link's, open or waiting to be."""
        return len(self._slots.leases)

    @property
    def drops(self) -> dict[str, int]:
        """Frames dropped by cause since start."""
        return self._connection.counters

    # -- up and down -------------------------------------------------------------------------------------------

    def wait_up(self, timeout_s: float) -> bool:
        """Wait, from another thread than the engine's, until the worker has accepted."""
        until = time.monotonic() + timeout_s
        while not self._channel.up and time.monotonic() < until:
            time.sleep(WAIT_UP_POLL_S)
        return self._channel.up

    def pump(self) -> None:
        """Take what has arrived, let timers run, leave a draining worker, reconnect when it is time. Never blocks."""
        self.listen()
        self.tend()

    @contained(None)
    def listen(self) -> None:
        """The first half of `pump`: what has arrived, what is overdue, and the end of a worker that drains."""
        if not self._channel.up and self.is_worker_loading():
            return
        for _ in range(READS_MAX):
            if not self._events.receive(0):
                break
        self._events.expire()
        self._rounds.expire(self._channel.now_ns())
        self._credit.check()
        leaves_ns = self._handshake.leaves_ns
        if leaves_ns is not None and not self._rounds.awaited:
            for lease in self._slots.leases.values():  # a worker that drains ends when it has all its slots back
                self._slots.close(lease, Cause.SHUTDOWN)
            self._handshake.leave(leaves_ns)

    @contained(None)
    def tend(self) -> None:
        """The second half of `pump`: renew lost slots, open leases that found no room, reconnect."""
        now = self._channel.now_ns()
        self._channel.take_client()
        self._revive(now)
        self._liveness.refresh_load(now)
        self._slots.open_waiting()
        if self._channel.up or self.is_worker_loading():
            return
        if now >= self._handshake.next_hello_ns and not self._channel.is_reopening():
            self._handshake.say_hello(now)

    @contained(None)
    def retire(self) -> None:
        """Leave the worker as if it drained: rounds under way finish, then `listen` gives its slots back."""
        if self._channel.up and self._handshake.leaves_ns is None:
            self._handshake.leaves_ns = self._channel.now_ns()

    def fail(self, error: Exception) -> None:
        """Handle a lost proxy or an unexpected exception: restart the link with a new transport after a pause."""
        pause_s = pause_ns(self.health.failures, QUARANTINE_MAX_S) / NS
        if isinstance(error, ProxyLostError):
            reason = str(error)
            self.proxy_restarts[error.cause] += 1
            self.journal.proxy_lost(error.cause, reason, pause_s)
            self._events.down("proxy_lost")
        else:
            reason = repr(error)
            if not self.health.failures:
                logger.error("the link to %s failed and starts over", self.address, exc_info=error)
            self._events.down("link_failed")
        self._channel.last_error = f"the link to {self.address} failed and starts over: {reason}"
        self._channel.give_up_client(pause_s)
        self.health.failures += 1

    def close(self) -> None:
        """Give every lease back and close the socket."""
        for lease in list(self._slots.leases.values()):
            self.release(lease)
        self._channel.client.close()

    # -- leases and context ------------------------------------------------------------------------------------

    def takes(self, lease: DraftLease) -> bool:
        """Whether the agreed version has a place for the lease."""
        return self._slots.takes(lease)

    @contained(None)
    def lease(self, lease: DraftLease) -> None:
        """Take a lease for a request; it is opened at the worker as soon as the link is up."""
        self._slots.add(lease)

    @contained(None)
    def release(self, lease: DraftLease) -> None:
        """The request is over."""
        self._rounds.forget(lease.slot)
        self._slots.remove(lease)

    @contained(None)
    def feed(self, lease: DraftLease) -> None:
        """Send context rows ahead of the first STEP (prefill chunks, re-seeding), as far as credit goes.

        What is left goes before a later STEP, when the worker has granted more.
        """
        self._credit.feed(lease)

    @contained(False)
    def can_draft(self, lease: DraftLease) -> bool:
        """The worker holds this lease and has, or can take with the next STEP, every context row."""
        if not (self._channel.up and lease.open) or lease.lost or self._handshake.leaves_ns is not None:
            return False
        if self._channel.now_ns() < lease.ready_ns:
            return False
        return self._credit.send(lease, keep=self._connection.parameters.max_depth + 1)

    @contained(None)
    def _revive(self, now: int) -> None:
        self._slots.revive(now)

    # -- rounds ------------------------------------------------------------------------------------------------

    def depth_limit(self, lease: DraftLease) -> int:
        """Deepest proposal that the lease's worker takes; 0 while it is not there."""
        negotiated = self._connection.negotiated
        return negotiated.max_depth if self._channel.up and negotiated else 0

    @contained("worker_down")
    def refusal(self, lease: DraftLease, asked: Sequence[DraftLease]) -> str:
        """Why no STEP may ask for this lease now, beside those `asked` already; empty when one may.

        May send context, as far as credit goes.
        """
        if not self._channel.up:
            return "worker_down"
        if not self.can_draft(lease):
            return "seeding" if self._credit.allowance == 0 and lease.open and not lease.lost else "no_lease"
        staging = self._connection.staging
        return "" if staging is not None and staging.has_free(len(asked) + 1) else "in_flight_limit"

    def step(self, requests: Sequence[DraftRequest], shared: DraftRound | None = None) -> DraftRound:
        """Ask for all requests' proposals; `refusal` must have been empty for each. Give the round to `collect`.

        `shared` is a round that other links serve too. It is returned with these requests added.
        """
        round_ = shared or DraftRound(0, set())
        self._ask(requests, round_)
        if not self._channel.up:
            self._rounds.discard_all("send_failed")
        return round_

    @contained(None)
    def _ask(self, requests: Sequence[DraftRequest], round_: DraftRound) -> None:
        self._rounds.ask(requests, round_)

    def awaits(self, lease: DraftLease) -> bool:
        """Whether a round of the lease is under way."""
        return lease.slot in self._rounds.awaited

    def serves(self, round_: DraftRound) -> bool:
        """Whether the round waits for this worker."""
        return self._rounds.serves(round_)

    def collect(self, round_: DraftRound) -> dict[int, ProposalReady]:
        """Proposals by slot, once every awaited slot has answered or the round's deadline is over."""
        while self._rounds.serves(round_):
            self.advance(round_, PROBE_MS)
        self._revive(self._channel.now_ns())
        return round_.ready

    @contained(None)
    def advance(self, round_: DraftRound, limit_ms: int) -> None:
        """Take what comes for a round that waits: sleep until then, but not past its deadline or `limit_ms`."""
        now = self._channel.now_ns()
        self._events.receive(self._liveness.wait_ms(min(round_.until_ns, now + limit_ms * NANOSECONDS_PER_MS), now))
        if not round_.waiting:
            return  # the engine waits for this, and timers run in the next `pump`
        self._events.expire()
        if not self._rounds.serves(round_):
            return
        if now >= round_.until_ns:
            self._rounds.expire(now)
        else:
            self._liveness.probe(now)

    def proposal_keys(self, request: DraftRequest) -> Keys:
        """The key under which the worker draws what this STEP asked for; OPEN and RESET told it all but the round."""
        return Keys(request.lease.seed, generation=self._rounds.resets[request.lease.slot], round=request.round)

    def invalid(self, lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
        """Quarantine the lease's worker process, which sent content that passes every checksum but is wrong.

        `cause` is "invalid_row" for an invalid distribution, or "audit_failed" for a token that was not drawn from its
        distribution. A routine fallback would make discards depend on the drafted values, so the link stays down until
        a process with another epoch answers.
        """
        epoch = self._rounds.asked_epochs[lease.slot]
        assert epoch is not None
        self.discards[cause] += 1
        finding = f"{cause.replace('_', ' ')} ({reason})"
        if epoch not in self._handshake.quarantine:
            self.journal.quarantined(cause, finding)
        self._handshake.distrust(epoch, finding)

    def distrusts(self, lease: DraftLease) -> bool:
        """Whether the worker process that the lease's last STEP went to has been quarantined since."""
        return self._rounds.asked_epochs[lease.slot] in self._handshake.quarantine


def _open_zeromq(endpoint: str) -> ClientTransport:
    from dspark_proto.transports.zmq import ZmqClient  # a server whose worker is local never needs the library

    return ZmqClient(endpoint)
