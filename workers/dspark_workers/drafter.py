"""What a worker needs of a drafter, whoever computes it.

Context rows go in, one block a request comes out, and a token after the other is drawn from it. Logits and hidden rows
are arrays of the drafter's own kind: they are only handed back to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from dspark.models.drafters.drafter_config import DrafterConfig


class Contexts(Protocol):
    """Memory for the contexts of all slots."""

    def extend(self, slot: int, first: int, taps: np.ndarray) -> None:
        """The target's taps [rows, taps * d] of positions first, first + 1, ..., in bf16 as uint16."""

    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> Sequence[tuple[Any, Any]]:
        """Base logits and hidden rows, `depth` of each, of one block per place (slot, context end, anchor)."""
        ...


class Drafter(Protocol):
    """`DrafterNetwork` on torch, or `PackedDrafter` in native passes, both of `dspark.models`."""

    config: DrafterConfig

    def new_contexts(self, slots: int, length: int) -> Contexts: ...

    def step_logits(self, base: Any, previous: int) -> np.ndarray:
        """Logits of the draft behind the token `previous`, fp32; the caller may change them."""
        ...

    def confidence_logit(self, hidden: Any, previous: int) -> float | None:
        """Logit of the confidence that this draft is accepted; None without a confidence head."""
        ...


class SteeredDrafter(Drafter, Protocol):
    """A drafter whose Markov head is gated or an rnn."""

    def steered_logits(self, base: Any, hidden: Any, previous: Sequence[int]) -> np.ndarray:
        """In place of `step_logits`: with the block's hidden rows and previous tokens up to this draft."""
        ...
