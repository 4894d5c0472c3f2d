"""The prefix cache for a target with sliding-window attention.

A *text* is the prompt and the answer of one request, and a *slot* is one request's region of the KV cache. A *state* is
a saved copy of the window at some position, and a *checkpoint* is a position at which a request is to save one. A
*leader* is a running request whose prefix a waiting request will reuse.

The layers with a window keep only their latest KV entries, in a ring buffer. So the window is saved and restored like a
recurrent state. But a hit can also end wherever its window is still available: in the ring of a slot, or in a state
that was saved within the first window. Short texts therefore need no checkpoints.

A ring holds the window and 512 further positions, or 32 on llama.cpp, where timing passes takes 256 more. A shorter
context is kept whole. Beside saved states, a hit can end wherever a slot's ring still has the window, and anywhere in a
saved text that fits into one window.
"""

from typing import cast

from dspark.models.segments import WindowTarget
from dspark.process.hardware.device_health import if_memory_allows
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedState, CachedText
from dspark_spark.engine.cache.prefix_cache import PrefixHit
from dspark_spark.engine.cache.slot_table import Matches
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.cache.transfers import HostBuffer
from dspark_spark.engine.sequence import Sequence


class WindowCache(StateCache):
    """A `StateCache` whose states are sliding windows."""

    def _claim_hit(self, text: CachedText, matches: Matches, hit: PrefixHit) -> PrefixHit:
        """Copy the hit's window at once if a running request's next pass may overwrite it."""
        state = hit.state
        if state is not None and state.buffer is None and state.slot in self.running:
            state.buffer = self._copy_window(hit.source, state.slot, hit.length)
            if state.buffer is None:
                hit = PrefixHit(CachedText())
        return super()._claim_hit(text, matches, hit)

    def _copy_window(self, source: CachedText, slot: int, position: int) -> HostBuffer | None:
        """Return a buffer with the window that ends at `position`, or None if memory does not suffice."""
        buffer = self.ram_tier.reserve_state(position)
        buffer.key = (source, position)
        buffer.pieces[0] = if_memory_allows(cast(WindowTarget, self._model).save_state, self.kv_cache, slot, position)
        return None if buffer.pieces[0] is None else buffer

    def _find_transient_states(
        self, sequence: Sequence, text: CachedText, matches: Matches
    ) -> list[tuple[CachedText, CachedState]]:
        model = cast(WindowTarget, self._model)
        slots = self.slots.by_text()
        max_hit = self._find_longest_kv_hit(sequence, matches).length
        transient_states = []
        # A window may just have been copied, for example for another choice of the same call.
        copied_windows = {buffer.key: buffer for buffer in self.ram_tier.find_states_in_transit()}
        for cached_text, common_tokens in matches.items():
            hit = self.align_hit(sequence, min(max_hit, common_tokens, cached_text.cached_tokens))
            if not hit:
                continue
            taps = self.index.copy_last_taps(cached_text, hit)
            slot = slots.get(cached_text)
            if (
                slot is not None
                and not self.transfers.count_backlog(slot, writing=False)
                and hit in model.starts(self.kv_cache, slot)
            ):
                transient_states.append(
                    (cached_text, CachedState(hit, slot, copied_windows.get((cached_text, hit)), taps))
                )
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
