"""Logprobs at their edges; `test_parameter_table` has their values in every lane."""

import numpy as np
import pytest

from dspark.sampling.logprobs import LOWEST, LogprobReader


@pytest.mark.parametrize("vocab", [7, 1024, 5000])
def test_the_likeliest_come_in_order_and_all_is_finite(vocab):
    row = np.random.default_rng(0).integers(-90, 90, vocab).astype(np.float32)
    row[3], row[-1] = -np.inf, 91
    entry = LogprobReader(vocab).read(row, 3, 20)
    order = np.argsort(-row, kind="stable")[:20]
    assert (entry.logprob, entry.rank) == (LOWEST, vocab)
    wanted = np.maximum(LOWEST, row[order] - np.logaddexp.reduce(row.astype(np.float64)))
    assert np.allclose(entry.top, np.stack([order, wanted], axis=1), atol=1e-5)


def test_named_tokens_replace_the_likeliest(rig):
    def read(**params):
        return [
            entry for delta in rig.answer([5], max_tokens=9, temperature=0, **params).deltas for entry in delta.logprobs
        ]

    everything = read(logprobs=288)
    named = read(logprobs=5, logprob_token_ids=(70, 3, 70, 200))
    for found, whole in zip(named, everything, strict=True):
        np.testing.assert_allclose(found.top, [pair for pair in whole.top if pair[0] in (3, 70, 200)], atol=1e-4)


@pytest.mark.parametrize("length", [1, 32, 33, 70])
def test_a_prompt_is_scored_over_chunks_as_it_was_generated(rig, length):
    written = [entry for delta in rig.answer([5], max_tokens=length, logprobs=0).deltas for entry in delta.logprobs]
    prompt = [5, *(entry.token_id for entry in written[:-1])]
    (delta,) = rig.answer(prompt, max_tokens=0, prompt_logprobs=0, logprobs=0).deltas
    assert (delta.token_ids, delta.logprobs, delta.finish_reason) == ((), (), "length")
    assert [e.logprob for e in delta.prompt_logprobs] == pytest.approx([e.logprob for e in written[:-1]], abs=1e-4)


def test_a_nan_in_a_scored_prompt_ends_that_request_alone(rig, monkeypatch):
    other, forward = rig.ask([1]), rig.parts.model.forward

    def spoiled(cache, segments, **options):
        result = forward(cache, segments, **options)
        result.logits[20:] = np.nan
        return result

    monkeypatch.setattr(rig.parts.model, "forward", spoiled)
    assert rig.answer(range(70), prompt_logprobs=0).finish == "error"
    rig.finish(other)
    assert other.finish == "length"
    rig.check_idle()


def test_logprobs_have_the_same_bits_on_every_processor():
    logits = (np.arange(49152) ** 2 % 9973 / 1024).astype(np.float32)
    assert LogprobReader(logits.size).read(logits, 5, 0).logprob.hex() == "-0x1.2407cca1ca134p+4"
