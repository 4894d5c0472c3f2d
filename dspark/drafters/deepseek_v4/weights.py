"""Turns the tensors of DeepSeek-V4's drafter, in FP8, FP4 or floats, into linear layers and experts on a device.

On a CPU, the large matrices stay quantised, so that the drafter takes about as much memory as its files.
"""

import warnings
from collections.abc import Mapping

import torch
from torch import Tensor

from dspark.drafters.deepseek_v4.tensors import EXPERT_MATRICES, scale_of
from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.coded.experts import CodedExperts, RoutedSum
from dspark.models.engines.on_torch.coded.experts_on_torch import DenseGpuExperts, Gating, StackedExpertMatrix
from dspark.models.engines.on_torch.coded.linear import Product, bf16_linear, fp8_linear
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.files.safetensors_file import FLOATS, RawTensor

_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


class V4WeightLoader:
    """Loads the tensors `stored`, which `V4Checkpoint` has checked, onto a device.

    `dtype` is the type of the activations that large matrices multiply. `tile` is the size of FP8's tiles, and
    `int8_inputs` gives the experts 8-bit activations on a CPU.
    """

    def __init__(
        self, stored: Mapping[str, RawTensor], device: torch.device, dtype: torch.dtype, tile: int, int8_inputs: bool
    ) -> None:
        self._stored = stored
        self.device = device
        self.dtype = dtype
        self._tile = tile
        self._int8_activations = int8_inputs

    def floats(self, name: str, rows: range | None = None) -> Tensor:
        """Load a small tensor in fp32."""
        return self._mapped(name, rows).to(self.device, torch.float32, copy=True)

    def table(self, name: str, rows: range | None = None) -> Tensor:
        """Load an embedding table in its stored type. On a CPU it stays memory-mapped, so only used rows are read."""
        return self._mapped(name, rows).to(self.device)

    def matrix(self, name: str, rows: range | None = None) -> Product:
        """Return a linear layer of this matrix, or of some of its rows. It takes fp32 or `dtype`, and returns fp32."""
        linear = self._linear(name, rows or range(self._stored[name].shape[0]))
        dtype = self.dtype
        return linear if dtype is torch.float32 else lambda x: linear(x.to(dtype)).float()

    def grouped_matrix(self, name: str, groups: int) -> Product:
        """Return a grouped linear layer, where each of `groups` equal parts of the input has its own rows."""
        rows_per_group = self._stored[name].shape[0] // groups
        parts = [
            self._linear(name, range(first_row, first_row + rows_per_group))
            for first_row in range(0, groups * rows_per_group, rows_per_group)
        ]

        def linear(x: Tensor) -> Tensor:
            group_inputs = torch.unflatten(x, -1, (groups, -1)).movedim(-2, 0).to(self.dtype).contiguous().unbind()
            return torch.cat([part(inputs) for part, inputs in zip(parts, group_inputs, strict=True)], -1).float()

        return linear

    def experts(self, prefix: str, local_experts: range, limit: float) -> RoutedSum:
        """Load this rank's routed experts. `limit` clamps their SwiGLU."""
        names = [[f"{prefix}{number}.{matrix}.weight" for matrix in EXPERT_MATRICES] for number in local_experts]
        float_tensor_names = [name for expert in names for name in expert if self._stored[name].dtype in FLOATS]
        if len(float_tensor_names) == len(EXPERT_MATRICES) * len(local_experts):
            columns = zip(*names, strict=True)
            stacks = [torch.stack([self.table(name).to(self.dtype) for name in column]) for column in columns]
            return DenseGpuExperts([StackedExpertMatrix(stack) for stack in stacks], local_experts.start, Gating(limit))
        if float_tensor_names:
            raise ModelConfigError(
                f"{float_tensor_names[0]} is stored in floats, and other experts in FP4: they must be alike"
            )
        quantised = [
            [(self._stored[name].data, self._stored[scale_of(name)].data) for name in expert] for expert in names
        ]
        return CodedExperts(quantised, local_experts.start, limit, self.device, self.dtype, self._int8_activations)

    def _linear(self, name: str, rows: range) -> Product:
        part = self._stored[name].rows(rows)
        tile = self._tile
        if part.dtype == "BF16":
            return bf16_linear(part.data, self.device, self.dtype)
        if part.dtype in FLOATS:
            return Linear(self._mapped(name, rows).to(self.device, self.dtype, copy=True))
        if rows.start % tile:
            raise ModelConfigError(f"{name} is in FP8, whose tiles have {tile} rows: o_lora_rank must be a multiple")
        scales = self._stored[scale_of(name)].data[rows.start // tile : -(-rows.stop // tile)]
        return fp8_linear(part.data, scales, self.device, self.dtype, tile)

    def _mapped(self, name: str, rows: range | None) -> Tensor:
        raw = self._stored[name] if rows is None else self._stored[name].rows(rows)
        with warnings.catch_warnings():  # torch has no read-only tensors, and nobody writes to these
            warnings.filterwarnings("ignore", "The given buffer is not writable")
            return torch.frombuffer(raw.data, dtype=_DTYPES[raw.dtype]).view(raw.shape)
