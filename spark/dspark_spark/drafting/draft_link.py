"""The verifier's link to one draft worker: it opens leases, sends context, collects proposals, and reconnects.

A lease's context is its tokens and its taps. A *round* asks for its next draft tokens (a *proposal*) with a STEP. Words
in capitals are messages of `proto/SPEC.md`.

The link is *up* once the worker has sent ACCEPT. Otherwise it is *down*, and retries HELLO with a backoff. Silence, a
connection error, a full socket or an outgoing frame that violates the protocol bring it down. The engine then decodes
without drafts, from the same step on. After a new handshake, every lease is reopened, and its context is sent again
from the taps that the engine kept. A draining worker finishes its rounds in flight, and is then released.

`VerifierConnection` enforces the protocol, and the link decides what to send and when. The link's parts are in `link/`:
`handshake`, `slot_table`, `rounds`, `credit` (flow control) and `liveness`. They send through `channel`, and `dispatch`
passes them the incoming events.

Invariants:
- Only `collect` and `advance` block, and at most until the round's deadline.
- No behaviour of a worker raises here. An unexpected exception restarts only this link (`link.guard`).
- Only the engine thread drives the link, and the link decides nothing about tokens.
"""

import logging
import time
from collections.abc import Callable, Sequence

from dspark.process.access.refusals import ModelNames
from dspark.sampling.philox import Keys
from dspark_proto import Cause, HelloParameters, ProposalReady, VerifierConnection
from dspark_proto.limits import NANOSECONDS_PER_MS
from dspark_proto.transports.base import ClientTransport, ProxyLostError
from dspark_spark.drafting.drafter_label import label_drafter
from dspark_spark.drafting.leases import NS_PER_S, DraftLease, DraftRequest, DraftRound, WorkerState, WorkerStatus
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.credit import CreditWatch
from dspark_spark.drafting.link.dispatch import LinkEventDispatcher
from dspark_spark.drafting.link.guard import restart_link_on_error
from dspark_spark.drafting.link.handshake import QUARANTINE_MAX_S, LinkHandshake, pause_ns
from dspark_spark.drafting.link.liveness import PROBE_MS, LinkLiveness
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.link.round_trip import RoundTripProbe
from dspark_spark.drafting.link.rounds import LinkRounds
from dspark_spark.drafting.link.slot_table import LinkSlotTable

logger = logging.getLogger(__name__)

MAX_READS_PER_STEP = 64
"""The limit on transport reads per step. A large reply takes several, and must not time out once it has arrived."""
WAIT_UP_POLL_S = 0.005


class DraftLink:
    """The `DraftSource` for a single worker: a `VerifierConnection` over a transport, which is ZeroMQ by default."""

    choice = None  # with a single worker, there is no drafter to choose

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

        `connect` opens a transport after a failure, and also at the start if there is no `client`. `quarantine` holds
        the ids (epochs) of worker processes that sent invalid drafts. The links of a pool share it, and also `counts`.
        """
        self.address = endpoint
        self.has_worker = True
        """Whether the worker exists. No HELLO is sent while it loads, since the failure would be a false alarm."""
        self.load_error: str | None = None
        """Why the worker will never exist, as a message for the user."""
        self.counts = counts = counts or LinkCounts()
        self._connection = VerifierConnection(parameters)
        connect = connect or (lambda: client or _open_zeromq(endpoint))
        label = label_drafter(names.drafter, parameters.compatibility.draft_identity) if names and names.drafter else ""

        def bring_down(cause: str) -> None:
            self._events.down(cause)  # `_events` needs the channel, so it is made later

        self._channel = channel = LinkChannel(
            endpoint, self._connection, client or connect(), connect, now_ns, bring_down, counts, label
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
        """Whether the worker has accepted the handshake."""
        return self._channel.up

    @property
    def last_error(self) -> str | None:
        """The link's current problem as a message for the user, or None."""
        return self.load_error or self._channel.last_error

    @property
    def state(self) -> WorkerState:
        """The worker's state. It is never `late`, which only a pool decides."""
        return self._handshake.state

    @property
    def capacity(self) -> int:
        """The number of requests that the worker accepts from this link, or 0 while the link is down."""
        return self._slots.capacity

    @property
    def free_slots(self) -> int:
        """The number of further requests that the worker accepts now."""
        return self._slots.free_slots

    @property
    def workers(self) -> tuple[WorkerStatus, ...]:
        """The status of the link's worker. Any thread may read it."""
        status = self.health.status(self.state, len(self._slots.by_wire_slot), self.last_error)
        return (self.health.totals.fill_in(status),)

    @property
    def lease_count(self) -> int:
        """The number of leases on this link, whether open or waiting to be opened."""
        return len(self._slots.leases)

    @property
    def drops(self) -> dict[str, int]:
        """The counts of dropped frames, by cause."""
        return self._connection.counters

    # -- up and down -------------------------------------------------------------------------------------------

    def wait_up(self, timeout_s: float) -> bool:
        """Wait until the link is up, and return whether it is. Do not call this from the engine thread."""
        until = time.monotonic() + timeout_s
        while not self._channel.up and time.monotonic() < until:
            time.sleep(WAIT_UP_POLL_S)
        return self._channel.up

    def pump(self) -> None:
        """Process incoming frames and timers, release a draining worker, and reconnect when due. Never blocks."""
        self.process_incoming()
        self.recover()

    @restart_link_on_error(otherwise=None)
    def process_incoming(self) -> None:
        """Run the first half of `pump`: process incoming frames and timers, and release a draining worker."""
        if not self.has_worker:
            return
        for _ in range(MAX_READS_PER_STEP):
            if not self._events.receive(timeout_ms=0):
                break
        self._events.expire()
        self._rounds.expire(self._channel.now_ns())
        self._credit.check()
        drain_deadline_ns = self._handshake.drain_deadline_ns
        if drain_deadline_ns is not None and not self._rounds.awaited:
            for lease in self._slots.leases.values():  # a draining worker exits once all its slots are closed
                self._slots.close(lease, Cause.SHUTDOWN)
            self._handshake.leave(drain_deadline_ns)

    @restart_link_on_error(otherwise=None)
    def recover(self) -> None:
        """Run the second half of `pump`: reset lost slots, open waiting leases, and reconnect."""
        now = self._channel.now_ns()
        self._channel.adopt_reopened_transport()
        self._revive(now)
        self._liveness.refresh_load(now)
        self._slots.open_waiting()
        if self._channel.up or not self.has_worker:
            return
        if now >= self._handshake.next_hello_ns and not self._channel.is_reopening():
            self._handshake.say_hello(now)

    @restart_link_on_error(otherwise=None)
    def retire(self) -> None:
        """Treat the worker as draining: rounds in flight finish, and then `pump` closes its slots."""
        if self._channel.up and self._handshake.drain_deadline_ns is None:
            self._handshake.drain_deadline_ns = self._channel.now_ns()

    def fail(self, error: Exception) -> None:
        """Handle a lost proxy or an unexpected exception: restart the link with a new transport after a pause."""
        pause_s = pause_ns(self.health.failures, QUARANTINE_MAX_S) / NS_PER_S
        if isinstance(error, ProxyLostError):
            reason = str(error)
            self.counts.proxy_restarts[error.cause] += 1
            self.journal.proxy_lost(error.cause, reason, pause_s)
            self._events.down("proxy_lost")
        else:
            reason = repr(error)
            if not self.health.failures:
                logger.error("the link to %s failed and starts over", self.address, exc_info=error)
            self._events.down("link_failed")
        self._channel.last_error = f"the link to {self.address} failed and starts over: {reason}"
        self._channel.reopen_transport(pause_s)
        self.health.failures += 1

    def close(self) -> None:
        """Release every lease, and close the socket."""
        for lease in list(self._slots.leases.values()):
            self.release(lease)
        self._channel.client.close()

    # -- leases and context ------------------------------------------------------------------------------------

    def takes(self, lease: DraftLease) -> bool:
        """Return whether the negotiated wire version can serve this lease."""
        return self._slots.takes(lease)

    @restart_link_on_error(otherwise=None)
    def lease(self, lease: DraftLease) -> None:
        """Add a request's lease. It is opened on the worker as soon as the link is up."""
        self._slots.add(lease)

    @restart_link_on_error(otherwise=None)
    def release(self, lease: DraftLease) -> None:
        """Close the lease of a finished request, and stop waiting for its proposal."""
        self._rounds.forget(lease.slot)
        self._slots.remove(lease)

    @restart_link_on_error(otherwise=None)
    def feed(self, lease: DraftLease) -> None:
        """Send context rows before the first STEP, during prefill or after a reconnect, as far as credit allows.

        The remaining rows go before a later STEP, when the worker has granted more credit.
        """
        self._credit.feed(lease)

    @restart_link_on_error(otherwise=False)
    def can_draft(self, lease: DraftLease) -> bool:
        """Return whether the worker holds this lease, and will have its whole context with the next STEP."""
        if not (self._channel.up and lease.open) or lease.lost or self._handshake.drain_deadline_ns is not None:
            return False
        if self._channel.now_ns() < lease.ready_ns:
            return False
        return self._credit.send(lease, keep=self._connection.parameters.max_depth + 1)

    @restart_link_on_error(otherwise=None)
    def _revive(self, now: int) -> None:
        self._slots.revive(now)

    # -- rounds ------------------------------------------------------------------------------------------------

    def depth_limit(self, lease: DraftLease) -> int:
        """Return the most drafts that the worker proposes per round, or 0 while the link is down."""
        negotiated = self._connection.negotiated
        return negotiated.max_depth if self._channel.up and negotiated else 0

    @restart_link_on_error(otherwise="worker_down")
    def refusal(self, lease: DraftLease, asked: Sequence[DraftLease]) -> str:
        """Return why this lease cannot join the `asked` leases in a STEP now, or "" if it can.

        This may send context, as far as credit allows.
        """
        if not self._channel.up:
            return "worker_down"
        if not self.can_draft(lease):
            is_paced = self._credit.paced_rows_left == 0 and lease.open and not lease.lost
            return "seeding" if is_paced else "no_lease"  # "seeding" means that its context is still being sent
        staging = self._connection.staging
        return "" if staging is not None and staging.has_free(len(asked) + 1) else "in_flight_limit"

    def step(self, requests: Sequence[DraftRequest], shared: DraftRound | None = None) -> DraftRound:
        """Send a STEP for requests that `refusal` has allowed, and return the round to pass to `collect`.

        `shared` is a round that other links serve too. It is returned with these requests added.
        """
        round_ = shared or DraftRound(until_ns=0, waiting=set())
        self._ask(requests, round_)
        if not self._channel.up:
            self._rounds.discard_all("send_failed")
        return round_

    @restart_link_on_error(otherwise=None)
    def _ask(self, requests: Sequence[DraftRequest], round_: DraftRound) -> None:
        self._rounds.ask(requests, round_)

    def awaits(self, lease: DraftLease) -> bool:
        """Return whether the lease has a round in flight."""
        return lease.slot in self._rounds.awaited

    def serves(self, round_: DraftRound) -> bool:
        """Return whether the round is waiting for this worker."""
        return self._rounds.serves(round_)

    def collect(self, round_: DraftRound) -> dict[int, ProposalReady]:
        """Wait until every slot has answered or the round's deadline has passed, and return the proposals by slot."""
        while self._rounds.serves(round_):
            self.advance(round_, PROBE_MS)
        self._revive(self._channel.now_ns())
        return round_.ready

    @restart_link_on_error(otherwise=None)
    def advance(self, round_: DraftRound, limit_ms: int) -> None:
        """Wait for frames of a round and process them, for at most `limit_ms` and not past the round's deadline."""
        now = self._channel.now_ns()
        until_ns = min(round_.until_ns, now + limit_ms * NANOSECONDS_PER_MS)
        self._events.receive(self._liveness.wait_ms(until_ns, now))
        if not round_.waiting:
            return  # the engine is waiting, so leave the timers to the next `pump`
        self._events.expire()
        if not self._rounds.serves(round_):
            return
        if now >= round_.until_ns:
            self._rounds.expire(now)
        else:
            self._liveness.probe(now)

    def proposal_keys(self, request: DraftRequest) -> Keys:
        """Return the RNG keys of the worker's draws for this STEP. OPEN and RESET fixed all but the round."""
        return Keys(request.lease.seed, generation=self._rounds.resets[request.lease.slot], round=request.round)

    def invalid(self, lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
        """Quarantine the lease's worker process, which sent content that passes every checksum but is wrong.

        `cause` is "invalid_row" for an invalid distribution, or "audit_failed" for a token that was not drawn from its
        distribution. Merely discarding such replies would let the drafted values decide which are verified, and
        bias the output. So the link stays down until another worker process answers.
        """
        epoch = self._rounds.asked_epochs[lease.slot]
        assert epoch is not None
        self.counts.discards[cause] += 1
        finding = f"{cause.replace('_', ' ')} ({reason})"
        if epoch not in self._handshake.quarantine:
            self.journal.quarantined(cause, finding)
        self._handshake.distrust(epoch, finding)

    def distrusts(self, lease: DraftLease) -> bool:
        """Return whether the worker process that got the lease's last STEP has been quarantined since."""
        return self._rounds.asked_epochs[lease.slot] in self._handshake.quarantine


def _open_zeromq(endpoint: str) -> ClientTransport:
    from dspark_proto.transports.zmq import ZmqClient  # a server whose worker is local never needs the library

    return ZmqClient(endpoint)
