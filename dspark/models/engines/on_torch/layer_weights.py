"""Turns the weights of one decoder layer, which are already on their device, into norms and linear layers.

The torch decoder's constructors ask for these operations by name, so they need not know which tensors a family has.
"""

from collections.abc import Callable
from functools import partial

from torch import Tensor

from dspark.models.engines.on_torch.linear import ConcatenatedLinear, Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import PLAIN_TORCH, Operators
from dspark.models.engines.on_torch.placing import FUSED_MODULES

EMBEDDING = "model.embed_tokens.weight"


class LayerWeights:
    """The tensors in `tensors` whose names begin with `prefix`.

    Each tensor is removed from `tensors` when it is used, so that it is freed at once if a linear layer repacks it.
    `tensors` comes from `joined_weights`, which has checked it against the config.
    """

    def __init__(
        self, tensors: dict[str, Tensor | Matrix], prefix: str, eps: float, operators: Operators = PLAIN_TORCH
    ) -> None:
        self.operators = operators
        self._tensors = tensors
        self._prefix = prefix
        self.eps = eps
        embedding = tensors[EMBEDDING]
        assert isinstance(embedding, Tensor)
        self.embedding = embedding
        self.device = embedding.device
        self.dtype = embedding.dtype

    def take(self, name: str) -> Tensor:
        tensor = self._take_optional(f"{name}.weight")
        assert tensor is not None, name
        return tensor

    def take_matrix(self, name: str) -> Matrix:
        weight = self._tensors.pop(f"{self._prefix}{name}.weight")
        return weight if isinstance(weight, Matrix) else Matrix(weight)

    def take_bias(self, name: str) -> Tensor | None:
        return self._take_optional(f"{name}.bias")

    def norm(self, name: str, eps: float | None = None) -> Callable[[Tensor], Tensor]:
        """Return a norm, or the identity if the family does not have it. `eps` replaces the model's usual epsilon."""
        weight = self._take_optional(f"{name}.weight")
        return (lambda x: x) if weight is None else self.operators.norm(weight, eps or self.eps)

    def stream_norm(self, name: str, stream_count: int) -> Callable[[Tensor], Tensor]:
        """Return a norm of each residual stream alone, from [tokens, streams * hidden] to [tokens, streams, hidden]."""
        return partial(self.operators.streams.norm, gain=self.take(name).view(stream_count, -1), eps=self.eps)

    def linear(self, name: str) -> Linear:
        """Return a linear layer. A fused one takes a product for each run of its parts that have one format."""
        bias = self.take_bias(name)
        if self._has(name):
            return self.operators.linear(self.take_matrix(name), bias)
        runs = [self.take_matrix(part) for part in FUSED_MODULES[name] if self._has(part)]
        if len(runs) == 1:
            return self.operators.linear(runs[0], bias)
        return ConcatenatedLinear([self.operators.linear(run) for run in runs], bias)

    def _has(self, name: str) -> bool:
        return f"{self._prefix}{name}.weight" in self._tensors

    def _take_optional(self, name: str) -> Tensor | None:
        tensor = self._tensors.pop(self._prefix + name, None)
        assert not isinstance(tensor, Matrix), name
        return tensor
