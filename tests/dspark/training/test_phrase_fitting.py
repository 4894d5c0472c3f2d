"""Phrases from a corpus: what goes into their text, and that a worker drafts as the fit has judged."""

from array import array
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from dspark import native
from dspark.drafters.blocks.phrases import BREAK, PhraseIndex
from dspark.drafters.kind import DraftOutput
from dspark.training import phrase_fitting
from dspark.training.losses import TeacherLabels
from dspark.training.phrase_fitting import corpus_text, fit
from dspark.training.shards import ShardSequence, TargetTopTokens

pytestmark = pytest.mark.system

VOCAB, BLOCK, DRAFT_IDS = 30, 3, torch.arange(27)
SIZES = SimpleNamespace(vocab_size=VOCAB, block_size=BLOCK)
RULE = np.random.default_rng(0).integers(VOCAB, size=(VOCAB, VOCAB))
needs_library = pytest.mark.skipif(native.choice().library is None, reason="phrases need the compiled library")


def conversation(tokens, start, temperature=0.0):
    answer = torch.tensor(tokens[start:])[:, None]
    best = TargetTopTokens(
        torch.cat([answer, (answer + 1) % VOCAB], dim=1), torch.tensor([0.95, 0.05]).expand(len(answer), 2)
    )
    taps = torch.zeros(len(tokens) - 1, 1)
    return ShardSequence(torch.tensor(tokens), start, temperature, False, lambda *_: taps, lambda: best)


def language(seed, count):
    """Two tokens decide the next: all that a table can know, and nothing that the last token alone tells."""
    random = np.random.default_rng(seed)
    for number in range(count):
        tokens = random.integers(VOCAB, size=2).tolist()
        while len(tokens) < 16:
            tokens.append(int(RULE[tokens[-2], tokens[-1]]))
        yield conversation(tokens, 2, float(number % 2))


def ignorant(batch):
    labels = batch.block_tokens[0, :, 1:]
    logits = torch.randn(*labels.shape, len(DRAFT_IDS), generator=torch.Generator().manual_seed(int(labels.sum())))
    return logits, None, TeacherLabels(None, None, labels, None, None)


def test_the_text_has_the_answers_without_prompts_loops_and_quotations():
    quoted, looped = list(range(100, 112)), [1, 2, 3] * 6
    answers = [conversation([*quoted, 50, *quoted, 51], 12), conversation([9, *looped], 1)]
    assert corpus_text(answers).tolist() == [50, *quoted[:8], BREAK, 51, BREAK, *looped[:11], BREAK]
    assert corpus_text(answers, 5).tolist() == [50, *quoted[:4]]


@pytest.mark.expensive
@needs_library
def test_a_worker_drafts_a_language_that_the_network_does_not_know(monkeypatch):
    monkeypatch.setattr(phrase_fitting, "STEPS", 150)
    text = corpus_text(list(language(1, 2000)))
    fitted = fit(text, list(language(2, 160)), ignorant, DRAFT_IDS, SIZES)
    assert fitted.gains
    assert max(fitted.before) < 0.35
    index, random = PhraseIndex(fitted.phrases, DRAFT_IDS.numpy(), VOCAB), np.random.default_rng(3)
    hits, chances, confidence_logits = [], [], []
    for tokens in (answer.tokens.tolist() for answer in language(4, 30)):
        for end in range(1, len(tokens) - 1):
            logits, label = random.standard_normal(len(DRAFT_IDS), np.float32), tokens[end + 1]
            nearly_greedy, sampled = (
                DraftOutput(
                    *index.rescore(logits.copy(), array("q", tokens), end, [tokens[end]], 0.0, nearly_greedy=lane)
                )
                for lane in (1, 0)
            )
            hits.append(
                label == (nearly_greedy.token if nearly_greedy.logits is None else nearly_greedy.logits.argmax())
            )
            confidence_logits.append(1 / (1 + np.exp(-nearly_greedy.confidence_logit)))
            row = np.zeros(VOCAB)
            if sampled.logits is None:
                row[sampled.token] = 1
            else:
                row[DRAFT_IDS] = torch.from_numpy(sampled.logits).softmax(0)
            chances.append(min(row[label], 0.95))
    assert min(np.mean(hits), np.mean(chances)) > 0.8
    assert [np.mean(hits), np.mean(chances)] == pytest.approx(fitted.after, abs=0.05)
    assert np.mean(confidence_logits) == pytest.approx(np.mean(hits), abs=0.05)


@needs_library
def test_few_held_out_answers_give_no_phrases():
    answers = list(language(1, 10))
    assert fit(corpus_text(answers), answers, ignorant, DRAFT_IDS, SIZES) is None
