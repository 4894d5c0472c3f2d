"""The prefix cache for a target with sliding-window attention.

The layers with a window keep only their latest KV entries, in a ring buffer. So a hit needs a copy of the window at its
end. That copy is saved and restored like the recurrent *state* of a `StateCache`.

A hit can also end where no state was saved, in two cases. The ring buffer of a slot may still hold the hit's window,
since it is somewhat larger than one window. Or a later state was saved within the first window, and so holds all
earlier positions too. Short texts therefore need no checkpoints at which states are saved.

A paged target has pages in place of a ring buffer. A *link*, by which a slot shares the pages of another, then also
shares the window that the other still holds, so that nothing is copied.
"""

from typing import cast

from dspark.models.segments import WindowTarget
from dspark.process.hardware.device_health import try_kv_transfer
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedState, CachedText, round_down
from dspark_spark.engine.cache.prefix_cache import PrefixHit
from dspark_spark.engine.cache.slot_table import Matches
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.cache.transfers import HostBuffer
from dspark_spark.engine.sequence import Sequence


class WindowCache(StateCache):
    """A `StateCache` whose states are sliding windows. A *leader* is a running request whose prefix another reuses."""

    def _claim_hit(self, text: CachedText, matches: Matches, hit: PrefixHit) -> PrefixHit:
        """Copy the hit's window at once if a running request's next pass may overwrite it."""
        state = hit.state
        is_paged = self._model.description.is_paged  # `_queue_state` then copies it, if it cannot be shared
        if state is not None and state.buffer is None and state.slot in self.running and not is_paged:
            state.buffer = self._copy_window(hit.source, state.slot, hit.length)
            if state.buffer is None:
                hit = PrefixHit(CachedText())
        return super()._claim_hit(text, matches, hit)

    def _queue_state(self, hit: PrefixHit, slot: int) -> None:
        """Let a paged target share the window, unless the link must wait until the slot's old text is offloaded."""
        if hit.state is None or not self._model.description.is_paged:
            super()._queue_state(hit, slot)
            return
        for lost_location in self.transfers.make_links():
            self.transfers.invalidate(lost_location)
        is_linked = all(transfer.destination != slot for transfer in self.transfers.pending)
        if is_linked and hit.length in cast(WindowTarget, self._model).starts(self.kv_cache, slot):
            return
        if hit.state.buffer is not None or hit.state.slot == slot or hit.state.slot not in self.running:
            super()._queue_state(hit, slot)
        elif (buffer := self._copy_window(hit.source, hit.state.slot, hit.length)) is not None:
            self.transfers.add_state(buffer, slot, hit.length)
        else:
            self.transfers.invalidate(slot)

    def _copy_window(self, source: CachedText, slot: int, position: int) -> HostBuffer | None:
        """Return a buffer with the window that ends at `position`, or None if memory does not suffice."""
        buffer = self.ram_tier.reserve_state(position)
        buffer.key = (source, position)
        buffer.pieces[0] = try_kv_transfer(cast(WindowTarget, self._model).save_state, self.kv_cache, slot, position)
        return None if buffer.pieces[0] is None else buffer

    def _plan_checkpoints(self, sequence: Sequence, text: CachedText) -> set[int]:
        """Postpone the checkpoints of a short prompt on a paged target, where a copy to RAM stalls many streams.

        The slot serves all of them until the text outgrows its first window, and most such requests end before that.
        """
        expected_positions = super()._plan_checkpoints(sequence, text)
        in_prompt = [position for position in sequence.checkpoints if position <= text.prompt_length]
        can_postpone = self._model.description.is_paged and not self.has_disk_tier and self._taps is None
        if can_postpone and in_prompt and text.prompt_length < self._first_window_end:
            text.postponed_checkpoint = in_prompt[-1]  # its state serves the earlier ones too
            sequence.checkpoints = [self._first_window_end]
        return expected_positions

    def _save_state(self, sequence: Sequence, position: int) -> None:
        _, text = self.running[sequence.slot]
        if text.postponed_checkpoint and position == self._first_window_end:
            position = text.postponed_checkpoint
        super()._save_state(sequence, position)

    @property
    def _first_window_end(self) -> int:
        return round_down(self._model.description.window, BLOCK)

    def _find_transient_states(
        self, sequence: Sequence, text: CachedText, matches: Matches
    ) -> list[tuple[CachedText, CachedState]]:
        """Return a state for each cached text whose ring buffer, or whose saved first window, covers the hit."""
        model = cast(WindowTarget, self._model)
        slots = self.slots.slots_by_text()
        max_hit = self._find_longest_kv_hit(sequence, matches).length
        transient_states = []
        # A window may just have been copied, for example for another choice of the same call.
        copied_windows = {buffer.key: buffer for buffer in self.ram_tier.find_states_in_transit()}
        for cached_text, common_tokens in matches.items():
            hit = self.align_hit(sequence, min(max_hit, common_tokens, cached_text.cached_tokens))
            if not hit:
                continue
            taps = self.index.copy_last_taps(cached_text, hit)  # hidden states for the drafter
            slot = slots.get(cached_text)
            is_ring_filled = slot is not None and not self.transfers.count_backlogs(writing=False)[slot]
            if slot is not None and is_ring_filled and hit in model.starts(self.kv_cache, slot):
                ring_state = CachedState(hit, slot, copied_windows.get((cached_text, hit)), taps)
                transient_states.append((cached_text, ring_state))
            for position, state in cached_text.states.items():
                if hit < position <= model.description.window and state.buffer is not None:
                    transient_states.append((cached_text, CachedState(hit, state.slot, state.buffer, taps)))
        return transient_states

    def _arrange_future_hit(self, leader: Sequence, leader_text: CachedText, hit: int) -> bool:
        """Set no checkpoint if the leader's ring will still hold the hit's window at the end of its prompt."""
        target = self._model.description
        if leader.prompt_length < max(target.ring_positions, hit + target.ring_positions - target.window):
            return hit > leader.computed + BLOCK
        return super()._arrange_future_hit(leader, leader_text, hit)
