"""Drafts with Gemma 4's *assistant*, the small drafter that Google publishes with the model, on llama.cpp.

It attends to the target's KV cache, so it must run in the target's process. For each request, it stores only the
target's last hidden state (*tap*). All drafts of a round are computed at the position of the anchor, and attend only to
committed tokens.

`dspark.drafters.kind.HostDrafter` describes the methods. A *chain* is a request's drafts.
"""

from collections.abc import Hashable, Iterator, Sequence

import numpy as np

from dspark.drafters.kind import ColocatedTarget, DraftChain, DraftOutput
from dspark.drafters.mtp.network import Hidden, bf16_to_float32
from dspark.drafters.on_llama_cpp import top_k
from dspark.models.engines.llama_cpp.library import DraftContext, TokenSpan
from dspark.models.segments import Taps


class LlamaAssistantDrafter:
    """A drafter that runs in the target's process, and takes one pass for each draft."""

    works_ahead = False
    has_constant_pass_time = True

    def __init__(self, context: DraftContext, beside: ColocatedTarget, vocab_size: int, stop_below: float) -> None:
        self._context = context
        self._colocated_target = beside
        self.stop_below = stop_below
        self.draft_ids = np.arange(vocab_size, dtype=np.int32)
        self._scratch = np.empty(vocab_size, np.float32)
        self._last_taps: dict[int, Hidden] = {}
        self._target_places: dict[int, tuple[int, int]] = {}
        """The target's slot and the anchor's position, for each slot that drafts in this round."""
        self._states: dict[int, Hidden] = {}
        """The hidden state that each slot's next pass starts from."""

    def open(self, slot: int, scope: Hashable) -> None:
        self.close(slot)

    def close(self, slot: int) -> None:
        self._last_taps.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Ignore the tokens, because the assistant reads only the anchor."""

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        if taps.size:
            self._last_taps[slot] = bf16_to_float32(taps[-1])

    def slide_window(self, slot: int, start: int) -> None:
        """Do nothing, because the assistant has no KV cache whose window could move."""

    def catch_up(self) -> bool:
        return False

    def begin(self, chains: Sequence[DraftChain]) -> None:
        top_k.prepare_round(self._context, chains)
        colocated = self._colocated_target
        self._target_places = {}
        for slot in (chain.slot for chain in chains if chain.slot in self._last_taps):
            slot_and_position = colocated.locate_slot(slot)
            if slot_and_position is not None:
                # Drop the target's KV entries of rejected drafts, so that the assistant does not attend to them.
                colocated.target.free_slot(colocated.cache, *slot_and_position)
                self._target_places[slot] = slot_and_position
                self._states[slot] = self._last_taps[slot]

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        context = self._context
        logits_by_slot = {}
        if ready_chains := [chain for chain in chains if chain.slot in self._target_places]:
            spans = [TokenSpan(*self._target_places[c.slot], c.tokens[-1:], outputs=[0]) for c in ready_chains]
            context.run_with_states(spans, np.stack([self._states[chain.slot] for chain in ready_chains]))
            slots = [chain.slot for chain in ready_chains]
            self._states |= zip(slots, context.states(len(ready_chains)).copy(), strict=True)
            logits_by_slot = dict(zip(slots, context.draft_logits(len(ready_chains)), strict=True))
        for chain in chains:
            logits = logits_by_slot.get(chain.slot)
            yield None if logits is None else top_k.make_draft_output(logits, chain.policy, self._scratch)
