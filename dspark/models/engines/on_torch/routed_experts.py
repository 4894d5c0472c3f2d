"""The routed experts of an MoE layer in plain torch: each token's choice of experts, and their weighted sum."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.config import MoeConfig
from dspark.models.engines.on_torch.coded.experts import RoutedSum, on_gpu
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating, OneByOne, StackedExpertMatrix
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.shares import NetworkRanks


class ExpertProjection(NamedTuple):
    """The gate, up or down projection of all experts, whose rows follow one another."""

    matrix: Matrix
    bias: Tensor | None

    def of_expert(self, expert: int, count: int) -> Linear:
        outputs = len(self.matrix.codes) // count
        rows = slice(expert * outputs, (expert + 1) * outputs)
        return Linear(self.matrix.rows(rows), None if self.bias is None else self.bias[rows])

    def stack(self, count: int) -> StackedExpertMatrix:
        """Return a view with the experts as the first dimension. The matrix must be in floats or MXFP4."""
        codes = self.matrix.codes
        scales, bias = (
            None if rows is None else rows.view(count, -1, *rows.shape[1:]) for rows in (self.matrix.scales, self.bias)
        )
        return StackedExpertMatrix(codes.reshape(count, -1, codes.shape[1]), scales, bias)


class ExpertWeights(NamedTuple):
    """The weights of a layer's routed experts."""

    config: MoeConfig
    projections: Sequence[ExpertProjection]
    """The gate, the up and the down projection."""
    gating: Gating
    output_scales: Tensor | None
    """A factor for each expert's output, as in Gemma 4."""


class RoutedExperts:
    """Computes `routed_sum` over the experts that the router chooses. With `ranks`, it holds a slice of each expert."""

    def __init__(self, weights: ExpertWeights, routed_sum: RoutedSum, ranks: NetworkRanks | None = None) -> None:
        self._config = weights.config
        self._output_scales = weights.output_scales
        self._routed_sum = routed_sum
        self._ranks = ranks

    def __call__(self, x: Tensor, scores: Tensor) -> Tensor:
        """Return the outputs for the inputs `x`, whose router's `scores` are [tokens, experts]."""
        return self._routed_sum(x, *self._route(scores.float())).to(x.dtype)

    def _route(self, scores: Tensor) -> tuple[Tensor, Tensor]:
        """Return the experts [tokens, active] that each token is routed to, and their weights in fp32."""
        top_scores, chosen = scores.topk(self._config.active)
        if self._ranks is not None:
            chosen = _take_choice_of_rank_0(chosen, self._config.count, self._ranks)
            top_scores = scores.gather(1, chosen)
        routing_weights = scores.softmax(1).gather(1, chosen) if self._config.softmax_of_all else top_scores.softmax(1)
        if self._output_scales is not None:
            routing_weights = routing_weights * self._output_scales[chosen]
        return chosen, routing_weights


def build_routed_sum(weights: ExpertWeights, dtype: torch.dtype) -> RoutedSum:
    """Return the experts of the engine `torch`. On a GPU, the routing stays there, so a CUDA graph can capture it."""
    count = weights.config.count
    if weights.projections[0].matrix.codes.device.type != "cpu":
        return on_gpu([projection.stack(count) for projection in weights.projections], 0, weights.gating, dtype)
    # On a CPU, `Linear` gives the same bits in any batch.
    products = [[projection.of_expert(expert, count) for expert in range(count)] for projection in weights.projections]
    return OneByOne(lambda matrix, expert, x: products[matrix][expert](x), range(count), weights.gating)


def _take_choice_of_rank_0(chosen: Tensor, expert_count: int, ranks: NetworkRanks) -> Tensor:
    """Return the experts that rank 0 has chosen, without waiting for a GPU.

    Each rank has a slice of every expert, so all must run the same experts. But the last bit of a router's score
    depends on the hardware, and can decide a near tie. The received ids are clamped, since they index the weights.
    """
    expert_ids = chosen.float() if ranks.rank == 0 else torch.zeros_like(chosen, dtype=torch.float32)
    return ranks.sum_tensor(expert_ids).long().clamp(0, expert_count - 1)
