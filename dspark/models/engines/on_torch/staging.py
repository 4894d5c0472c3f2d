"""Staging buffers in pinned memory, for copies between the host and a GPU.

A copy from or to pageable memory synchronises the host with the device. Here all arrays of an upload travel as one
asynchronous copy, and a download synchronises once, whatever the number of tensors.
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
    """Return the bytes that arrays of these sizes take together in a `DeviceStaging`."""
    return sum(-(-size // ALIGNMENT) * ALIGNMENT for size in sizes)


def _aligned_slices(sizes: Iterable[int]) -> list[slice]:
    spans = []
    start = 0
    for size in sizes:
        spans.append(slice(start, start + size))
        start += aligned_bytes(size)
    return spans


class DeviceStaging:
    """Buffers for `up` bytes of uploads and `down` bytes of downloads (see `aligned_bytes`). It is not thread-safe.

    Arrays of the same sizes always land at the same addresses, so a CUDA graph may read them. A copy that does not fit
    raises ValueError. With `grows`, it gets a larger buffer instead, and so the addresses may change.
    """

    def __init__(self, device: torch.device | str, up: int = 0, down: int = 0, *, grows: bool = False) -> None:
        self.device = torch.device(device)
        self._grows = grows
        self._is_gpu = self.device.type != "cpu"
        self._is_uploading = False
        self._allocate_upload_buffers(up)
        self._download_buffer = self._host(down if self._is_gpu else 0)

    @torch.inference_mode(False)  # a tensor from inference mode could not be written outside it
    def _host(self, size: int) -> Tensor:
        """Allocate a buffer in host memory, which is pinned for a GPU."""
        return torch.empty(size, dtype=torch.uint8, pin_memory=self._is_gpu and size > 0)

    @torch.inference_mode(False)
    def _allocate_upload_buffers(self, size: int) -> None:
        self._host_upload_buffer = self._host(size)
        self._device_upload_buffer = (
            torch.empty(size, dtype=torch.uint8, device=self.device) if self._is_gpu else self._host_upload_buffer
        )

    def _grown_size(self, needed_bytes: int, buffer_bytes: int) -> int:
        if not self._grows:
            raise ValueError(f"a copy of {needed_bytes} bytes does not fit a staging buffer of {buffer_bytes}")
        return 2 * needed_bytes

    def upload(self, *arrays: NDArray[Any]) -> list[Tensor]:
        """Return the arrays on the device, valid until the next upload. Pass bf16 as int16, and `view` the result."""
        if self._is_uploading:  # no download has waited since, so the device may still be reading the buffer
            self._wait()
        size = aligned_bytes(*(array.nbytes for array in arrays))
        if size > len(self._host_upload_buffer):
            self._allocate_upload_buffers(self._grown_size(size, len(self._host_upload_buffer)))
        host = self._host_upload_buffer.numpy()
        tensors = []
        for array, span in zip(arrays, _aligned_slices(array.nbytes for array in arrays), strict=True):
            staged = host[span].view(array.dtype).reshape(array.shape)
            staged[...] = array
            tensors.append(self._device_upload_buffer[span].view(torch.from_numpy(staged).dtype).view(array.shape))
        if self._is_gpu:
            self._device_upload_buffer[:size].copy_(self._host_upload_buffer[:size], non_blocking=True)
            self._is_uploading = True
        return tensors

    def download(self, *tensors: Tensor) -> list[NDArray[Any]]:
        """Return the tensors on the host, valid until the next download. bf16 comes as uint16. A CPU copies nothing."""
        if self._is_gpu:
            tensors = self.start_download(*tensors)
            self._wait()
        return [
            t.view(torch.int16).numpy().view(np.uint16) if t.dtype == torch.bfloat16 else t.numpy() for t in tensors
        ]

    def start_download(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Start copying tensors to the host. The returned tensors are valid once the caller has synchronised."""
        size = aligned_bytes(*(tensor.nbytes for tensor in tensors))
        if size > len(self._download_buffer):
            self._download_buffer = self._host(self._grown_size(size, len(self._download_buffer)))
        return tuple(
            self._download_buffer[span].view(tensor.dtype).view(tensor.shape).copy_(tensor, non_blocking=True)
            for tensor, span in zip(tensors, _aligned_slices(tensor.nbytes for tensor in tensors), strict=True)
        )

    def _wait(self) -> None:
        torch.cuda.current_stream(self.device).synchronize()
        self._is_uploading = False
