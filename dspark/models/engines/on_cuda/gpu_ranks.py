"""The collectives of a tensor-parallel rank on the engine `cuda`. On NCCL, a CUDA graph can capture them.

Invariant: the ranks' partial sums are added in rank order, so a token's bits do not depend on its batch.
"""

import hashlib
from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.models.engines.shares import NetworkRanks


class DeviceGroup(NetworkRanks, Protocol):
    """What `GpuRanks` needs of a `RankGroup`."""

    backend: str

    def vote(self, vote: bool) -> bool: ...

    def all_gather[Array: NDArray[Any]](self, values: Array) -> Array: ...

    def all_reduce(self, part: Tensor, *, in_rank_order: bool = False) -> Tensor: ...


class GpuRanks:
    """The `NetworkRanks` of a decoder's share.

    Until `connect`, a sum is this rank's part alone. So each rank compiles its kernels at its own pace, which can
    differ by minutes between a first and a later start.
    """

    def __init__(self, group: DeviceGroup) -> None:
        self.rank = group.rank
        self.size = group.size
        self.can_capture = False
        """Whether all ranks can capture a pass. NCCL requires that all of them replay a collective, or none."""
        self.have_equal_bits = False
        """Whether all ranks run the same kernels on the same kind of GPU."""
        self.native_collectives = group.native_collectives
        self.agree = group.agree
        self.check = group.check
        self._group = group
        self._is_connected = False

    def connect(self, kernels: str | None, *, can_capture: bool) -> None:
        """Wait for all ranks to load, and compare them. `kernels` names this rank's, or is None on plain torch."""
        self.can_capture = self._group.vote(can_capture and self._group.backend == "nccl")
        digest = hashlib.blake2b(repr(kernels).encode(), digest_size=16).digest()
        digests = self._group.all_gather(np.frombuffer(digest, np.uint8))
        self.have_equal_bits = kernels is not None and bool((digests == digests[0]).all())
        self._is_connected = True

    def all_reduce(self, part: Tensor) -> Tensor:
        return self._group.all_reduce(part, in_rank_order=True) if self._is_connected else part

    def sum_tensor(self, part: Tensor) -> Tensor:
        return self._group.sum_tensor(part) if self._is_connected else part

    def broadcast(self, values: Tensor) -> Tensor:
        """Return rank 0's `values`. A sum with zeros is exact in any order."""
        return self.sum_tensor(values.clone() if self.rank == 0 else torch.zeros_like(values))


def route_alike(
    run_experts: Callable[[Tensor, Tensor], Tensor], ranks: NetworkRanks | None
) -> Callable[[Tensor, Tensor], Tensor]:
    """Make all ranks choose the same experts, since each holds a slice of every expert.

    On unlike GPUs the last bit of a router's score can differ, and decide a near tie. They take rank 0's scores.
    """
    if not isinstance(ranks, GpuRanks):
        return run_experts
    return lambda x, scores: run_experts(x, scores if ranks.have_equal_bits else ranks.broadcast(scores))
