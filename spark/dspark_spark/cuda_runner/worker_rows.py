"""Uploads the draft distributions q that workers have sent, so that the device's sampler can verify their drafts."""

from collections.abc import Sequence

import numpy as np
import torch

from dspark.models.engines.on_cuda.attention_plan import count_within_groups
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.sampling.dyadic import PaddedRows
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.row import Int32s, Int64s, ProposalRow
from dspark_proto.limits import SUPPORT_MAX

_SLOT, _DRAFT_INDEX, _FIRST_ID = range(3)
_FIRST_COUNT = _FIRST_ID + SUPPORT_MAX


def fit_on_device(rows: Sequence[ProposalRow]) -> bool:
    """Return whether the device has room for these rows. Every sparse row fits, and a dense one rarely."""
    return isinstance(rows, PaddedRows) or all(len(row) <= SUPPORT_MAX for row in rows)


class WorkerRows:
    """The pinned table through which up to `max_rows` rows reach `sampler`."""

    def __init__(self, sampler: DeviceSampler, max_rows: int, device: torch.device) -> None:
        self._sampler = sampler
        self._table = MirroredTable(max_rows, _FIRST_COUNT + SUPPORT_MAX, device, torch.int32)
        self._row_count = 0

    def stage(self, rows_by_slot: dict[int, Sequence[ProposalRow]]) -> None:
        """Upload each slot's validated rows. The wire's buffers are not read, and may be reused already."""
        depths = np.array([len(rows) for rows in rows_by_slot.values()])
        self._row_count = int(depths.sum())
        table = self._table.edit()[: self._row_count]
        table[:] = 0
        table[:, _SLOT] = np.repeat(list(rows_by_slot), depths)
        table[:, _DRAFT_INDEX] = count_within_groups(depths)
        for rows, first_row in zip(rows_by_slot.values(), (depths.cumsum() - depths).tolist(), strict=True):
            if isinstance(rows, PaddedRows):
                _write_entries(table[first_row : first_row + len(rows)], rows.ids, rows.counts)
            else:
                for words, row in zip(table[first_row:], rows, strict=False):
                    _write_entries(words, row.ids, row.counts)
        self._table.upload(self._row_count)

    def write(self) -> None:
        """Give the sampler the uploaded rows."""
        uploaded = self._table.on_device[: self._row_count]
        self._sampler.write_proposal_rows(
            uploaded[:, _SLOT],
            uploaded[:, _DRAFT_INDEX],
            uploaded[:, _FIRST_ID:_FIRST_COUNT],
            uploaded[:, _FIRST_COUNT:],
        )


def _write_entries(words: Int32s, ids: Int32s, counts: Int64s) -> None:
    entry_count = ids.shape[-1]
    words[..., _FIRST_ID : _FIRST_ID + entry_count] = ids
    words[..., _FIRST_COUNT : _FIRST_COUNT + entry_count] = counts
