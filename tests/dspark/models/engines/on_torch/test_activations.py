"""The activations of torch's decoder on a CPU: their values, and their bits in any part of a tensor."""

from functools import partial

import pytest
import torch
from torch.nn import functional as F

from dspark.models.engines.on_torch import activations

TORCHS = {"sigmoid": torch.sigmoid, "silu": F.silu, "gelu": partial(F.gelu, approximate="tanh")}
NUMBERS = torch.cat([torch.linspace(-12, 12, 1000), torch.tensor([-1e30, -100, -88, 0, 1e-30, 88, 100, 1e30])])


@pytest.mark.parametrize("name", TORCHS)
def test_the_values_are_torchs(name):
    found = getattr(activations, name)(NUMBERS)
    torch.testing.assert_close(found.double(), TORCHS[name](NUMBERS.double()), atol=2e-7, rtol=1e-6)


@pytest.mark.parametrize("name", TORCHS)
def test_a_number_has_the_same_bits_wherever_threads_or_batches_cut_its_tensor(name):
    activation = getattr(activations, name)
    for size in 1, 7, 40:
        assert torch.equal(torch.cat([activation(piece) for piece in NUMBERS.split(size)]), activation(NUMBERS))
