"""The engine over a GPU says what it says over a CPU, and greedy requests leave their rows on the device."""

from copy import replace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.models.engines.on_torch.device_logits import TorchLogits
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_drafter
from dspark.sampling.logprobs import LogprobReader
from dspark.sampling.processors import LogitsError
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_spark.engine.device_rows import DeviceRows
from dspark_spark.ranks import group_target
from tests.benchmarks import device_verifier
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN, PENALTIES, XTC
from tests.dspark.parallel.threads import leading
from tests.support.rig import build_rig, load_parts, plain_settings

pytestmark = pytest.mark.system

GREEDY = [{}, {"logprobs": 5, "prompt_logprobs": 2}, {**PENALTIES, "logprobs": 20}, {"grammar": ODD_THEN_EVEN}]
OTHERS = [
    {"temperature": 0.3, "logprobs": 3},
    {"temperature": 0.2, "lane": "match", **PENALTIES},
    {"allowed_token_ids": (240, 241), "logprobs": 1},  # mostly outside the head of a row
    {"logit_bias": {7: 100.0}, "frequency_penalty": 2.0},
    {"repetition_penalty": 0.5, "presence_penalty": -2.0},
    {"allowed_token_ids": (200,), "bad_words": ((200, 200, 200),)},
]


@pytest.fixture(scope="module")
def parts(tiny_pair):
    return load_parts(tiny_pair.target, tiny_pair.drafter)


def load(pair, dtype="fp32", keep_logits=True, **options):
    return load_for_serving(
        open_target(str(pair.target)),
        device="cuda",
        dtype=dtype,
        keep_logits=keep_logits,
        engine_name="torch",
        **options,
    )


def answers(parts, model, requests):
    """What is exact, and the logprobs' values."""
    rig = build_rig(replace(parts, model=model), deadline_ms=600_000)
    readers = [rig.ask(range(n, 250, 30), seed=n, max_tokens=10, **fields) for n, fields in enumerate(requests)]
    rig.finish(*readers)
    scores = [s for reader in readers for delta in reader.deltas for s in (*delta.prompt_logprobs, *delta.logprobs)]
    exact = [(reader.ids, reader.last.error, reader.last.refused, reader.last.stats) for reader in readers]
    exact += [(s.token_id, s.rank, [token for token, _ in s.top]) for s in scores]
    return exact, [value for s in scores for value in (s.logprob, *dict(s.top).values())]


def assert_same(found, wanted, tolerance):
    assert found[0] == wanted[0]
    assert found[1] == pytest.approx(wanted[1], abs=tolerance)


def test_greedy_requests_fetch_no_row_and_say_what_the_cpu_says(gpu, tiny_pair, parts):
    wanted, fetched, whole = answers(parts, parts.model, GREEDY), [], TorchLogits.fetch_rows
    assert 0 < wanted[0][0][3].accepted < wanted[0][0][3].verified
    with patch.object(TorchLogits, "fetch_rows", lambda self, rows: fetched.extend(rows) or whole(self, rows)):
        assert_same(answers(parts, load(tiny_pair)[0], GREEDY), wanted, 1e-4)
    assert fetched == []


@pytest.mark.expensive_except("fp32")
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_every_kind_of_request_gets_what_whole_rows_give(gpu, tiny_pair, parts, dtype):
    found, wanted = (answers(parts, load(tiny_pair, dtype, keep)[0], OTHERS + GREEDY[1:3]) for keep in (True, False))
    assert_same(found, wanted, 1e-5)
    assert [refused for _, _, refused, _ in found[0][: len(OTHERS)]] == [False] * 5 + [True]


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_sixteen_requests_wait_no_more_often_than_one(gpu, tiny_pair, parts, temperature):
    rig = build_rig(
        replace(parts, model=load(tiny_pair)[0]),
        worker=parts.worker(16, max_slots=16, max_in_flight=16, step_deadline_ms=600_000),
        deadline_ms=600_000,
        settings=plain_settings(slots=16, max_context=256, max_num_batched_tokens=64),
    )
    for first in range(16):
        rig.ask([first, 1, 2], temperature=temperature, seed=first, max_tokens=99)
    rig.turns(3)
    gpu.reset()
    rig.turns(1)
    rows = 16 * 5
    assert (gpu.counts.blocking, gpu.counts.pinned_allocations) == (2 if temperature else 1, 0)
    taps, peaks, whole = rows * 2 * 64 * 2, rows * (4 + 8), rows * 288 * 4
    assert gpu.counts.bytes_down == taps + peaks + 1 + (whole if temperature else 0)


def rows_on_device(values):
    logits = torch.tensor(values, device="cuda")
    peaks, best = (part.cpu() for part in logits.max(-1))
    kept = TorchLogits(logits, peaks.numpy(), best.tolist(), *(DeviceStaging("cuda", grows=True) for _ in range(2)))
    return DeviceRows(kept, range(len(values)))


@pytest.mark.parametrize("levels", [1, 3, 40, 10_000])
def test_logprobs_keep_ranks_and_the_order_of_equals(gpu, levels):
    rng, reader = np.random.default_rng(levels), LogprobReader(500)
    values = rng.integers(levels, size=(6, 500)).astype(np.float32) * np.float32(20 / levels)
    values[:, :9] = -np.inf
    for tokens in (values.argmax(-1).tolist(), [0, 20, 30, 40, 50, 499]):
        for found, row, token in zip(rows_on_device(values).logprobs(reader, tokens, 20), values, tokens, strict=True):
            wanted = reader.read(row, token, 20)
            assert (found.rank, list(dict(found.top))) == (wanted.rank, list(dict(wanted.top)))
            assert (found.logprob, *dict(found.top).values()) == pytest.approx(
                (wanted.logprob, *dict(wanted.top).values()), abs=1e-5
            )
    values[2, 77] = np.nan
    with pytest.raises(LogitsError):
        rows_on_device(values).logprobs(reader, [10] * 6, 0)


@pytest.mark.expensive
@pytest.mark.parametrize("sampler", ["vocabulary", "requests", "replicated"])
def test_two_ranks_say_what_one_cpu_says(gpu, tiny_pair, parts, sampler):
    config, requests = parts.model.config, [*GREEDY, *OTHERS[:2]]

    def share(positions, share):
        return load(tiny_pair, max_positions=positions, share=share)[0]

    with leading(2, lambda group: group_target.follow(group, config, sampler, share)) as group:
        model = group_target.lead(group, config, sampler, share, 512)
        assert_same(answers(parts, model, requests), answers(parts, parts.model, requests), 1e-4)
        with patch.object(
            TorchLogits, "fetch_rows", lambda self, rows: rows and pytest.fail("a greedy row was fetched")
        ):
            assert len(answers(parts, model, [{}])[0][0][0]) == 10


def test_the_figures_of_the_verifier_are_within_their_limits(tmp_path):
    figures = list(device_verifier.figures(tmp_path))
    assert [figure for figure in figures if not figure.met] == []
    assert [figure.value for figure in figures[:2]] == [696, 778]


@pytest.mark.expensive
def test_a_dspark_drafter_on_the_taps_of_recurrent_layers_changes_no_greedy_text(gpu, tmp_path):
    target = tiny_hybrid.write(tmp_path / "target", mtp=False)
    weights = load_file(file := target / "model.safetensors")
    # With weaker layers the last token matters most, and the drafter is sometimes right.
    save_file(
        {
            name: w / 5 if name.endswith(("out_proj.weight", "o_proj.weight")) else w.clone()
            for name, w in weights.items()
        },
        file,
    )
    parts = load_parts(target, write_drafter(tmp_path / "drafter", target))
    on_gpu, _ = load_for_serving(open_target(str(target)), device="cuda", dtype="fp32", keep_logits=True)
    alone = [ids for ids, *_ in answers(parts, parts.model, [{"speculate": False}] * 2)[0]]
    for model in parts.model, on_gpu:
        drafted, _ = answers(parts, model, [{}] * 2)
        assert [ids for ids, *_ in drafted] == alone
        assert 0 < sum(stats.accepted for *_, stats in drafted) < sum(stats.verified for *_, stats in drafted)


def test_the_samplers_of_llama_cpp_get_what_whole_rows_give(gpu, tiny_pair, parts):
    requests = [DRY, XTC, DRY | XTC]
    found, wanted = (answers(parts, load(tiny_pair, "fp32", keep)[0], requests) for keep in (True, False))
    assert found == wanted
