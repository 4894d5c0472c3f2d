"""Assigns a draft worker's slots to requests, and resets a slot after a failed round.

The engine names a request by the engine's slot number. On the connection (the *wire*), each lease takes the lowest free
slot, so that a worker with fewer slots than the engine is fully used. A lease that finds no free slot waits, and a
lease that the worker's protocol version cannot serve stays closed. Such a request decodes without drafts.

If a round is late or fails, only its slot is *lost*: the slot gets a new generation number, and the worker gets the
request's context again. That happens at once the first time, and then after a growing pause, so that a slow worker does
not cost a deadline per token.

Other verifiers may share the worker. While its PONG reports it as full, no lease is opened, so no context is sent.
"""

from dspark.drafters.answers import on_wire
from dspark_proto import Cause, LocalProtocolError, SupportPolicy
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.credit import CreditWatch
from dspark_spark.drafting.link.handshake import LinkHandshake

MICRO = 1_000_000
"""The protocol carries a temperature as an integer number of millionths."""


class LinkSlotTable:
    """The leases of a link: `leases` by the engine's slot, and the open leases in `by_wire_slot` by the worker's."""

    def __init__(self, channel: LinkChannel, handshake: LinkHandshake, credit: CreditWatch) -> None:
        self._channel = channel
        self._handshake = handshake
        self._credit = credit
        self.leases: dict[int, DraftLease] = {}
        self.by_wire_slot: dict[int, DraftLease] = {}
        self.open_balance = 0
        """Slots opened minus slots certainly freed. A close is certain to free one only if the worker has served it."""
        self.open_balance_when_full: int | None = None
        """The value of `open_balance` at which the worker was full, or None if its last PONG reported room."""
        self.is_load_outdated = False
        """Whether a close may have made room at a full worker, which only another PONG can tell."""
        self._served_wire_slots: set[int] = set()

    @property
    def capacity(self) -> int:
        """The number of requests that the worker takes from this link, or 0 while the link is down."""
        negotiated = self._channel.connection.negotiated
        return negotiated.max_slots if self._channel.up and negotiated else 0

    @property
    def is_worker_full(self) -> bool:
        """Whether the worker has reported that it is full, and this link has made no room there since."""
        return self.open_balance_when_full is not None and self.open_balance >= self.open_balance_when_full

    @property
    def free_slots(self) -> int:
        """The number of further requests that the worker accepts now."""
        if self._handshake.drain_deadline_ns is not None or self.is_worker_full:
            return 0
        return self.capacity - len(self.by_wire_slot)

    def takes(self, lease: DraftLease) -> bool:
        """Return whether the negotiated protocol version can serve the lease's sampling settings."""
        negotiated = self._channel.connection.negotiated
        if not self._channel.up or negotiated is None:
            return False
        temperature_micro = round(lease.temperature * MICRO)
        return negotiated.takes(SupportPolicy(lease.support)) and negotiated.takes_lane(lease.lane, temperature_micro)

    def add(self, lease: DraftLease) -> None:
        """Add a request's lease. It is opened on the worker as soon as the link is up."""
        self.leases[lease.slot] = lease
        lease.ready_ns = 0
        self._open(lease)

    def remove(self, lease: DraftLease) -> None:
        """Close and forget the lease of a request that has ended."""
        self.leases.pop(lease.slot, None)
        if lease.open and not lease.lost and self._can_resume_from_cache(lease):
            self._credit.worker_cache.record_finished(lease)
        self.close(lease, Cause.FINISHED)

    def open_waiting(self) -> None:
        """Open the leases that have no slot, as far as there is room."""
        if self.free_slots and len(self.by_wire_slot) < len(self.leases):
            for lease in [lease for lease in self.leases.values() if lease.wire_slot is None]:
                self._open(lease)

    def close(self, lease: DraftLease, cause: Cause) -> None:
        """Close the lease's slot on the worker. Another lease may take the slot at once."""
        if lease.open and self._channel.up:
            self._channel.build_and_send(self._channel.connection.close, lease.wire_slot, cause)
            if lease.wire_slot in self._served_wire_slots:
                self.open_balance -= 1
            elif self.is_worker_full:
                self.is_load_outdated = True
        self._vacate(lease)

    def record_reply(self, wire_slot: int) -> None:
        """Record that the worker has answered a round of this slot, and so holds its context."""
        self._served_wire_slots.add(wire_slot)

    def lose(self, wire_slot: int) -> None:
        """Mark a slot as lost. `revive` resets it when its pause is over."""
        lease = self.by_wire_slot.get(wire_slot)
        if lease is None:
            return
        self._channel.counts.generation_bumps += 1
        lease.lost = True
        lease.replied = False
        lease.losses += 1
        lease.retry_ns = self._channel.now_ns() + lease.pause_ns()

    def revive(self, now: int) -> None:
        """Reset the lost slots that are due, and resend their context. Each pauses again while the worker prefills."""
        for lease in self.leases.values():
            if self._channel.up and lease.lost and now >= lease.retry_ns:
                lease.lost = False
                lease.ready_ns = now + lease.pause_ns()
                self._renew(lease)

    def vacate_all(self) -> None:
        """Free all slots after the connection has ended. The leases wait for the next connection."""
        self._channel.counts.generation_bumps += len(self.by_wire_slot)
        self.open_balance_when_full = None
        self.is_load_outdated = False
        for lease in self.leases.values():
            if lease.wire_slot is not None:
                lease.worker_lost(self._channel.now_ns())
            self._vacate(lease)
            lease.losses = lease.ready_ns = 0

    def _open(self, lease: DraftLease) -> None:
        """Open the lease in the worker's lowest free slot, if there is one, and begin to send its context."""
        if not self.free_slots or lease.is_unsupported:
            return
        wire_slot = next(slot for slot in range(self.capacity) if slot not in self.by_wire_slot)
        lease.replied = lease.needs_restart = False
        lease.worker_cached_tokens = lease.last_drafted_anchor = lease.steps = 0
        start, start_digest = self._credit.origin(lease)
        try:
            frame = self._channel.connection.open(
                wire_slot,
                lease.session,
                seed=lease.seed,
                support=SupportPolicy(lease.support),
                lane=lease.lane,
                draft_temperature_micro=round(lease.temperature * MICRO),
                context_start=start,
                start_digest=start_digest,
                **on_wire.fields_of(lease.answer_scope),
            )
        except LocalProtocolError as error:
            # The worker does not support this lease's sampling settings, so the request decodes without drafts.
            self._channel.last_error = str(error)
            lease.is_unsupported = True
            return
        lease.wire_slot = wire_slot
        self.by_wire_slot[wire_slot] = lease
        self.open_balance += 1
        lease.open = True
        negotiated = self._channel.connection.negotiated
        lease.is_length_limited = negotiated is not None and not negotiated.bare_tokens
        if self._can_resume_from_cache(lease):
            lease.worker_cached_tokens = self._credit.worker_cache.claim_prefix(
                lease, free_slots=self.capacity - len(self.by_wire_slot)
            )
        if self._channel.send([frame]):
            self._credit.feed(lease)

    def _can_resume_from_cache(self, lease: DraftLease) -> bool:
        negotiated = self._channel.connection.negotiated
        return lease.may_resume and not lease.start and negotiated is not None and negotiated.bare_tokens

    def _vacate(self, lease: DraftLease) -> None:
        if lease.wire_slot is not None:
            del self.by_wire_slot[lease.wire_slot]
            self._served_wire_slots.discard(lease.wire_slot)
        lease.wire_slot = None
        lease.open = lease.lost = lease.replied = lease.is_unsupported = False

    def _renew(self, lease: DraftLease) -> None:
        """RESET the slot. After a second loss OPEN it anew: a worker that missed the first OPEN ignores RESET.

        A lease that a full worker has never served may have found no room. It is closed, and waits for room.
        """
        may_lack_room = self.is_worker_full and lease.wire_slot not in self._served_wire_slots
        if lease.losses < 2 and not may_lack_room:
            if self._credit.restart(lease, Cause.ROUND_TIMED_OUT):
                self._credit.feed(lease)
            return
        self.close(lease, Cause.ROUND_TIMED_OUT)
        self._open(lease)
