"""Keeps each request's draft context, which is what its drafter reads, up to date at the draft workers.

The context is the request's tokens, its *taps* (hidden states of the target), or both. Taps are kept in a paged *tap
store*, and usually travel with the next STEP, the message that asks for drafts. A *lease* is one request's claim on a
slot of a draft worker.
"""

from collections.abc import Hashable

from dspark.drafters.draft_window import max_running_taps
from dspark.models.segments import Taps
from dspark.startup.speculative import ResolvedDrafter
from dspark_proto import Lane
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.images import ShiftedTokens
from dspark_spark.drafting.source import DraftSource
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.engine.lanes import MATCH_DRAFT_TEMPERATURE, TRUNCATED_TEMPERATURE_SHARE
from dspark_spark.engine.sequence import Sequence


class DraftContexts:
    """The engine's adapter to the drafting client.

    The tap store is sized for what the drafter reads of all slots, plus `cached_positions` of ended requests. `pool` is
    the most tokens that all slots hold together. A `recurrent` target cannot go back a little to recompute taps, so
    those of whole prompts are cached.
    """

    def __init__(
        self,
        drafter: ResolvedDrafter,
        link: DraftSource,
        slots: int,
        max_context: int,
        audit_rate: float,
        cached_positions: int = 0,
        recurrent: bool = False,
        pool: int | None = None,
    ) -> None:
        width = drafter.config.tap_width
        drafter_context = drafter.config.max_context
        running_positions = (
            min(slots * max_running_taps(drafter.config, max_context), pool or slots * max_context) + slots * BLOCK
        )
        store = TapStore(running_positions + cached_positions, width, cached_positions) if width else None
        worker_limit = drafter_context if store is None and drafter_context < max_context else None
        self.client = DraftClient(
            drafter, link, store, window=worker_limit, audit_rate=audit_rate, skips_unread=not recurrent
        )
        self._caches_taps = bool(cached_positions)

    def begin(self, sequence: Sequence, salt: Hashable = None) -> None:
        """Give the request a lease, if it wants drafts. What it has computed already gets its taps from the cache."""
        if sequence.request.speculate:
            partial_block_taps = sequence.last_taps
            text_tokens = sequence.text_tokens if self.client.taps is None else None
            text_start = 0 if text_tokens is None else len(sequence.tokens) - len(text_tokens)
            if not self._caches_taps:
                salt = self.client.last_session  # a unique salt: workers share nothing
            sequence.lease = self.client.begin(
                sequence.slot,
                sequence.tokens if text_tokens is None else ShiftedTokens(text_tokens, text_start),
                lane=sequence.lane,
                temperature=self._draft_temperature(sequence),
                seed=sequence.seed,
                computed=sequence.computed - (0 if partial_block_taps is None else len(partial_block_taps)),
                salt=sequence.images.salt_taps(salt),
                held_back=True,
                text_start=text_start,
            )
            if partial_block_taps is not None:
                self.extend(sequence, partial_block_taps)
        sequence.last_taps = None

    def extend(self, sequence: Sequence, taps: Taps, *, send: bool = False) -> None:
        """Keep the taps of the next committed positions. They go to the worker with the next STEP, or now."""
        if sequence.lease is not None:
            self.client.context(sequence.lease, taps, send=send)

    def put_aside(self, sequence: Sequence, taps: Taps) -> None:
        """Keep taps as `extend` does, but more cheaply, while speculation is paused."""
        if sequence.lease is not None:
            self.client.defer_context(sequence.lease, taps)

    def announce(self, sequence: Sequence) -> None:
        """Send what needs none of the target's work, before that begins: a draft model's prompt, or cached taps."""
        if (lease := sequence.lease) is None:
            return
        if self.client.taps is None:
            self.client.context(lease, send=True)
        elif lease.known > lease.start:
            self.client.feed(lease)

    def last_taps(self, sequence: Sequence, end: int) -> Taps | None:
        """Return the taps of the partial block before `end`. The store does not cache them, but a state needs them."""
        lease = sequence.lease
        taps = self.client.taps
        if lease is None or taps is None or not end % BLOCK:
            return None
        self.client.context(lease, taps.store.rows[:0])  # adding no taps flushes the deferred taps
        return taps.copy_partial_block(lease, end)

    def end(self, sequence: Sequence) -> None:
        if sequence.lease is not None:
            self.client.end(sequence.lease)

    def _draft_temperature(self, sequence: Sequence) -> float:
        """Return the drafter's temperature. In the match mode, drafts guess the target's sample, so it is capped."""
        configured_temperature = self.client.drafter.draft_temperature
        policy = sequence.policy
        if sequence.lane is Lane.GREEDY:
            return 0.0
        if configured_temperature is not None:
            return configured_temperature
        if sequence.lane is Lane.MATCH:
            return min(policy.temperature, MATCH_DRAFT_TEMPERATURE)
        return TRUNCATED_TEMPERATURE_SHARE * policy.temperature if policy.truncates else policy.temperature
