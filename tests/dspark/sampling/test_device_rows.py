"""Rows and draws made by torch for a whole batch are the integers of the CPU's rule."""

import numpy as np
import pytest
import torch

from dspark.sampling import device_rows
from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.exponential import exponentiate
from dspark.sampling.row import MASS
from tests.lab.fake_cuda import FakeCuda


def logits_of(kind, rows, length, random):
    logits = (4 * random.standard_normal((rows, length))).astype(np.float32)
    if kind == "ties":
        return np.round(logits / 6) * random.choice(np.float32([-1, 1]), logits.shape)  # with both zeros
    if kind == "masked":
        logits[:, 1:][random.random((rows, length - 1)) < random.random((rows, 1))] = -np.inf
    return logits * (np.float32(1e30) if kind == "huge" else 1)


@pytest.mark.parametrize("kind", ["plain", "ties", "masked", "huge"])
@pytest.mark.parametrize(("length", "width"), [(5, 5), (300, 64), (3000, 256), (3000, 3000)])
def test_counts_and_draws_are_those_of_the_cpu(kind, length, width):
    random = np.random.default_rng(length + width)
    logits, entries = logits_of(kind, 24, length, random), np.append(random.integers(1, width + 1, 22), [1, width])
    temperatures, words = (
        random.choice([1e-6, 0.3, 1.0, 7.0], 24),
        np.append(random.integers(0, MASS, 22), [0, MASS - 1]),
    )
    with FakeCuda() as gpu:
        given = [torch.tensor(array, device="cuda") for array in (logits, temperatures, entries, words)]
        gpu.reset()
        places, counts = device_rows.top_k_rows(*given[:3], width)
        drawn = device_rows.draw(places, counts, given[3])
        assert gpu.counts.blocking == 0
        places, counts, drawn = (tensor.cpu().numpy() for tensor in (places, counts, drawn))
    for n in range(24):
        row = sparse_row(logits[n], None, float(temperatures[n]), int(entries[n]))
        assert places[n][counts[n] > 0].tolist() == row.ids.tolist()
        assert counts[n][counts[n] > 0].tolist() == row.counts.tolist()
        assert drawn[n] == draw(row, int(words[n]))


@pytest.mark.parametrize("width", [7, 64, 256, 129280])
def test_weights_are_added_to_the_last_bit_as_numpy_adds_them(width):
    """Another order changes about one row in ten million, which no comparison of counts would meet."""
    random = np.random.default_rng(width)
    lengths = np.arange(1, width + 1) if width < 300 else np.append(random.integers(1, width, 6), width)
    weights = np.exp(-9 * random.random((len(lengths), width)))
    sums = device_rows._ordered_sum(torch.from_numpy(weights), torch.from_numpy(lengths))
    assert sums[:, 0].tolist() == [row[:length].sum() for row, length in zip(weights, lengths, strict=True)]


def test_exponentials_have_the_same_bits():
    values = np.append(-np.exp(np.random.default_rng(0).uniform(-40, 7, 20000)), [0, -708, -np.inf])
    made = device_rows._exponentials(torch.from_numpy(values)).numpy()
    exponentiate(values)
    assert made.tobytes() == values.tobytes()


@pytest.mark.parametrize("bad", [[0, np.nan, 1], [0, -np.nan, 1], [np.inf, 0, 1], [-np.inf] * 3])
def test_logits_without_a_row_are_known_and_give_places_that_exist(bad):
    logits = torch.tensor([bad, [0, -np.inf, 1]], dtype=torch.float32)
    assert device_rows.are_valid_rows(logits).tolist() == [False, True]
    places, counts = device_rows.top_k_rows(logits, torch.ones(2, dtype=torch.float64), torch.tensor([3, 3]), 3)
    assert set(device_rows.draw(places, counts, torch.tensor([MASS - 1, 0])).tolist()) <= {0, 1, 2}
    assert counts[1].sum() == MASS


def test_a_word_at_the_border_of_two_entries_draws_the_later_one():
    """Random words do not meet a border."""
    words = torch.tensor([0, 4, 5, MASS - 2, MASS - 1])
    places, counts = torch.tensor([[2, 3, 7, 9]] * 5), torch.tensor([[5, 0, MASS - 6, 1]] * 5)
    assert device_rows.draw(places, counts, words).tolist() == [2, 2, 7, 7, 9]
