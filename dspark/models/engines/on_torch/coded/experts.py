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
from dspark.models.engines.on_torch.triton_trial import find_triton_obstacle

RoutedSum = Callable[[Tensor, Tensor, Tensor], Tensor]
"""A function that computes the weighted sum of the chosen experts, as `CodedExperts.__call__` does."""


class CodedExperts:
    """The experts of a layer. Each computes `w2 @ (silu(min(w1 @ x, limit)) * clip(w3 @ x, -limit, limit))`.

    `matrices` are the weights of the experts `first`, `first + 1` and so on, which this process holds. With `narrow`,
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
        local_experts = [[(as_bytes(codes), as_bytes(scales)) for codes, scales in expert] for expert in matrices]
        self._hidden_size = _check_shapes(local_experts)
        self._dtype = dtype
        self._compute: RoutedSum
        if torch.device(device).type != "cpu":
            self._compute = on_gpu(experts_on_torch.stacked(local_experts, device), first, Gating(limit), dtype)
        elif on_cpu.takes_experts():
            self._compute = on_cpu.ExpertSum(local_experts, first, limit, narrow)
        else:
            self._compute = experts_on_torch.OneByOne(
                lambda matrix, expert, x: x.float() @ decode_fp4(*local_experts[expert][matrix]).T,
                range(first, first + len(local_experts)),
                Gating(limit),
            )

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum [tokens, hidden] of the experts `chosen` [tokens, top-k] for the inputs `x`.

        Experts that another process holds count as zero. A token chooses an expert at most once. On a GPU, nothing is
        read on the host and no shape depends on data, so a CUDA graph can capture the call.
        """
        if x.shape != (len(chosen), self._hidden_size) or chosen.ndim != 2 or chosen.shape != weights.shape:
            shapes = [list(tensor.shape) for tensor in (x, chosen, weights)]
            raise ValueError(f"experts take [rows, {self._hidden_size}] and twice [rows, k], not {shapes}")
        return self._compute(x, chosen, weights).to(self._dtype)


def on_gpu(matrices: Stacked, first: int, gating: Gating, dtype: torch.dtype) -> RoutedSum:
    """Return the Triton implementation if it compiles for this GPU and agrees with plain torch, else plain torch."""
    torch_experts = experts_on_torch.DenseGpuExperts(matrices, first, gating)
    gate, _, down = matrices
    codes = gate.weights
    hidden_size = down.weights.shape[1]
    # The trial routes one token to the first expert, and one to the last.
    x = torch.arange(2 * hidden_size, device=codes.device).reshape(2, hidden_size).sin().to(dtype)
    trial_inputs = x, torch.tensor([[first], [first + len(codes) - 1]], device=codes.device), x.new_ones((2, 1))

    def build_triton_experts() -> RoutedSum:
        from dspark.models.engines.on_torch.coded import on_triton

        return on_triton.ExpertSum(matrices, first, gating)

    fallback_warning = "the experts run on plain torch, which takes many times as long"
    if find_triton_obstacle(
        lambda: build_triton_experts()(*trial_inputs), lambda: torch_experts(*trial_inputs), fallback_warning
    ):
        return torch_experts
    return build_triton_experts()


def _check_shapes(local_experts: Sequence[Expert]) -> int:
    """Return the hidden size, after checking every shape, because compiled code trusts them."""
    if not local_experts:
        raise ValueError("a process must hold at least one expert")
    (gate_codes, _), _, (down_codes, _) = local_experts[0]
    intermediate_size = len(gate_codes)
    hidden_size = len(down_codes)
    gate_shape = (intermediate_size, hidden_size)
    expected_shapes = [gate_shape, gate_shape, (hidden_size, intermediate_size)]
    for number, expert in enumerate(local_experts):
        for codes, scales in expert:
            check_fp4(codes, scales)
        shapes = [(len(scales), scales.shape[1] * FP4_BLOCK) for _, scales in expert]
        if shapes != expected_shapes:
            raise ValueError(f"w1, w3 and w2 of held expert {number} are {shapes}, not {expected_shapes}")
    return hidden_size
