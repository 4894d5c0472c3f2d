"""Hands a round's results to the next round on the device, so that the host can launch that one before it reads them.

The host stages each request as if the round in flight accepted no draft, and with a placeholder for its anchor. The
device then *settles* what was staged: it fills in the anchor, and moves the positions on by the accepted drafts.
"""

import torch
from torch import Tensor

from dspark.sampling.on_device.records import Rule, Status, Word

PENDING_ANCHOR = -1
"""The placeholder for the token that the round in flight samples."""
BEFORE_PENDING_ANCHOR = -2
"""The placeholder for the token before that one: the last accepted draft, or else that round's anchor."""
_ACCEPTED = 0


class PendingAnchors:
    """The results of the round in flight, by slot. A CUDA graph can capture each method."""

    def __init__(self, padding_slot: int, device: torch.device) -> None:
        self._padding_slot = padding_slot
        self._table = torch.zeros(padding_slot + 1, 3, dtype=torch.int64, device=device)
        """Each slot's accepted drafts, and then its two last tokens. So a placeholder is the index of its token."""

    def note(self, records: Tensor, verdicts: Tensor, pass_ids: Tensor) -> None:
        """Keep the `verdicts` of a pass without prefill. A failed request gets a token that is safe to read."""
        records = records[: len(verdicts)]
        accepted, token, status = verdicts[: len(records)].long().unbind(1)
        is_request = records[:, Word.RULE] != Rule.NONE.value
        has_token = is_request & (status == Status.OK.value)
        accepted = accepted.where(has_token, 0)
        token_before = pass_ids[records[:, Word.FIRST_ROW] + accepted]
        slots = records[:, Word.SLOT].where(is_request, self._padding_slot)
        self._table[slots] = torch.stack([accepted, token_before, token.where(has_token, 0)], dim=1)

    def count_accepted(self, slots: Tensor) -> Tensor:
        return self._table[:, _ACCEPTED][slots]

    def fill_in(self, ids: Tensor, slots: Tensor) -> Tensor:
        """Return the `ids` of these slots' tokens without placeholders."""
        return ids.where(ids >= 0, self._table[slots, ids.clamp(max=0)])

    def settle_records(self, records: Tensor) -> None:
        accepted = self.count_accepted(records[:, Word.SLOT])
        for word in Word.ANCHOR_POSITION, Word.GENERATED_COUNT:
            records[:, word] = records[:, word] + accepted
