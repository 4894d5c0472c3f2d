"""The loss on the teacher's likeliest tokens against the formula on whole rows."""

import math
from copy import replace

import pytest
import torch
from torch.nn import functional as F

from dspark.training.losses import TeacherLabels, block_losses, position_weights

pytestmark = pytest.mark.system

BLOCKS, ROWS, VOCAB, KNOWN = 4, 3, 9, 6


def problem():
    """Build a float64 batch with teacher mass and labels outside the draft vocabulary, and rows that do not count.

    Returns logits, confidence logits, the teaching, and its probabilities as whole rows.
    """
    g = torch.Generator().manual_seed(11)
    whole = torch.softmax(2 * torch.randn(BLOCKS, ROWS, VOCAB + 4, generator=g, dtype=torch.float64), dim=-1)
    probabilities, ids = whole.topk(KNOWN)
    labels = torch.randint(0, VOCAB, (BLOCKS, ROWS), generator=g)
    labels[0, 1] = -1
    valid = torch.ones(BLOCKS, ROWS, dtype=torch.bool)
    valid[2, 1:] = False
    teaching = TeacherLabels(ids.where(ids < VOCAB, -1), probabilities, labels, valid, torch.tensor([True, False] * 2))
    logits = 2 * torch.randn(BLOCKS, ROWS, VOCAB, generator=g, dtype=torch.float64)
    logits[0, 0, labels[0, 0]] = 9  # a greedy draft that is right
    confidence = torch.randn(BLOCKS, ROWS, generator=g, dtype=torch.float64)
    return logits, confidence, teaching, torch.zeros_like(whole).scatter(-1, ids, probabilities)[..., :VOCAB]


def formula(logits, confidence, teaching, p):
    total = weights = 0
    distance = ((logits.softmax(-1) - p).abs().sum(-1) + 1 - p.sum(-1)) / 2
    for i, j in teaching.valid.nonzero().tolist():
        share = math.exp(-3 * float(1 - distance[teaching.valid[:, j], j].detach().mean()))
        mass = p[i, j].sum()
        divergence = mass * F.kl_div(logits[i, j].log_softmax(-1), p[i, j] / mass, reduction="sum")
        loss = share * divergence + (1 - share) * distance[i, j]
        if teaching.greedy[i]:
            label = teaching.labels[i, j]
            loss = 0.7 * loss + (0.3 * F.cross_entropy(logits[i, j], label) if label >= 0 else 0)
        if confidence is not None:
            loss = loss + F.binary_cross_entropy(confidence[i, j].sigmoid(), 1 - distance[i, j].detach())
        accepted = logits[i].argmax(-1) == teaching.labels[i] if teaching.greedy[i] else 1 - distance[i].detach()
        weight = math.prod(0.15 + 0.85 * float(chance) for chance in accepted[:j])
        total, weights = total + weight * loss, weights + weight
    return total / weights


@pytest.mark.parametrize("with_confidence", [True, False])
def test_loss_and_gradients_equal_the_formula(with_confidence: bool) -> None:
    logits, confidence, teaching, p = problem()
    inputs = [logits.requires_grad_(), confidence.requires_grad_()][: 1 + with_confidence]
    confidence = confidence if with_confidence else None
    ours, expected = block_losses(logits, confidence, teaching).loss, formula(logits, confidence, teaching, p)
    torch.testing.assert_close(ours, expected)
    torch.testing.assert_close(torch.autograd.grad(ours, inputs), torch.autograd.grad(expected, inputs))


def test_without_kl_the_loss_of_sampled_answers_is_what_is_not_accepted() -> None:
    logits, _, teaching, _ = problem()
    losses = block_losses(logits, None, replace(teaching, greedy=torch.zeros(BLOCKS, dtype=torch.bool)), kl=0)
    weights = position_weights(teaching.valid, losses.acceptance)
    torch.testing.assert_close(losses.loss, (weights * (1 - losses.acceptance)).sum())


def test_acceptance_is_the_overlap_of_draft_and_target() -> None:
    logits, confidence, teaching, p = problem()
    overlap = torch.minimum(logits.softmax(-1), p).sum(-1)
    torch.testing.assert_close(block_losses(logits, confidence, teaching).acceptance, overlap)


def test_mass_outside_bounds_the_acceptance() -> None:
    _, _, teaching, p = problem()
    assert (p.sum(-1) < 0.9).any()
    torch.testing.assert_close(block_losses((p + 1e-30).log(), None, teaching).acceptance, p.sum(-1))


def test_a_perfect_draft_has_no_loss_and_full_acceptance() -> None:
    logits, _, teaching, _ = problem()
    probabilities, ids = logits.softmax(-1).sort(descending=True)
    sampled = replace(teaching, ids=ids, probabilities=probabilities, greedy=torch.zeros(BLOCKS, dtype=torch.bool))
    losses = block_losses(logits, None, sampled)
    torch.testing.assert_close(losses.acceptance, torch.ones(BLOCKS, ROWS, dtype=torch.float64))
    assert losses.loss.abs() < 1e-12


@pytest.mark.parametrize("token", [1, -1])
def test_a_confident_mistake_stays_finite_in_fp32_and_is_corrected_if_it_can_be(token: int) -> None:
    logits, ids = torch.tensor([[[200.0, -200.0]]], requires_grad=True), torch.tensor([[[token]]])
    teaching = TeacherLabels(ids, torch.ones(1, 1, 1), ids[0], torch.tensor([[True]]), torch.tensor([False]))
    loss = block_losses(logits, None, teaching).loss
    assert loss.isfinite()
    assert torch.autograd.grad(loss, logits)[0].flatten().tolist() == ([1, -1] if token == 1 else [0, 0])


def test_rows_behind_a_miss_weigh_little_and_all_sum_to_one() -> None:
    valid, accepted = torch.tensor([[True] * 4, [True] * 3 + [False]]), torch.tensor([[1.0, 0, 1, 0], [1, 1, 1, 1]])
    expected = torch.tensor([[1, 1, 0.15, 0.15], [1, 1, 1, 0]])
    torch.testing.assert_close(position_weights(valid, accepted), expected / expected.sum())


def test_position_weights_of_nothing_are_zero() -> None:
    assert position_weights(torch.zeros(2, 3, dtype=torch.bool), torch.ones(2, 3)).flatten().tolist() == [0] * 6
