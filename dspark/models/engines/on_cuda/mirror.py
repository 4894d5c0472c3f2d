"""A table that the host writes in pinned memory and uploads to a fixed address, which a CUDA graph may read."""

from typing import Any

import torch
from numpy.typing import NDArray


class MirroredTable:
    """A table of integers on the host, and its copy `on_device`. Both start as zeros."""

    @torch.inference_mode(False)  # a tensor from inference mode could not be written outside it
    def __init__(self, rows: int, columns: int, device: torch.device, dtype: torch.dtype = torch.int64) -> None:
        self._pinned = torch.zeros(rows, columns, dtype=dtype, pin_memory=True)
        self._host = self._pinned.numpy()
        self.on_device = torch.zeros(rows, columns, dtype=dtype, device=device)
        self._uploaded = torch.cuda.Event()  # type: ignore[no-untyped-call]
        self._is_uploading = False

    def edit(self) -> NDArray[Any]:
        """Return the host's table for writing. This waits only if the last upload is still reading it."""
        if self._is_uploading and not self._uploaded.query():  # type: ignore[no-untyped-call]
            self._uploaded.synchronize()
        self._is_uploading = False
        return self._host

    def upload(self, end_row: int, first_row: int = 0) -> None:
        """Begin to copy these rows to the device."""
        self.on_device[first_row:end_row].copy_(self._pinned[first_row:end_row], non_blocking=True)
        self._uploaded.record(torch.cuda.current_stream(self.on_device.device))
        self._is_uploading = True
