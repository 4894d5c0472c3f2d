"""Uploads the draft distributions q that workers have sent, so that the device's sampler can verify their drafts."""

from collections.abc import Sequence

import torch

from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.row import ProposalRow
from dspark_proto.limits import SUPPORT_MAX

_SLOT, _DRAFT_INDEX, _FIRST_ID = range(3)
_FIRST_COUNT = _FIRST_ID + SUPPORT_MAX


def fit_on_device(rows: Sequence[ProposalRow]) -> bool:
    """Return whether the device has room for these rows. Every sparse row fits, and a dense one rarely."""
    return all(len(row) <= SUPPORT_MAX for row in rows)


class WorkerRows:
    """The pinned table through which up to `max_rows` rows reach `sampler`, in one copy."""

    def __init__(self, sampler: DeviceSampler, max_rows: int, device: torch.device) -> None:
        self._sampler = sampler
        self._table = MirroredTable(max_rows, _FIRST_COUNT + SUPPORT_MAX, device, torch.int32)

    def upload(self, rows_by_slot: dict[int, Sequence[ProposalRow]]) -> None:
        """Give the sampler each slot's validated rows. The wire's buffers are not read, and may be reused already."""
        table = self._table.edit()
        row_count = 0
        for slot, rows in rows_by_slot.items():
            for index, row in enumerate(rows):
                words = table[row_count]
                entry_count = row.ids.size
                words[:] = 0
                words[_SLOT] = slot
                words[_DRAFT_INDEX] = index
                words[_FIRST_ID : _FIRST_ID + entry_count] = row.ids
                words[_FIRST_COUNT : _FIRST_COUNT + entry_count] = row.counts
                row_count += 1
        self._table.upload(row_count)
        uploaded = self._table.on_device[:row_count]
        self._sampler.write_proposal_rows(
            uploaded[:, _SLOT],
            uploaded[:, _DRAFT_INDEX],
            uploaded[:, _FIRST_ID:_FIRST_COUNT],
            uploaded[:, _FIRST_COUNT:],
        )
