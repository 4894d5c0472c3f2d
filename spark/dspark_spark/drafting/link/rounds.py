"""Tracks a link's rounds in flight: sends each STEP, and records each proposal as ready or discarded.

A *link* is the connection to one draft worker. In a round, a STEP message asks for the next draft tokens of several
leases, and each gets a *proposal* in reply. A lease has one slot number in the engine (`slot`), and another on the
connection (`wire_slot`).

Invariants:
- Every awaited proposal either becomes ready, or counts once in `discards`.
- A lease's round is never asked for twice, so no RNG key is reused (see `draft_pool`).

After a late proposal, the slot's *generation* number is raised before the reply's buffer is freed. Frames that still
arrive for that round have the old number, and are dropped.
"""

from collections.abc import Sequence

from dspark_proto import ProposalReady, StepItem
from dspark_proto.limits import NANOSECONDS_PER_MS, NO_COMMIT
from dspark_proto.memory import aligned_memory
from dspark_proto.verifier.rounds import step_room
from dspark_spark.drafting.leases import NS_PER_S, DraftRequest, DraftRound
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.liveness import LinkLiveness
from dspark_spark.drafting.link.slot_table import LinkSlotTable


class LinkRounds:
    """The rounds in flight on a link. There may be several, for different slots."""

    def __init__(self, channel: LinkChannel, slots: LinkSlotTable, liveness: LinkLiveness, deadline_ms: int) -> None:
        self._channel = channel
        self._slots = slots
        self._liveness = liveness
        self._deadline_ms = deadline_ms
        self._reads_tokens = channel.connection.parameters.compatibility.reads_tokens
        # By the engine's slot: the round that awaits it, and the reset count and worker process of its last STEP.
        self.awaited: dict[int, DraftRound] = {}
        self.resets: dict[int, int] = {}
        self.asked_epochs: dict[int, int | None] = {}
        self._late_rounds_counted: set[DraftRound] = set()  # rounds in flight that `late_rounds` has counted
        self._step_memory = memoryview(b"")

    def ask(self, requests: Sequence[DraftRequest], round_: DraftRound) -> None:
        """Add the requests to `round_` and send their STEP."""
        self._channel.knock()  # wake the worker now, which takes about as long as building the frame
        now = self._channel.now_ns()
        round_.until_ns = max(round_.until_ns, now + self._deadline_ms * NANOSECONDS_PER_MS)
        self._liveness.probed_ns = now
        unsent_requests = [request for request in requests if self._start_awaiting(request, round_)]
        while unsent_requests and self._channel.up and (negotiated := self._channel.connection.negotiated) is not None:
            items = [self._item(request) for request in unsent_requests[: negotiated.step_items]]
            unsent_requests = unsent_requests[negotiated.step_items :]
            self._channel.build_and_send(self._channel.connection.step, items, now, self._memory_for(items))

    def serves(self, round_: DraftRound) -> bool:
        """Return whether the round is waiting for this worker."""
        return round_ in self.awaited.values()

    def take(self, event: ProposalReady) -> bool:
        """Add a proposal to its round. If no round awaits it, release its buffer and return False."""
        lease = self._slots.by_wire_slot.get(event.slot)
        round_ = None if lease is None else self.forget(lease.slot)
        if lease is None or round_ is None:
            event.lease.release()  # this lease is the reply's buffer, and not a `DraftLease`
            return False
        round_.ready[lease.slot] = event
        lease.losses = 0
        lease.replied = True
        if event.confidences[0]:  # a reply without drafts is all padding, at confidence 0
            lease.last_drafted_anchor = event.anchor_position
        self._liveness.answered()
        if lease.lost_ns is not None:
            self._channel.counts.respeculations.append((self._channel.now_ns() - lease.lost_ns) / NS_PER_S)
        lease.asked_ns = lease.lost_ns = None
        return True

    def discard(self, wire_slot: int, cause: str) -> None:
        """Stop awaiting the proposal of a wire slot, and count it as discarded."""
        lease = self._slots.by_wire_slot.get(wire_slot)
        if lease is not None and self.forget(lease.slot) is not None:
            self._channel.counts.discards[cause] += 1

    def discard_all(self, cause: str) -> None:
        """Stop awaiting all proposals, and count them as discarded."""
        for slot in list(self.awaited):
            self.forget(slot)
            self._channel.counts.discards[cause] += 1

    def count_late(self, wire_slot: int) -> None:
        """Count the wire slot's round as late. A round counts once, however many requests it has."""
        lease = self._slots.by_wire_slot.get(wire_slot)
        round_ = None if lease is None else self.awaited.get(lease.slot)
        if round_ is not None and round_ not in self._late_rounds_counted:
            self._late_rounds_counted.add(round_)
            self._channel.health.late_rounds += 1
            self._channel.journal.late(self._deadline_ms)

    def expire(self, now: int) -> None:
        """Bring the link down if a round is still awaited after its deadline. Call after the connection's timers."""
        if any(now >= round_.until_ns for round_ in self.awaited.values()):
            for wire_slot in self._slots.by_wire_slot:
                self.count_late(wire_slot)
            self._channel.down("step_deadline")

    def forget(self, slot: int) -> DraftRound | None:
        """Stop awaiting the slot's proposal, and return the round that awaited it."""
        round_ = self.awaited.pop(slot, None)
        if round_ is not None:
            round_.waiting.discard(slot)
        if not self.awaited:
            self._late_rounds_counted.clear()
        return round_

    def _start_awaiting(self, request: DraftRequest, round_: DraftRound) -> bool:
        """Await the request's proposal. Return False if any worker was asked for this round: its RNG keys are spent."""
        lease = request.lease
        if request.round <= lease.asked_round:
            self._channel.counts.discards["round_used"] += 1
            return False
        lease.asked_round = request.round
        lease.worker = self._channel.health.totals
        lease.steps += 1
        if lease.asked_ns is None:
            lease.asked_ns = self._liveness.probed_ns
        self.awaited[lease.slot] = round_
        round_.waiting.add(lease.slot)
        return True

    def _item(self, request: DraftRequest) -> StepItem:
        lease = request.lease
        connection = self._channel.connection
        wire_slot = lease.require_wire_slot()
        context_end = connection.context_end(wire_slot)
        self.resets[lease.slot] = connection.reset_count(wire_slot)
        self.asked_epochs[lease.slot] = self._channel.epoch()
        accepted = request.accepted_count if lease.replied else None
        lease.replied = False
        return StepItem(
            lease.session,
            wire_slot,
            connection.generation(wire_slot),
            request.round,
            request.anchor_token,
            request.anchor_position,
            lease.digest,
            request.depth,
            lease.lane,
            0,  # context_version
            NO_COMMIT if accepted is None else accepted,
            request.commit_token,
            context_end,
            lease.context_end - context_end,
            lease.raw_taps(context_end),
            lease.raw_tokens(context_end) if self._reads_tokens else b"",
        )

    def _memory_for(self, items: Sequence[StepItem]) -> memoryview:
        """Return the buffer for a STEP frame. All rounds share it, since a send does not keep a reference."""
        size_bytes = step_room(items)
        if len(self._step_memory) < size_bytes:
            self._step_memory = aligned_memory(2 * size_bytes)
        return self._step_memory
