"""Preconditions Adam for a weight matrix, as if the matrix's inputs were whitened: of equal variance and uncorrelated.

Adam moves all weights equally far. But some features of a residual stream are a hundred times as large as most, and the
features are correlated. A learning rate that is stable in those directions is too low for all others, so training would
need more data. Here Adam sees the gradient for whitened inputs, and its step is converted back into a step of the
weights. A checkpoint contains nothing of this.
"""

from typing import NamedTuple

import torch
from torch import Tensor

MAX_DAMPED_DIRECTIONS = 128
RELATIVE_STEP_SIZE = 10.0
"""The size of a step, as a multiple of the learning rate times the typical size of the matrix's weights."""
_MIN_FEATURE_RMS_RATIO = 0.3
_MAX_ROW_NORM_RATIO = 2.0
"""The floor on a feature's RMS and the cap on an input's norm, as multiples of the median.

A sample may miss a rare feature, and the hidden states of a text's first tokens are huge.
"""


class Whitening(NamedTuple):
    """The whitening of one matrix's inputs.

    `sizes` [inputs] is the RMS of each feature. `directions` [inputs, r] are the inputs' orthonormal principal
    directions, and `removed` [r] is the share of each direction that is taken out. `paces` [inputs] is how far a
    column moves for a unit of Adam's step.
    """

    sizes: Tensor
    directions: Tensor
    removed: Tensor
    paces: Tensor

    def whiten(self, gradient: Tensor) -> None:
        """Turn the matrix's gradient, in place, into its gradient for whitened inputs."""
        self._damp(gradient.div_(self.sizes))

    def move(self, weight: Tensor, step: Tensor, rate: float) -> None:
        """Update `weight` by Adam's `step` for whitened gradients. This overwrites `step`."""
        weight.addcmul_(self._damp(step), self.paces, value=-rate)

    def _damp(self, rows: Tensor) -> Tensor:
        return rows.addmm_((rows @ self.directions).mul_(self.removed), self.directions.T, alpha=-1)


def measured(weight: Tensor, inputs: Tensor) -> Whitening:
    """Estimate the whitening from `inputs`, a sample on the host of the rows that `weight` multiplies."""
    row_norms = inputs.norm(dim=1, keepdim=True).clamp(min=1e-20)
    inputs = inputs * (_MAX_ROW_NORM_RATIO * row_norms.median() / row_norms).clamp(max=1)
    sizes = inputs.square().mean(dim=0).sqrt()
    sizes = sizes.clamp(min=max(1e-9, _MIN_FEATURE_RMS_RATIO * float(sizes.median())))
    direction_count = max(1, min(MAX_DAMPED_DIRECTIONS, min(inputs.shape) // 4))
    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        _, singular_values, directions = torch.svd_lowrank(inputs / sizes, q=direction_count + direction_count // 2)
    # The strong directions become as weak as the last of them, but a sample of few distinct rows must not mute them.
    damped_strength = max(float(singular_values[direction_count - 1]), 0.5 * len(inputs) ** 0.5)
    removed = 1 - damped_strength / singular_values[:direction_count].clamp(min=damped_strength)
    sizes, directions, removed = (
        part.contiguous().to(weight.device) for part in (sizes, directions[:, :direction_count], removed)
    )
    return Whitening(sizes, directions, removed, RELATIVE_STEP_SIZE * (weight * sizes).square().mean().sqrt() / sizes)
