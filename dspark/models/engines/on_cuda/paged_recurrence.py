"""The recurrent states of a pass on the engine `cuda`, whose plan a CUDA graph reads from a table.

A *stretch* is one request's work: it replays the accepted tokens that its state has not absorbed, and then runs its new
ones (`RecurrentSegmentWork`). Each position of a stretch is a *step*.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.models.engines.on_torch.delta_mixer import Convolve
from dspark.models.engines.on_torch.recurrence import Recurrence
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache, RecurrentSegmentWork

STRETCH_WORDS = len(RecurrentSegmentWork._fields) + 1
"""A row of the table is a `RecurrentSegmentWork`, and the index of its first step. The first row has their number."""
_SLOT, _START, _END = map(RecurrentSegmentWork._fields.index, ("slot", "start", "end"))


def upload_stretches(
    table: MirroredTable, stretches: Sequence[RecurrentSegmentWork], pending_drafts: Int64s | int
) -> None:
    """Upload the stretches, with room for the steps of `pending_drafts` that each may turn out to replay."""
    rows = table.edit()[: 1 + len(stretches)]
    rows[0, 0] = len(stretches)
    if stretches:
        step_counts = np.array([stretch.end - stretch.state_position for stretch in stretches]) + pending_drafts
        rows[1:, :-1] = stretches
        rows[1:, -1] = step_counts.cumsum() - step_counts
    table.upload(len(rows))


def settle_stretches(rows: Tensor, anchors: PendingAnchors) -> None:
    """Let the stretches in these rows replay the drafts that the round in flight has accepted."""
    accepted = anchors.count_accepted(rows[:, _SLOT])
    for column in _START, _END:
        rows[:, column] = rows[:, column] + accepted


class PagedRecurrence(NamedTuple):
    """The `RecurrentPass` over the table `stretches`. A call runs the reference, which reads it on the host."""

    cache: RecurrentCache
    stretches: Tensor

    def __call__(self, layer: int, inputs: Tensor, convolve: Convolve) -> Tensor:
        cache = self.cache
        outputs: Tensor = _run_reference(inputs, self, layer, convolve, (cache.states[layer], cache.inputs[layer]))
        return outputs


@torch.overrides.wrap_torch_function(lambda inputs, *others: (inputs,))
def _run_reference(
    inputs: Tensor, paged: PagedRecurrence, layer: int, convolve: Convolve, written: tuple[Tensor, Tensor]
) -> Tensor:
    """Run the torch engine's recurrence. `written` shows torch's function modes the tensors that this call changes."""
    (count, *_), *rows = paged.stretches.tolist()
    recurrence = Recurrence(paged.cache, [RecurrentSegmentWork(*row[:-1]) for row in rows[:count]])
    recurrence.place([torch.from_numpy(table).to(inputs.device) for table in recurrence.tables])
    return recurrence(layer, inputs, convolve)
