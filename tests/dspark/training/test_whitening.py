"""Whitening makes a lopsided problem an even one, whatever sample it is measured on."""

import pytest
import torch

from dspark.training.whitening import measured

pytestmark = pytest.mark.system


def lopsided(rows, generator):
    """Features of very different sizes, which mostly move together in four ways."""
    fixed = torch.Generator().manual_seed(1)
    together, sizes = torch.randn(4, 64, generator=fixed), (1.5 * torch.randn(64, generator=fixed)).exp().clamp(min=0.5)
    return (torch.randn(rows, 64, generator=generator) + torch.randn(rows, 4, generator=generator) @ together) * sizes


def spread(rows):
    strengths = torch.linalg.svdvals(rows)
    return float(strengths[0] / strengths.median())


def test_no_direction_dominates_whitened_inputs():
    generator = torch.Generator().manual_seed(2)
    whitening, rows = measured(torch.ones(3, 64), lopsided(2000, generator)), lopsided(2000, generator)
    assert spread(rows) > 30
    whitening.whiten(rows)
    assert spread(rows) < 1.6


def test_a_step_changes_the_outputs_as_it_would_on_whitened_inputs():
    generator = torch.Generator().manual_seed(3)
    rows, before, step = lopsided(500, generator), *torch.randn(2, 5, 64, generator=generator)
    whitening, weight, white = measured(before, rows), before.clone(), rows.clone()
    whitening.whiten(white)
    whitening.move(weight, step.clone(), 0.01)
    size = (before * whitening.sizes).square().mean().sqrt()
    torch.testing.assert_close(rows @ (before - weight).T, 0.1 * size * white @ step.T, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("inputs", [torch.zeros(40, 64), torch.ones(40, 64), torch.ones(1, 64)])
def test_a_sample_without_variety_mutes_nothing_and_stays_finite(inputs):
    whitening = measured(torch.ones(3, 64), inputs)
    assert all(part.isfinite().all() for part in whitening)
    assert whitening.removed.max() < 0.95


def test_the_callers_random_numbers_neither_matter_nor_change():
    rows = lopsided(300, torch.Generator().manual_seed(4))
    first = measured(torch.ones(3, 64), rows)
    torch.rand(1)
    state = torch.get_rng_state()
    torch.testing.assert_close(measured(torch.ones(3, 64), rows), first, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), state)
