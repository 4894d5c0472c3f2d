"""Preconditions Adam for a weight matrix, as if the matrix's inputs were whitened: of equal variance and uncorrelated.

Adam moves all weights equally far. But single features of a residual stream are a hundred times as large as most, and
the features move together. A rate that those directions can bear is too low for all others, and the drafter would need
more text to learn them. So Adam sees the gradient for whitened inputs, and its step is turned back into one of the
weights. Nothing of this is left in a checkpoint.
"""

from typing import NamedTuple

import torch
from torch import Tensor

DIRECTIONS = 128
"""The most principal directions of the inputs that are damped."""
PACE = 10.0
"""The size of a step, as a multiple of the learning rate times the typical size of the matrix's weights."""
_SMALLEST_FEATURE = 0.3
_LARGEST_ROW = 2.0
"""The floor on a feature's RMS and the cap on an input's norm, as multiples of the median.

A sample may miss a rare feature, and the hidden states of a text's first tokens are huge.
"""


class Whitening(NamedTuple):
    """The whitening of one matrix's inputs.

    `sizes` [inputs] is the RMS of each feature. `directions` [inputs, r] are the dominant ones, orthonormal, and
    `removed` [r] is the share of each that is taken out. `paces` [inputs] is how far a column moves for a unit of
    Adam's step.
    """

    sizes: Tensor
    directions: Tensor
    removed: Tensor
    paces: Tensor

    def whiten(self, gradient: Tensor) -> None:
        self._damp(gradient.div_(self.sizes))

    def move(self, weight: Tensor, step: Tensor, rate: float) -> None:
        """Update `weight` by Adam's `step` for whitened gradients. This overwrites `step`."""
        weight.addcmul_(self._damp(step), self.paces, value=-rate)

    def _damp(self, rows: Tensor) -> Tensor:
        return rows.addmm_((rows @ self.directions).mul_(self.removed), self.directions.T, alpha=-1)


def measured(weight: Tensor, inputs: Tensor) -> Whitening:
    """Estimate the whitening from `inputs`, a sample on the host of the rows that `weight` multiplies."""
    lengths = inputs.norm(dim=1, keepdim=True).clamp(min=1e-20)
    inputs = inputs * (_LARGEST_ROW * lengths.median() / lengths).clamp(max=1)
    sizes = inputs.square().mean(dim=0).sqrt()
    sizes = sizes.clamp(min=max(1e-9, _SMALLEST_FEATURE * float(sizes.median())))
    count = max(1, min(DIRECTIONS, min(inputs.shape) // 4))
    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        _, strengths, directions = torch.svd_lowrank(inputs / sizes, q=count + count // 2)
    # The strong directions become as weak as the last of them, but a sample of few distinct rows must not mute them.
    level = max(float(strengths[count - 1]), 0.5 * len(inputs) ** 0.5)
    removed = 1 - level / strengths[:count].clamp(min=level)
    sizes, directions, removed = (
        part.contiguous().to(weight.device) for part in (sizes, directions[:, :count], removed)
    )
    return Whitening(sizes, directions, removed, PACE * (weight * sizes).square().mean().sqrt() / sizes)
