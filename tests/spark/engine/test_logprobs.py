"""Logprobs at their edges; `test_parameter_table` has their values in every lane."""

import numpy as np
import pytest

from dspark import native
from dspark.native import kernels, step_library
from dspark.sampling.logprobs import LOWEST, LogprobReader
from dspark.sampling.processors import LogitsError, SamplingPolicy, process_logits, target_row
from dspark.sampling.tickets import TOTAL
from tests.support.rig import build_rig, plain_settings


@pytest.mark.parametrize("vocab", [7, 1024, 5000])
def test_the_likeliest_come_in_order_and_all_is_finite(vocab):
    row = np.random.default_rng(0).integers(-90, 90, vocab).astype(np.float32)
    row[3], row[-1] = -np.inf, 91
    entry = LogprobReader(vocab).read(row, 3, 20)
    order = np.argsort(-row, kind="stable")[:20]
    assert (entry.logprob, entry.rank) == (LOWEST, vocab)
    wanted = np.maximum(LOWEST, row[order] - np.logaddexp.reduce(row.astype(np.float64)))
    assert np.allclose(entry.top, np.stack([order, wanted], axis=1), atol=1e-5)


@pytest.mark.parametrize("vocab", [7, 8191, 8201, 49_152, 151_643])
def test_logprobs_have_the_bits_of_numpy_in_any_number_of_threads(monkeypatch, vocab):
    random = np.random.default_rng(vocab)
    plain = (3 * random.standard_normal(vocab)).astype(np.float32)
    plain[[vocab // 3, vocab - 1]] = 20  # of equal peaks, the first is the likeliest
    masked = np.where(random.random(vocab) < 0.1, -np.inf, plain).astype(np.float32)
    rows = [plain, masked, 200 * plain, np.repeat(plain, 2)[::2]]
    reader = LogprobReader(vocab)
    with native.using(native.LibraryChoice(None, "numpy")):
        top_two = [reader.read(row, 1, 2) for row in rows]
    expected = [entry._replace(top=entry.top[:1]) for entry in top_two]
    monkeypatch.setattr(kernels, "_thread_pool", kernels._thread_pool)
    for threads in (1, 2, 3):
        step_library.share_threads_with_sampling(threads)
        assert [reader.read(row, 1, 1) for row in rows] == expected
        step_library.park_threads()


@pytest.mark.parametrize("spoiled", [np.nan, np.inf])
def test_a_row_with_a_logit_that_is_not_finite_is_refused(spoiled):
    with pytest.raises(LogitsError):
        LogprobReader(3).read(np.float32([9, spoiled, 1]), 0, 1)


@pytest.mark.parametrize(
    "policy",
    [
        SamplingPolicy(0.6),
        SamplingPolicy(1e-300, top_p=0.6),
        SamplingPolicy(0.3, top_p=0.5),
        SamplingPolicy(1.3, top_k=50, top_p=0.9, min_p=0.002),
        SamplingPolicy(1.0, top_n_sigma=1.0),
        SamplingPolicy(1.0, top_k=30, xtc_probability=0.5, xtc_threshold=0.02),
    ],
)
def test_processed_logprobs_are_those_of_the_distribution_that_is_sampled(policy):
    assert policy.changes_logits
    for row in 3 * np.random.default_rng(0).standard_normal((5, 2000), np.float32):
        ids, logprobs = zip(*LogprobReader(2000).read(process_logits(row, policy), 0, 2000).top, strict=True)
        np.testing.assert_allclose(np.exp(logprobs), target_row(row, policy)[list(ids)] / TOTAL, rtol=1e-9, atol=1e-14)


@pytest.mark.parametrize("temperature", [0.0, 0.3])
def test_each_drafts_processed_logprobs_follow_the_tokens_before_it(rig, temperature):
    def read(**params):
        sampling = {"temperature": temperature, "top_k": 4, "frequency_penalty": 0.05, "seed": 3}
        reader = rig.answer(
            [5], max_tokens=40, logprobs=288, lane="match" if temperature else None, **sampling, **params
        )
        assert reader.last.stats.accepted > 0
        return [entry for delta in reader.deltas for entry in delta.logprobs]

    counts = np.zeros(288)
    for raw, processed in zip(read(), read(processes_logprobs=True), strict=True):
        logits = np.array([logprob for _, logprob in sorted(raw.top)]) - 0.05 * counts
        if temperature:
            logits = np.where(logits >= np.sort(logits)[-4], logits / temperature, -np.inf)
        wanted = np.maximum(LOWEST, logits - np.logaddexp.reduce(logits))
        np.testing.assert_allclose([logprob for _, logprob in sorted(processed.top)], wanted, atol=1e-3)
        assert processed.logprob == pytest.approx(wanted[raw.token_id], abs=1e-3)
        counts[raw.token_id] += 1


def test_a_prompts_samples_with_processed_logprobs_share_its_prefill(parts):
    rig = build_rig(parts, settings=plain_settings(4, 256, 32, enable_prefix_caching=True))
    params = {"temperature": 0.5, "max_tokens": 2, "logprobs": 128, "processes_logprobs": True}
    readers = [rig.ask(range(130), choice=choice, **params) for choice in range(12)]
    rig.finish(*readers)
    assert min(reader.last.cached_tokens for reader in readers[1:]) >= 128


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
