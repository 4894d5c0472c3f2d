"""Hands a round's results to the next round on the device, so that the host can launch that one before it reads them.

The host stages each request as if the round in flight accepted no draft, and with a placeholder for its anchor. The
device then *settles* what was staged: it fills in the anchor, and moves the positions on by the accepted drafts.
"""

import torch
from torch import Tensor

PENDING_ANCHOR = -1
"""The placeholder for the token that the round in flight samples."""
BEFORE_PENDING_ANCHOR = -2
"""The placeholder for the token before that one: the last accepted draft, or else that round's anchor."""
_ACCEPTED = 0


class PendingAnchors:
    """The results of the round in flight, by slot. A CUDA graph can capture each method."""

    def __init__(self, padding_slot: int, device: torch.device) -> None:
        self.padding_slot = padding_slot
        self._table = torch.zeros(padding_slot + 1, 3, dtype=torch.int64, device=device)
        """Each slot's accepted drafts, and then its two last tokens. So a placeholder is the index of its token."""

    def write(self, slots: Tensor, accepted: Tensor, tokens_before: Tensor, anchors: Tensor) -> None:
        """Keep each slot's number of `accepted` drafts, which must be 0 for padding, and its two last tokens."""
        self._table[slots] = torch.stack([accepted, tokens_before, anchors], dim=1)

    def count_accepted(self, slots: Tensor) -> Tensor:
        return self._table[:, _ACCEPTED][slots]

    def fill_in(self, ids: Tensor, slots: Tensor) -> Tensor:
        """Return the `ids` of these slots' tokens without placeholders."""
        return ids.where(ids >= 0, self._table[slots, ids.clamp(max=0)])
