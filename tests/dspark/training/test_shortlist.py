"""A shortlist stands for the whole draft vocabulary."""

import pytest
import torch
from torch.nn import functional as F

from dspark.training import shortlist
from dspark.training.losses import TeacherLabels, block_losses

pytestmark = pytest.mark.system

VOCAB, SIZE, BLOCKS, ROWS = 600, 200, 12, 3


def problem():
    """Logits and what they should be, both as lopsided as a language. The target knows 50 tokens more."""
    g = torch.Generator().manual_seed(5)
    usual = -torch.arange(1, VOCAB + 51).log()[torch.randperm(VOCAB + 50, generator=g)]
    target = usual + 1.5 * torch.randn(BLOCKS, ROWS, VOCAB + 50, generator=g)
    probabilities, ids = target.softmax(-1).topk(64)
    ids[0, 0, 0] = VOCAB
    ids = ids.where(ids < VOCAB, -1)
    valid, greedy = torch.ones(BLOCKS, ROWS, dtype=torch.bool), torch.arange(BLOCKS) % 2 == 0
    logits = (usual + target)[..., :VOCAB] / 2 + 0.5 * torch.randn(BLOCKS, ROWS, VOCAB, generator=g)
    return logits, TeacherLabels(ids, probabilities, ids[..., 0], valid, greedy)


def lists(teaching, count=300):
    generator = torch.Generator().manual_seed(1)
    return [shortlist.shortlist(teaching, VOCAB, generator, SIZE) for _ in range(count)]


def test_labels_are_listed_and_places_name_the_same_tokens():
    _, teaching = problem()
    for ids, _, listed in lists(teaching, 5):
        assert len(ids.unique()) == SIZE
        assert torch.equal(ids[listed.labels].where(listed.labels >= 0, -1), teaching.labels)
        assert torch.equal(
            ids[listed.ids].where(listed.ids >= 0, -1), teaching.ids.where(torch.isin(teaching.ids, ids), -1)
        )


def test_sums_over_a_list_are_those_over_the_vocabulary_in_the_mean():
    logits, teaching = problem()
    drawn = lists(teaching)
    drafts = torch.stack([(logits.softmax(-1)[..., ids] * offsets.exp()).sum(-1) for ids, offsets, _ in drawn])
    targets = torch.stack([t.probabilities.where(t.ids >= 0, 0).sum(-1) for _, _, t in drawn])
    torch.testing.assert_close(drafts.mean(0), torch.ones(BLOCKS, ROWS), rtol=0.015, atol=0)
    torch.testing.assert_close(
        targets.mean(0), teaching.probabilities.where(teaching.ids >= 0, 0).sum(-1), rtol=0.015, atol=0
    )


def test_the_mean_gradient_is_that_of_the_whole_vocabulary():
    logits, teaching = problem()
    (whole,) = torch.autograd.grad(block_losses(logits.requires_grad_(), None, teaching).loss, logits)
    losses = [block_losses(logits[..., ids] + offsets, None, t).loss for ids, offsets, t in lists(teaching)]
    (listed,) = torch.autograd.grad(torch.stack(losses).mean(), logits)
    assert F.cosine_similarity(whole.flatten(), listed.flatten(), dim=0) > 0.995
    assert float(listed.norm() / whole.norm()) == pytest.approx(1, abs=0.03)


def test_a_step_on_a_list_of_nearly_all_tokens_is_the_step_on_all(make_trainer, monkeypatch):
    whole, listed = make_trainer("whole"), make_trainer("listed")
    expected = whole._step()
    monkeypatch.setattr(shortlist, "SIZE", len(listed.draft_ids) - 1)
    entry = listed._step()
    assert entry != expected
    assert entry == pytest.approx(expected, rel=0.02)
    for name in ("markov_head.markov_w1.weight", "markov_head.markov_w2.weight", "fc.weight"):
        ours, theirs = (trainer.weights[name].grad.flatten() for trainer in (listed, whole))
        assert F.cosine_similarity(ours, theirs, dim=0) > 0.99
