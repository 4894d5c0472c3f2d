"""Keeps each request's draft context, which is what its drafter reads, up to date at the draft workers.

The context is the request's tokens, its *taps* (hidden states of the target), or both. Taps are kept in a paged *tap
store*, in blocks of `BLOCK` tokens, and are usually sent with the next STEP, the message that asks for drafts. A
*lease* is one request's claim on a slot of a draft worker, and a `Lane` is an acceptance mode (see `lanes`).
"""

from collections.abc import Hashable

from dspark.drafters.draft_window import max_running_taps
from dspark.models.segments import Taps
from dspark.startup.speculative import ResolvedDrafter
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.images import ShiftedTokens
from dspark_spark.drafting.source import DraftSource
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.engine.lanes import choose_draft_temperature
from dspark_spark.engine.sequence import Sequence


class DraftContexts:
    """The engine's adapter to the drafting client.

    The tap store is sized for what the drafter reads of all running requests, plus `cached_positions` of ended
    requests. `pool` is the most tokens that all slots hold together. A `recurrent` target cannot recompute the taps of
    the last part of a cached prefix, so the taps of whole prompts are cached for it.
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
        tap_width = drafter.config.tap_width
        drafter_context = drafter.config.max_context
        max_running_tokens = pool or slots * max_context
        running_positions = min(slots * max_running_taps(drafter.config, max_context), max_running_tokens)
        running_positions += slots * BLOCK  # each request has a partial block
        store = TapStore(running_positions + cached_positions, tap_width, cached_positions) if tap_width else None
        worker_limit = drafter_context if store is None and drafter_context < max_context else None
        self.client = DraftClient(
            drafter, link, store, window=worker_limit, audit_rate=audit_rate, skips_unread=not recurrent
        )
        self._caches_taps = bool(cached_positions)

    def begin(self, sequence: Sequence, salt: Hashable = None) -> None:
        """Give the request a lease, if it wants drafts. The taps of its prefix cache hit come from the tap store."""
        if sequence.request.speculate:
            partial_block_taps = sequence.last_taps
            # A drafter that reads only tokens gets the text without its images, shifted so that both end alike.
            text_tokens = sequence.text_tokens if self.client.taps is None else None
            text_start = 0 if text_tokens is None else len(sequence.tokens) - len(text_tokens)
            if not self._caches_taps:
                salt = self.client.last_session  # a unique cache salt, so that workers share no prefix
            sequence.lease = self.client.begin(
                sequence.slot,
                sequence.tokens if text_tokens is None else ShiftedTokens(text_tokens, text_start),
                lane=sequence.lane,
                temperature=choose_draft_temperature(sequence.lane, sequence.policy, self.client.drafter),
                seed=sequence.seed,
                computed=sequence.computed - (0 if partial_block_taps is None else len(partial_block_taps)),
                salt=sequence.images.add_to_salt(salt),
                held_back=True,  # the worker hears of the request only once there is something to send
                text_start=text_start,
            )
            if partial_block_taps is not None:
                self.extend(sequence, partial_block_taps)
        sequence.last_taps = None

    def extend(self, sequence: Sequence, taps: Taps, *, send: bool = False) -> None:
        """Add the taps of the next committed positions. They are sent with the next STEP, or with `send` at once."""
        if sequence.lease is not None:
            self.client.context(sequence.lease, taps, send=send)

    def extend_lazily(self, sequence: Sequence, taps: Taps) -> None:
        """Add taps as `extend` does, but copy them into the store only later. Use this while speculation is paused."""
        if sequence.lease is not None:
            self.client.defer_context(sequence.lease, taps)

    def announce(self, sequence: Sequence) -> None:
        """Send the worker what is known before the target's prefill: a draft model's prompt, or cached taps."""
        if (lease := sequence.lease) is None:
            return
        if self.client.taps is None:
            self.client.context(lease, send=True)
        elif lease.context_end > lease.start:  # the prefix cache had taps
            self.client.feed(lease)

    def last_taps(self, sequence: Sequence, end: int) -> Taps | None:
        """Return the taps of the partial block before `end`, to be saved with a recurrent state at that position."""
        lease = sequence.lease
        taps = self.client.taps
        if lease is None or taps is None or not end % BLOCK:
            return None
        self.client.context(lease, taps.store.rows[:0])  # adding no taps flushes the deferred taps
        return taps.copy_partial_block(lease, end)

    def end(self, sequence: Sequence) -> None:
        if sequence.lease is not None:
            self.client.end(sequence.lease)
