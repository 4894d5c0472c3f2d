"""Connects the sampler's verdicts and records to `PendingAnchors`, on the device. A graph can capture each function."""

from torch import Tensor

from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.sampling.on_device.records import Rule, Status, Word


def note_verdicts(anchors: PendingAnchors, records: Tensor, verdicts: Tensor, pass_ids: Tensor) -> None:
    """Keep the `verdicts` of a pass without prefill. A failed request gets a token that is safe to read."""
    records = records[: len(verdicts)]
    accepted, token, status = verdicts[: len(records)].long().unbind(1)
    is_request = records[:, Word.RULE] != Rule.NONE.value
    has_token = is_request & (status == Status.OK.value)
    accepted = accepted.where(has_token, 0)
    slots = records[:, Word.SLOT].where(is_request, anchors.padding_slot)
    anchors.write(slots, accepted, pass_ids[records[:, Word.FIRST_ROW] + accepted], token.where(has_token, 0))


def settle_records(anchors: PendingAnchors, records: Tensor) -> None:
    """Move the records of the next round on by the accepted drafts."""
    accepted = anchors.count_accepted(records[:, Word.SLOT])
    for word in Word.ANCHOR_POSITION, Word.GENERATED_COUNT:
        records[:, word] = records[:, word] + accepted
