"""Tables that the host writes and uploads to fixed addresses, which a CUDA graph may read."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_ALIGNMENT_BYTES = 16
_FIRST_BUFFER_BYTES = 1 << 20

_open_upload: ContextVar[JointUpload | None] = ContextVar("open_upload", default=None)


class MirroredTable:
    """A table of numbers in pinned memory, and its copy `on_device`. Both start as zeros."""

    @torch.inference_mode(False)  # a tensor from inference mode could not be written outside it
    def __init__(self, rows: int, columns: int, device: torch.device, dtype: torch.dtype = torch.int64) -> None:
        self._pinned = torch.zeros(rows, columns, dtype=dtype, pin_memory=True)
        self._host = self._pinned.numpy()
        self.on_device = torch.zeros(rows, columns, dtype=dtype, device=device)
        self._device_bytes = self.on_device.flatten().view(torch.uint8)
        self._uploaded = torch.cuda.Event()  # type: ignore[no-untyped-call]
        self._is_uploading = False

    def edit(self) -> NDArray[Any]:
        """Return the host's table for writing. This waits only if the last upload is still reading it."""
        if self._is_uploading and not self._uploaded.query():  # type: ignore[no-untyped-call]
            self._uploaded.synchronize()
        self._is_uploading = False
        return self._host

    def upload(self, end_row: int, first_row: int = 0) -> None:
        """Begin to copy these rows to the device, or add them to the `JointUpload` that is open."""
        if (joint_upload := _open_upload.get()) is not None:
            joint_upload.add(self, first_row, end_row)
            return
        self.on_device[first_row:end_row].copy_(self._pinned[first_row:end_row], non_blocking=True)
        self._uploaded.record(torch.cuda.current_stream(self.on_device.device))
        self._is_uploading = True

    def view_bytes(self, first_row: int, end_row: int) -> tuple[NDArray[np.uint8], Tensor]:
        """Return the bytes of these rows on the host, and those on the device."""
        host_bytes = self._host[first_row:end_row].ravel().view(np.uint8)
        start = first_row * self._host.strides[0]
        return host_bytes, self._device_bytes[start : start + len(host_bytes)]


class JointUpload:
    """Sends the rows of many tables to the device in one copy, after which one kernel puts them in their places.

    Two buffers take turns. So the host can stage a round while the upload of the last one still waits for its turn.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._buffers = deque(MirroredTable(_FIRST_BUFFER_BYTES, 1, device, torch.uint8) for _ in range(2))
        self._rows_by_table: dict[MirroredTable, tuple[int, int]] = {}

    @contextmanager
    def open(self) -> Iterator[None]:
        """Hold back the uploads of this block until its end. Code that computes within it must be `uploading_now`."""
        token = _open_upload.set(self)
        try:
            yield
        finally:
            _open_upload.reset(token)
            self.send()  # also after an error, since callers count these rows as uploaded

    def add(self, table: MirroredTable, first_row: int, end_row: int) -> None:
        earlier_first, earlier_end = self._rows_by_table.get(table, (first_row, end_row))
        self._rows_by_table[table] = min(first_row, earlier_first), max(end_row, earlier_end)

    def send(self) -> None:
        """Begin to upload the rows that were added."""
        if not self._rows_by_table:
            return
        parts = [table.view_bytes(*rows) for table, rows in self._rows_by_table.items()]
        max_bytes = sum([len(host_bytes) + _ALIGNMENT_BYTES for host_bytes, _ in parts])
        self._buffers.rotate()
        if len(self._buffers[0].on_device) < max_bytes:
            self._buffers[0] = MirroredTable(2 * max_bytes, 1, self._device, torch.uint8)
        buffer = self._buffers[0]
        staged_bytes = buffer.edit()[:, 0]
        sources = []
        start = 0
        for host_bytes, _ in parts:
            end = start + len(host_bytes)
            staged_bytes[start:end] = host_bytes
            sources.append(buffer.view_bytes(start, end)[1])
            start = end + -end % _ALIGNMENT_BYTES
        buffer.upload(start)
        torch._foreach_copy_([device_bytes for _, device_bytes in parts], sources)
        self._rows_by_table.clear()


@contextmanager
def uploading_now() -> Iterator[None]:
    """Send what an open `JointUpload` holds back, and let the uploads of this block begin at once."""
    joint_upload = _open_upload.get()
    token = _open_upload.set(None)
    try:
        if joint_upload is not None:
            joint_upload.send()
        yield
    finally:
        _open_upload.reset(token)
