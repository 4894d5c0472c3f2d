"""The linear layer of the torch engine, which picks the fastest matmul for its device and dtype.

In fp32 on a CPU that is dspark's C kernel (`fp32_products.py`). It takes little longer for six tokens than for one,
which makes verifying drafts cheap. bf16, GPUs and installations without the C kernels use `F.linear`. A quantised
matrix is decoded for every product, which is slow.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch import activations, fp32_products
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.matrix import Matrix

_MAX_DECODED_WEIGHTS = 1 << 24
"""The weights that are decoded at a time. A whole LM head would take gigabytes, which no memory plan has left."""


class Linear:
    """``y = x @ weight.T + bias`` for x [..., in] and weight [out, in]. It may keep a repacked copy of `weight`."""

    def __init__(self, weight: Tensor | Matrix, bias: Tensor | None = None) -> None:
        self.out_features, self.in_features = weight.shape
        self._matmul = _choose_matmul(weight if isinstance(weight, Matrix) else Matrix(weight))
        self._bias = bias

    def __call__(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        """Return the product, added to `residual` if there is one."""
        y = self._matmul(x) if self._bias is None else self._matmul(x) + self._bias
        return y if residual is None else residual + y

    def gated(self, x: Tensor, gelu: bool) -> Tensor:
        """Return the second half of the product times the activation of its first half, which is GELU or SiLU."""
        gate, up = self(x).chunk(2, dim=-1)
        return activations.activate(gate, gelu) * up


class ConcatenatedLinear(Linear):
    """A linear layer whose outputs are those of several others, side by side."""

    def __init__(self, parts: Sequence[Linear], bias: Tensor | None) -> None:
        self.out_features = sum(part.out_features for part in parts)
        self.in_features = parts[0].in_features
        self._matmul = lambda x: torch.cat([part(x) for part in parts], dim=-1)
        self._bias = bias


def _choose_matmul(matrix: Matrix) -> Callable[[Tensor], Tensor]:
    if matrix.format is not MatrixFormat.FLOATS:
        outputs, inputs = matrix.shape
        piece_rows = max(1, _MAX_DECODED_WEIGHTS // inputs)
        pieces = [matrix.rows(slice(start, start + piece_rows)) for start in range(0, outputs, piece_rows)]
        return lambda x: torch.cat([Linear(piece.decode(x.dtype))(x) for piece in pieces], dim=-1)
    weight = matrix.codes
    if weight.device.type == "cpu" and weight.dtype is torch.float32 and fp32_products.is_available():
        return fp32_products.PanelWeight(weight)
    weight = weight.contiguous()
    return lambda x: F.linear(x, weight)
