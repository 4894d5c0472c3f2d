"""What a target is to those who serve it, whatever its architecture and whichever engine computes it."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from dspark.models.config import REPLAYED_ROWS, RING_ROWS, DecoderConfig, TargetSizes, kept_bytes

FINAL_NORM = 0xFFFF
"""In place of a layer's number: the tap behind the last norm, which is what the head reads."""
PANEL = 32
"""The most positions that an engine saves together."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Description(TargetSizes):
    """Where a field has a default, that promises the least."""

    max_context: int
    even_passes: bool
    """A pass takes the same time for any tokens: not so with experts, nor where nobody knows."""
    position_bytes: int
    """Of the cache, for each position of each slot."""
    slot_bytes: int = 0
    """Of the cache, for each slot however long its text is: a recurrent state, or the rings of windows."""
    saved_state_bytes: int = 0
    """Of the host's memory, for each copy that `save_state` gives."""
    spare_bytes: int = 0
    """Of the cache, however many slots it has: states and rows that belong to no request."""
    cache_grows: bool = False
    """The cache takes its memory as texts grow, and not all of it at the start."""
    pools: bool = False
    """`position_bytes` count for the `pool` of `new_cache`, and not for every slot at full length."""
    eos_ids: tuple[int, ...] = ()
    """They end an answer, as the tokenizer's own do."""
    suppressed_ids: tuple[int, ...] = ()
    """Their logits are always minus infinity. `ModelEngine.load` sees to that, for every engine."""
    tap_layers: Collection[int] = ()
    """The layers whose outputs a pass can give."""
    head_width: int = 0
    """Of the tap `FINAL_NORM`, where it may differ from `hidden_size`."""
    rollback: int | None = 0
    """How many of a slot's last positions a segment may replace, if they are not `Segment.firm`; None for any number,
    firm or not. It may always start at 0."""
    replays: bool = False
    """Taking drafts back costs a further pass, over the tokens of the round that stay."""
    copies_prefixes: bool = False
    """A new text can start from any prefix of what a slot holds, in that slot or after `copy_rows` in another."""
    saves_prefixes: bool = False
    """With `copies_prefixes`: it is a `SavingTarget`, so that a prefix can outlast its slot."""
    saves_states: bool = False
    """It is a `RecurrentTarget`: what the two fields above say holds only for prefixes whose state was saved."""
    window: int = 0
    """With `saves_states`: the state is no more than the rows of so many last positions, in the layers with a window.
    While a text is no longer than the `ring`, a segment may start anywhere. A state that is saved within the first
    window serves every earlier position too. Nothing is `Segment.firm`."""
    layout: str = ""
    """Of a loaded target whose copies can go into a file: all that their bits depend on, beside the weights."""
    cuts_anywhere: bool = False
    """Chunks and cached prefixes may end anywhere: no cut changes a row's bits, or fixed cuts would not keep them."""
    cold_sizes: bool = False
    """The first pass over each number of rows is slower than later ones, as behind a link."""

    @property
    def ring(self) -> int:
        """The positions that a slot keeps in the layers with a `window`; 0 without one."""
        return self.window and self.window + (self.rollback or 0)

    def state_bytes(self, position: int) -> int:
        """`saved_state_bytes` behind so many tokens, which may not fill a window yet."""
        filled = min((position + PANEL) / self.window, 1) if self.window else 1
        return math.ceil(self.saved_state_bytes * filled)

    @classmethod
    def of_decoder(
        cls, config: DecoderConfig, number_bytes: int, *, compiled: bool, positions: int | None = None
    ) -> Description:
        """Of a decoder in the compiled pass or on torch. number_bytes: of a number in its cache.

        positions: the most that a slot will have.
        """
        recurrent = config.delta_net
        state_bytes = 4 * recurrent.slot_numbers if recurrent else 0
        window = config.ring_window(positions or config.max_context) if compiled else 0
        row_bytes = kept_bytes(config.keepers(window > 0, in_rings=True), number_bytes)
        whole_panels = window + -window % PANEL
        return cls(
            config.hidden_size,
            config.vocab_size,
            config.layers,
            config.tied_embeddings,
            max_context=config.max_context,
            even_passes=config.experts is None,
            position_bytes=kept_bytes(config.keepers(window > 0), number_bytes),
            slot_bytes=state_bytes + (whole_panels + RING_ROWS) * row_bytes,
            saved_state_bytes=state_bytes + (whole_panels + PANEL) * row_bytes,
            cache_grows=compiled,
            pools=compiled,
            eos_ids=config.eos_ids,
            tap_layers=(*range(config.layers), FINAL_NORM),
            rollback=REPLAYED_ROWS if recurrent else RING_ROWS if window else None,
            copies_prefixes=True,
            saves_prefixes=True,
            saves_states=bool(recurrent or window),
            window=window,
            cuts_anywhere=compiled,
        )
