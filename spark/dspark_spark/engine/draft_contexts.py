"""What workers must know of each request: its lease, and the taps of its committed positions."""

from __future__ import annotations

from dspark.models.segments import Taps
from dspark.speculative import ResolvedDrafter
from dspark_proto import Lane, prefix_digest
from dspark_spark.drafting.leases import DraftLease, DraftSource
from dspark_spark.drafting.tap_store import new_tap_store
from dspark_spark.engine.lanes import MATCH_DRAFT_TEMPERATURE
from dspark_spark.engine.sequence import Sequence


class DraftContexts:
    """Owns the tap store. Sessions are numbered from `last_session` + 1."""

    def __init__(self, drafter: ResolvedDrafter, link: DraftSource, slots: int, max_context: int) -> None:
        self.last_session = 0
        self._drafter, self._link = drafter, link
        self._store = new_tap_store(slots, max_context, drafter.config.tap_width)

    def begin(self, sequence: Sequence) -> None:
        """Give the request a lease, if it wants drafts."""
        if sequence.request.speculate:
            sequence.lease = self._new_lease(sequence)
            self._link.lease(sequence.lease)

    def extend(self, sequence: Sequence, taps: Taps) -> None:
        """Keep the taps of the next committed positions. They go to the worker with the next STEP."""
        lease = sequence.lease
        if lease is not None:
            start, end = lease.known, lease.known + len(taps)
            lease.taps[start:end] = taps
            lease.digest = prefix_digest(sequence.tokens[start:end], lease.digest)
            lease.known = end

    def prefill(self, sequence: Sequence, taps: Taps) -> None:
        """Keep the taps of a prompt's chunk and send them at once: the worker takes them in beside the next chunk."""
        if sequence.lease is not None:
            self.extend(sequence, taps)
            self._link.feed(sequence.lease)

    def end(self, sequence: Sequence) -> None:
        if sequence.lease is not None:
            self._link.release(sequence.lease)

    def _new_lease(self, sequence: Sequence) -> DraftLease:
        drafter = self._drafter
        self.last_session += 1
        lane, wanted = sequence.lane, drafter.draft_temperature
        own = sequence.policy.temperature
        if lane is Lane.MATCH:
            own = min(own, MATCH_DRAFT_TEMPERATURE)
        temperature = own if wanted is None else wanted
        if lane is Lane.GREEDY:
            temperature = 0.0
        return DraftLease(
            slot=sequence.slot,
            session=self.last_session,
            seed=sequence.seed,
            lane=lane,
            # Ids are all that the match and greedy lanes use: their rows have one entry.
            support=drafter.support(temperature) if lane is Lane.RATIO else 1,
            temperature=temperature,
            taps=self._store[sequence.slot],
            tokens=sequence.tokens,
        )
