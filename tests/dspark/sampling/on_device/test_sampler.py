"""The sampler's interface on the CUDA mock, with the reference in place of the kernels."""

import json
import subprocess
import sys

import numpy as np
import pytest
import torch

from dspark.sampling.dry import DryPenalty
from dspark.sampling.logit_edits import LogitEdits, first_state, with_token_ban
from dspark.sampling.on_device.sampler import DeviceSampler, SamplerPath
from dspark.sampling.processors import SamplingPolicy
from dspark_proto import Lane
from tests.dspark.sampling.on_device import cases
from tests.dspark.sampling.on_device.rounds import Request, by_row, judge_on_cpu, run_round
from tests.lab.fake_cuda import FakeCuda

VOCAB_SIZE = 700


@pytest.fixture
def mock_gpu():
    with FakeCuda() as gpu:
        yield gpu


def make_sampler(slots=2):
    return DeviceSampler(slots, VOCAB_SIZE, 8, 2, "cuda", method="block", uses_kernels=False)


@pytest.mark.parametrize("rule", cases.RULES)
def test_the_reference_judges_as_the_cpu_engine_does(mock_gpu, rule):
    method, fields = cases.RULES[rule]
    edits = LogitEdits({1: 9.0}, 0.5, 0.25, 1.5, min_tokens=4, ending_ids=(2,), bad_words=((1, 1, 1),))
    edited = [
        cases.make_drafted(seed, 3, 4, edits=edits, prompt=(3,), generated=(0, 1), **fields) for seed in range(20)
    ]
    for requests in cases.make_random_requests(0, 35, VOCAB_SIZE), edited, cases.make_failing_requests(**fields):
        for outcome in run_round(requests, method, uses_kernels=False):
            assert outcome.verdict == judge_on_cpu(outcome, method)


class BanOfOneToken:
    def banned(self):
        return [1]

    def after(self, token):
        return None


def test_a_token_ban_holds_for_its_own_rows_only(mock_gpu):
    logits = np.array([[0, 9, 5], [0, 9, 5]], np.float32)
    request = Request(by_row(logits), one_hot_drafts=(2,), edits=LogitEdits(token_ban=BanOfOneToken()), **cases.GREEDY)
    assert run_round([request], uses_kernels=False)[0].verdict == (1, 1)


@pytest.mark.parametrize(
    ("policy", "edits", "path"),
    [
        (SamplingPolicy(0.7, 40, 0.9, 0.1), LogitEdits(), SamplerPath.DEVICE),
        (SamplingPolicy(), LogitEdits({1: 2.0}, 1, 1, 2, 3, (4,), ((5,),), (6, 7)), SamplerPath.DEVICE),
        (SamplingPolicy(), LogitEdits(dict.fromkeys(range(600), -100.0)), SamplerPath.DEVICE),
        (SamplingPolicy(0.0, xtc_probability=0.5), LogitEdits(), SamplerPath.DEVICE),
        (SamplingPolicy(), LogitEdits(bad_words=((5, 6),)), SamplerPath.MASKED),
        (SamplingPolicy(), LogitEdits(grammar=cases.TokenAutomaton([{1: 0}], VOCAB_SIZE)), SamplerPath.MASKED),
        (SamplingPolicy(xtc_probability=0.5), LogitEdits(), SamplerPath.HOST),
        (SamplingPolicy(top_n_sigma=1.0), LogitEdits(), SamplerPath.HOST),
        (SamplingPolicy(), LogitEdits(dry=DryPenalty(0.5, 2.0, 1, 64)), SamplerPath.HOST),
        (SamplingPolicy(), LogitEdits(repetition_penalty=2.0, repetition_window=4), SamplerPath.HOST),
        (SamplingPolicy(), LogitEdits({token: token + 1.0 for token in range(256)}), SamplerPath.HOST),
    ],
)
def test_a_request_takes_the_fastest_path_that_is_right(mock_gpu, policy, edits, path):
    assert make_sampler().set_request(0, policy, Lane.RATIO, 0, 1.0, first_state(edits, (1,), VOCAB_SIZE)) is path


def test_the_host_never_waits_and_a_plain_request_does_not_touch_the_device(mock_gpu):
    sampler = make_sampler()
    mock_gpu.reset()
    sampler.set_request(0, SamplingPolicy(), Lane.RATIO, 0, 1.0, None)
    sampler.add_generated([0], [5])
    assert mock_gpu.reset() == type(mock_gpu.counts)()
    state = with_token_ban(first_state(LogitEdits(presence_penalty=1), (), VOCAB_SIZE), BanOfOneToken(), 0)
    assert sampler.set_request(1, SamplingPolicy(), Lane.RATIO, 0, 1.0, state) is SamplerPath.MASKED
    assert mock_gpu.reset().blocking == 0
    for call in lambda: sampler.add_generated([0, 1, 1], [5, 6, 6]), lambda: sampler.set_masks([(2, state, [3])]):
        call()
        counts = mock_gpu.reset()
        assert (counts.uploads, counts.launches, counts.blocking) == (1, 1, 0)


def test_a_captured_round_serves_other_requests(mock_gpu):
    sampler = make_sampler(slots=1)
    zero = np.zeros(1, np.int64)
    logits = torch.tensor(cases.make_logits(0, 2, VOCAB_SIZE), device="cuda")
    records = torch.tensor(sampler.describe(*[zero[:0]] * 7, padded_count=1), device="cuda")
    row_requests = torch.zeros(2, dtype=torch.int64, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        draft = sampler.draw_drafts(logits[:1], None, records, 0)
        sampler.verify(logits, draft.repeat(2), row_requests, records)
    sampler.set_request(0, SamplingPolicy(0.0), Lane.GREEDY, 0, 0.0, None)
    records.copy_(torch.tensor(sampler.describe(zero, zero + 1, zero, zero + 1, zero, zero, zero != 0, 1)))
    graph.replay()
    assert sampler.verdicts.tolist() == [[1, logits[1].argmax().item(), 0]]


def test_logits_of_another_shape_are_refused(mock_gpu):
    indices = torch.zeros(9, dtype=torch.int64, device="cuda")
    with pytest.raises(ValueError, match="at most 8, 700"):
        make_sampler().verify(torch.zeros(9, VOCAB_SIZE, device="cuda"), indices, indices, indices)


@pytest.mark.system
def test_sizes_need_no_torch_and_the_sampler_no_triton():
    script = (
        "import sys, dspark.sampling.on_device.sizes; assert 'torch' not in sys.modules\n"
        "import dspark.sampling.on_device.sampler; assert 'triton' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.system
@pytest.mark.expensive_except("121")
@pytest.mark.parametrize("architecture", ["80", "89", "90", "120", "121"])
def test_the_kernels_compile_and_fit_and_the_warm_up_compiles_all(architecture):
    pytest.importorskip("triton")
    command = [sys.executable, "-m", "tests.dspark.sampling.on_device.compile_kernels", architecture]
    (report,) = json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout)
    assert len(report["shared_bytes"]) == 18
    assert max(report["shared_bytes"]) <= 99 << 10
    assert report["late_count"] == 0
