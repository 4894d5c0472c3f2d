"""Turns the weights of one decoder layer, which are already on their device, into norms and linear layers.

The torch decoder's constructors ask for these operations by name, so they need not know which tensors a family has.
"""

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch.coded.experts_on_torch import StackedExpertMatrix
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.operators import PLAIN_TORCH, Operators

EMBEDDING = "model.embed_tokens.weight"


@dataclass(frozen=True, slots=True)
class StreamNorm:
    """RMS norm of each residual stream alone, from [tokens, streams * hidden] to [tokens, streams, hidden]."""

    weight: Tensor
    eps: float

    def __call__(self, x: Tensor) -> Tensor:
        return F.rms_norm(x.reshape(len(x), *self.weight.shape), self.weight.shape[1:], None, self.eps) * self.weight


class LayerWeights:
    """The tensors in `tensors` whose names begin with `prefix`.

    Each tensor is removed from `tensors` when it is used, so that it is freed at once if a linear layer repacks it.
    `tensors` comes from `joined_weights`, which has checked it against the config.
    """

    def __init__(self, tensors: dict[str, Tensor], prefix: str, eps: float, operators: Operators = PLAIN_TORCH) -> None:
        self.operators = operators
        self._tensors = tensors
        self._prefix = prefix
        self._eps = eps
        self.device = tensors[EMBEDDING].device
        self.dtype = tensors[EMBEDDING].dtype

    def take(self, name: str) -> Tensor:
        return self._tensors.pop(f"{self._prefix}{name}.weight")

    def norm(self, name: str, eps: float | None = None) -> Callable[[Tensor], Tensor]:
        """Return a norm, or the identity if the family does not have it. `eps` replaces the model's usual epsilon."""
        weight = self._take_optional(f"{name}.weight")
        return (lambda x: x) if weight is None else self.operators.norm(weight, eps or self._eps)

    def stream_norm(self, name: str, streams: int) -> StreamNorm:
        return StreamNorm(self.take(name).view(streams, -1), self._eps)

    def linear(self, name: str) -> Linear:
        return self.operators.linear(self.take(name), self._take_optional(f"{name}.bias"))

    def stack(self, name: str, count: int) -> StackedExpertMatrix:
        """Return one matrix of each of `count` experts, with their scales and biases."""
        scales, bias = (self._take_optional(f"{name}.{part}") for part in ("scales", "bias"))
        scales_and_bias = (None if rows is None else rows.view(count, -1, *rows.shape[1:]) for rows in (scales, bias))
        matrices = self.take(name)
        return StackedExpertMatrix(matrices.reshape(count, -1, matrices.shape[1]), *scales_and_bias)

    def _take_optional(self, name: str) -> Tensor | None:
        return self._tensors.pop(self._prefix + name, None)
