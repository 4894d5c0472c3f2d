"""The routed experts of one MoE layer, whose weights stay in FP4 (are *coded*) on every device.

This module chooses the implementation: Triton kernels on a GPU, dspark's C kernels on a CPU, and plain torch where
neither works.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from dspark.models.engines.on_torch.coded import experts_on_torch, on_cpu
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating, Stacked
from dspark.models.engines.on_torch.coded.formats import FP4_BLOCK, Expert, as_bytes, check_fp4, decode_fp4
from dspark.models.engines.on_torch.triton_trial import objection

RoutedSum = Callable[[Tensor, Tensor, Tensor], Tensor]
"""A function that computes the weighted sum of the chosen experts, as `CodedExperts.__call__` does."""


class CodedExperts:
    """The experts of a layer. Each computes `w2 @ (silu(min(w1 @ x, limit)) * clip(w3 @ x, -limit, limit))`.

    `matrices` are those of the experts `first`, `first + 1` and so on, which this process holds. With `narrow`,
    compiled code on a CPU rounds activations to 8 bits instead of 16.
    """

    def __init__(
        self,
        matrices: Sequence[Expert],
        first: int,
        limit: float,
        device: torch.device | str,
        dtype: torch.dtype,
        narrow: bool = False,
    ) -> None:
        held = [[(as_bytes(codes), as_bytes(scales)) for codes, scales in expert] for expert in matrices]
        self._width = _width(held)
        self._dtype = dtype
        self._sum: RoutedSum
        if torch.device(device).type != "cpu":
            self._sum = on_gpu(experts_on_torch.stacked(held, device), first, Gating(limit), dtype)
        elif on_cpu.takes_experts():
            self._sum = on_cpu.ExpertSum(held, first, limit, narrow)
        else:
            self._sum = experts_on_torch.OneByOne(
                lambda matrix, expert, x: x.float() @ decode_fp4(*held[expert][matrix]).T,
                range(first, first + len(held)),
                Gating(limit),
            )

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum [tokens, hidden] of the experts `chosen` [tokens, top-k] for the inputs `x`.

        Experts that another process holds count as zero. A token chooses an expert at most once. On a GPU, nothing is
        read on the host and no shape depends on data, so a CUDA graph can capture the call.
        """
        if x.shape != (len(chosen), self._width) or chosen.ndim != 2 or chosen.shape != weights.shape:
            shapes = [list(tensor.shape) for tensor in (x, chosen, weights)]
            raise ValueError(f"experts take [rows, {self._width}] and twice [rows, k], not {shapes}")
        return self._sum(x, chosen, weights).to(self._dtype)


def on_gpu(matrices: Stacked, first: int, gating: Gating, dtype: torch.dtype) -> RoutedSum:
    """Return the Triton implementation if it compiles for this GPU and agrees with plain torch, else plain torch."""
    plain = experts_on_torch.DenseGpuExperts(matrices, first, gating)
    codes = matrices[0].weights
    width = matrices[2].weights.shape[1]
    x = torch.arange(2 * width, device=codes.device).reshape(2, width).sin().to(dtype)
    trial = x, torch.tensor([[first], [first + len(codes) - 1]], device=codes.device), x.new_ones((2, 1))

    def kernels() -> RoutedSum:
        from dspark.models.engines.on_torch.coded import on_triton

        return on_triton.ExpertSum(matrices, first, gating)

    otherwise = "the experts run on plain torch, which takes many times as long"
    return plain if objection(lambda: kernels()(*trial), lambda: plain(*trial), otherwise) else kernels()


def _width(held: Sequence[Expert]) -> int:
    """Return the hidden size, after checking every shape, because compiled code trusts them."""
    if not held:
        raise ValueError("a process must hold at least one expert")
    inner = len(held[0][0][0])
    width = len(held[0][2][0])
    for number, expert in enumerate(held):
        for codes, scales in expert:
            check_fp4(codes, scales)
        shapes = [(len(scales), scales.shape[1] * FP4_BLOCK) for _, scales in expert]
        if shapes != (wanted := [(inner, width), (inner, width), (width, inner)]):
            raise ValueError(f"w1, w3 and w2 of held expert {number} are {shapes}, not {wanted}")
    return width
