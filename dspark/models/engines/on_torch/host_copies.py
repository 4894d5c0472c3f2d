"""Copies torch tensors into the flat host buffers in which the prefix cache offloads them, and views them there."""

import warnings
from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.models import saved
from dspark.models.saved import Bytes


def copy_to_host(parts: Sequence[Tensor]) -> Bytes:
    """Copy tensors into one new host buffer. A GPU needs free VRAM for a contiguous copy of the largest one."""
    data = saved.allocate(sum(part.nbytes for part in parts))
    for copy, part in zip(view_as_tensors(data, [part.shape for part in parts], parts[0].dtype), parts, strict=True):
        copy.copy_(part)
    return data


def view_as_tensors(data: Bytes, shapes: Sequence[Sequence[int]], dtype: torch.dtype) -> list[Tensor]:
    """Split `data` into tensors of these shapes, without a copy. Raises ValueError unless they cover it exactly."""
    parts = saved.split(data, [torch.Size(shape).numel() * dtype.itemsize for shape in shapes])
    with warnings.catch_warnings(action="ignore"):  # torch warns of read-only buffers, which are never written here
        flat = [torch.frombuffer(part, dtype=dtype) if part.size else torch.empty(0, dtype=dtype) for part in parts]
    return [part.view(shape) for part, shape in zip(flat, shapes, strict=True)]
