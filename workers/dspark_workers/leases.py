"""Assigns the drafter's KV cache slots to the requests of all connected verifiers.

Each verifier (a `VerifierPeer`) numbers its requests with its own `slot` numbers. A `WorkerLease` is the worker's
record of one such request, and maps it to a *state slot*, which is a slot of the drafter's KV cache.

A state slot is either free or belongs to one lease. If none is free, or a request's context cannot be extended, its
lease has no state slot, and gets no drafts until the verifier sends RESET. Other leases are not affected.
"""

from collections.abc import Callable

import numpy as np

from dspark.drafters.kind import ContextError
from dspark_proto import Buffer
from dspark_workers.peers import VerifierPeer, WorkerLease
from dspark_workers.report import WorkerCounters, logger
from dspark_workers.slots import DraftSlots

_TAP_DTYPE = np.dtype("<u2")
STALE_NS = 5_000_000_000
"""A verifier that is silent this long may lose its state slots to others. A live verifier pings every second."""


class WorkerLeases:
    """Shares the slots of `state` among the leases of `peers`."""

    def __init__(self, state: DraftSlots, peers: dict[bytes, VerifierPeer], counters: WorkerCounters) -> None:
        self._state = state
        self._peers = peers
        self._counters = counters
        self.free = list(range(state.slots))
        self.is_connected: Callable[[bytes], bool] = lambda name: True
        """Whether a peer's connection is open, as far as the transport knows."""

    @property
    def taken(self) -> int:
        """The number of state slots in use."""
        return self._state.slots - len(self.free)

    def load_permille(self, now_ns: int) -> int:
        """Return the share of slots that a new request cannot get, in thousandths.

        The slots of an absent verifier count as free. A verifier that has reconnected leaves its old slots behind.
        """
        taken = self.taken
        for peer in self._peers.values():
            if peer.leases and self._is_absent(peer, now_ns):
                taken -= sum(lease.state_slot is not None for lease in peer.leases.values())
        return 1000 * taken // self._state.slots

    def state_slot(self, peer: VerifierPeer, slot: int) -> int | None:
        """Return the state slot that serves this verifier's slot number `slot`, if any."""
        lease = peer.leases.get(slot)
        return None if lease is None else lease.state_slot

    def open_context(self, peer: VerifierPeer, slot: int, context_start: int, start_digest: bytes, now_ns: int) -> None:
        """Give the lease an empty state slot. If there is none, its steps are refused until the next RESET."""
        lease = peer.leases.get(slot)
        if lease is None:
            return
        lease.first_draft_position = 0
        lease.last_drafts = []
        lease.guesses = None  # drafts that were computed ahead belong to the old context
        if lease.state_slot is None:
            if not self.free:
                self._evict_absent_verifier(now_ns)
            lease.state_slot = self.free.pop() if self.free else None
            if lease.state_slot is None:
                logger.warning("verifier %s: all slots are taken: raise --slots, or add a worker", peer.host)
        if lease.state_slot is not None:
            try:
                self._state.open(lease.state_slot, context_start, start_digest)
            except Exception:  # this can fail on a GPU, and must not affect other requests
                logger.exception("verifier %s: a context could not be opened", peer.host)
                self.vacate(lease)

    def extend(
        self, peer: VerifierPeer, slot: int, first_position: int, rows: int, taps: Buffer, token_ids: Buffer | None
    ) -> bool:
        """Append `rows` committed positions to a request's context, from `first_position` on.

        `taps` are the target's hidden states in bf16. Return False if the lease has no state slot, or has lost it
        because the context could not be extended.
        """
        lease = peer.leases.get(slot)
        if lease is None or lease.state_slot is None:
            return False
        lease.guesses = None
        if rows == 0:
            return True
        try:
            tap_rows = np.frombuffer(taps, _TAP_DTYPE).reshape(rows, -1) if taps else np.empty((rows, 0), np.uint16)
            if token_ids:
                self._state.add_tokens(lease.state_slot, first_position, np.frombuffer(token_ids, dtype="<i4").tolist())
            self._state.extend(lease.state_slot, first_position, tap_rows)
        except ContextError as error:
            logger.warning("verifier %s: %s", peer.host, error)
        except Exception:  # a failing request must not affect the others
            logger.exception("verifier %s: a context could not be extended", peer.host)
        else:
            self._counters.context_rows += rows
            return True
        self.vacate(lease)
        return False

    def commit(self, peer: VerifierPeer, slot: int, accepted: int) -> bool:
        """Commit the first `accepted` drafts of the last round, whose ids a STEP with taps does not repeat.

        Return False if the state slot had to be given up, as `extend` does.
        """
        lease = peer.leases.get(slot)
        if lease is not None and lease.state_slot is not None:
            try:
                self._state.add_tokens(lease.state_slot, lease.first_draft_position, lease.last_drafts[:accepted])
            except Exception:
                logger.exception("verifier %s: a context could not be extended", peer.host)
                self.vacate(lease)
                return False
        return True

    def vacate(self, lease: WorkerLease) -> None:
        """Free the lease's state slot; the lease stays."""
        if lease.state_slot is not None:
            try:
                self._state.close(lease.state_slot)
            except Exception:  # the slot's next `open` forgets what it held
                logger.exception("a context could not be closed")
            self.free.append(lease.state_slot)
            lease.state_slot = lease.guesses = None

    def release(self, peer: VerifierPeer, slot: int) -> None:
        """End the lease of the verifier's `slot`, and free its state slot."""
        lease = peer.leases.pop(slot, None)
        if lease is not None:
            self.vacate(lease)

    def release_all(self, peer: VerifierPeer) -> None:
        """End every lease of a verifier."""
        for slot in list(peer.leases):
            self.release(peer, slot)

    def forget(self, peer: VerifierPeer) -> None:
        """End the leases of a verifier that is gone, and remove it from `peers`."""
        self.release_all(peer)
        self._peers.pop(peer.name, None)

    def _is_absent(self, peer: VerifierPeer, now_ns: int) -> bool:
        """Return whether the verifier has been silent for `STALE_NS`, or its connection has ended.

        An orderly exit can leave slots behind too: once a reply has failed, the verifier's last frames stay unread.
        """
        return now_ns - peer.heard_ns >= STALE_NS or not self.is_connected(peer.name)

    def _evict_absent_verifier(self, now_ns: int) -> None:
        """Free the state slots of the absent verifier that has been silent longest, if there is one.

        If it comes back, it can RESET its requests.
        """
        holders = [
            peer for peer in self._peers.values() if any(lease.state_slot is not None for lease in peer.leases.values())
        ]
        absent = [peer for peer in holders if self._is_absent(peer, now_ns)]
        victim = min(absent, key=lambda peer: peer.heard_ns, default=None)
        if victim is None:
            return
        for lease in victim.leases.values():
            if lease.state_slot is not None:
                self._counters.stolen_slots += 1
            self.vacate(lease)
