"""Copies between the host and a device, through pinned memory that is allocated once.

A copy from or to ordinary memory makes the host wait for the device. Here all arrays of an upload travel as one copy
that nobody waits for, and a download waits once, whatever the number of tensors.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

ALIGNMENT = 256
"""Every array starts at a multiple of this many bytes, which suits all kernels."""


def aligned_bytes(*sizes: int) -> int:
    """Bytes that arrays of so many bytes take together in a `DeviceStaging`."""
    return sum(-(-size // ALIGNMENT) * ALIGNMENT for size in sizes)


def _spans(sizes: Iterable[int]) -> list[slice]:
    spans = []
    start = 0
    for size in sizes:
        spans.append(slice(start, start + size))
        start += aligned_bytes(size)
    return spans


class DeviceStaging:
    """Buffers for `up` bytes of uploads and `down` bytes of downloads (see `aligned_bytes`). One thread uses it.

    Arrays of the same sizes always land at the same addresses, so a CUDA graph may read them. That ends with `grows`,
    which replaces a buffer that is too small by one of twice the need, instead of raising ValueError.
    """

    def __init__(self, device: torch.device | str, up: int = 0, down: int = 0, *, grows: bool = False) -> None:
        self.device = torch.device(device)
        self._grows = grows
        self._remote = self.device.type != "cpu"
        self._uploading = False
        self._allocate_up(up)
        self._down = self._host(down if self._remote else 0)

    @torch.inference_mode(False)  # what is made in that mode could not be written outside it
    def _host(self, size: int) -> Tensor:
        return torch.empty(size, dtype=torch.uint8, pin_memory=self._remote and size > 0)

    @torch.inference_mode(False)
    def _allocate_up(self, size: int) -> None:
        self._up = self._host(size)
        self._arrived = torch.empty(size, dtype=torch.uint8, device=self.device) if self._remote else self._up

    def _larger(self, needed: int, present: int) -> int:
        if not self._grows:
            raise ValueError(f"a copy of {needed} bytes does not fit a staging buffer of {present}")
        return 2 * needed

    def upload(self, *arrays: NDArray[Any]) -> list[Tensor]:
        """The arrays on the device, valid until the next upload. bf16 travels as int16: `view` it afterwards."""
        if self._uploading:  # no download has waited since, so the device may still be reading the buffer
            self._wait()
        size = aligned_bytes(*(array.nbytes for array in arrays))
        if size > len(self._up):
            self._allocate_up(self._larger(size, len(self._up)))
        host = self._up.numpy()
        tensors = []
        for array, span in zip(arrays, _spans(array.nbytes for array in arrays), strict=True):
            staged = host[span].view(array.dtype).reshape(array.shape)
            staged[...] = array
            tensors.append(self._arrived[span].view(torch.from_numpy(staged).dtype).view(array.shape))
        if self._remote:
            self._arrived[:size].copy_(self._up[:size], non_blocking=True)
            self._uploading = True
        return tensors

    def download(self, *tensors: Tensor) -> list[NDArray[Any]]:
        """The tensors on the host, valid until the next download; bf16 comes as uint16. On a CPU nothing is copied."""
        if self._remote:
            tensors = self.start_download(*tensors)
            self._wait()
        return [
            t.view(torch.int16).numpy().view(np.uint16) if t.dtype == torch.bfloat16 else t.numpy() for t in tensors
        ]

    def start_download(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Where the tensors of a device will be on the host, once the caller has waited for it."""
        size = aligned_bytes(*(tensor.nbytes for tensor in tensors))
        if size > len(self._down):
            self._down = self._host(self._larger(size, len(self._down)))
        return tuple(
            self._down[span].view(tensor.dtype).view(tensor.shape).copy_(tensor, non_blocking=True)
            for tensor, span in zip(tensors, _spans(tensor.nbytes for tensor in tensors), strict=True)
        )

    def _wait(self) -> None:
        torch.cuda.current_stream(self.device).synchronize()
        self._uploading = False
