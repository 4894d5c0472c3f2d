"""The kernels of a worker's draft distributions give the CPU's counts and draws, bit for bit."""

import numpy as np
import pytest
import torch

from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.row import MASS
from tests.support.kernel_gpu import IS_INTERPRETED

pytestmark = [pytest.mark.system, pytest.mark.gpu]

VOCAB_SIZE = 9001 if IS_INTERPRETED else 151_936


def draw_on_kernels(logits, temperatures, entries, words, width):
    from dspark.sampling.on_device.kernels.wire_rows import draw_top_k

    inputs = (torch.tensor(array, device="cuda") for array in (logits, temperatures, entries, words))
    return [tensor.cpu().numpy() for tensor in draw_top_k(*inputs, width)]


@pytest.mark.parametrize(("width", "entries"), [(64, [1, 7, 8, 64, 64, 64]), (256, [129, 200, 255, 256, 256, 256])])
def test_counts_and_draws_are_the_cpus(kernel_gpu, width, entries):
    random = np.random.default_rng(width)
    logits = 3 * random.standard_normal((6, VOCAB_SIZE), np.float32)
    logits[3] = np.minimum(np.round(logits[3]), 0)  # more ties than entries, of both zeros
    logits[4, :-10] = -np.inf  # fewer tokens than entries
    logits[5, 100:400] += 20  # whole groups
    temperatures = np.array([1.0, 0.01, 0.7, 1.0, 1.5, 0.9])
    words = np.append(random.integers(0, MASS, 4), [MASS - 1, 0])
    places, counts, drawn, is_valid = draw_on_kernels(logits, temperatures, entries, words, width)
    assert is_valid.all()
    for index, is_nonzero in enumerate(counts > 0):
        row = sparse_row(logits[index], None, temperatures[index], entries[index])
        assert places[index, is_nonzero].tolist() == row.ids.tolist()
        assert counts[index, is_nonzero].tolist() == row.counts.tolist()
        assert drawn[index] == draw(row, int(words[index]))


def test_weights_and_their_sum_have_the_cpus_bits(kernel_gpu):
    """Counts have only 24 bits, so they would seldom show a wrong last bit of these."""
    from dspark.sampling.exponential import exponentiate
    from tests.dspark.sampling.on_device.wire_row_probe import sum_exponentials

    values = -np.random.default_rng(0).exponential(2, 256)
    values[3] = -800
    weights = values.copy()
    exponentiate(weights)
    counts = [1, 7, 8, 9, 100, 128, 129, 200, 249, 255, 256]
    found = sum_exponentials(torch.tensor(values, device="cuda"), torch.tensor(counts, device="cuda"))
    assert found.tolist() == [weights[:count].sum() for count in counts]


def test_invalid_logits_are_marked_and_give_a_valid_place(kernel_gpu):
    logits = np.zeros((4, 100), np.float32)
    logits[0, 70], logits[1, 70], logits[2] = np.nan, np.inf, -np.inf
    places, _, drawn, is_valid = draw_on_kernels(logits, np.ones(4), [3] * 4, [MASS - 1] * 4, 20)
    assert is_valid.tolist() == [0, 0, 0, 1]
    assert {*drawn, *places.ravel()} <= set(range(100))
