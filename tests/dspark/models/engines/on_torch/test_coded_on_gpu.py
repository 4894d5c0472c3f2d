"""Coded matrices and our kernels on a GPU: on the stand-in, in Triton's interpreter, and through its compiler."""

import importlib.util
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from dspark.models.engines.on_torch import coded, triton_trial
from dspark.models.engines.on_torch.coded import linear
from dspark.models.engines.on_torch.coded.experts import CodedExperts
from dspark.models.engines.on_torch.coded.formats import decode_fp8
from dspark.models.engines.on_torch.coded.linear import fp8_linear
from tests.dspark.models.engines.on_torch import coded_cases as cases
from tests.dspark.native.compiler import ROOT
from tests.lab.fake_cuda import FakeCuda

needs_triton = pytest.mark.skipif(sys.platform != "linux", reason="Triton is made for Linux")


def triton_run(what, **environment):
    assert importlib.util.find_spec("triton"), "pip install triton"
    command = [sys.executable, "-m", "tests.dspark.models.engines.on_torch.triton_runs", what]
    result = subprocess.run(command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.mark.expensive
@pytest.mark.system
@needs_triton
def test_the_kernels_in_the_interpreter():
    triton_run("interpret", TRITON_INTERPRET="1")


@pytest.mark.slow
@needs_triton
def test_the_kernels_compile(tmp_path):
    compiled = triton_run("compile", TRITON_INTERPRET="0", TRITON_CACHE_DIR=str(tmp_path))
    kernels = ("expand", "contract", "sinkhorn", "through_fp8") * 2
    drafters = [f"{kernel} sm_{card}" for kernel in kernels for card in (86, 89, 90, 121)]
    assert compiled == [*drafters, "attend_to_parts sm_86", "merge_parts sm_86"]


@pytest.mark.slow
@needs_triton
def test_every_tile_fits_every_card(tmp_path):
    assert len(triton_run("compile-all", TRITON_INTERPRET="0", TRITON_CACHE_DIR=str(tmp_path))) > 30


@pytest.mark.slow
@needs_triton
def test_the_check_of_a_gpu_passes_on_the_kernels():
    seen = triton_run("check", TRITON_INTERPRET="1")
    assert seen[0].endswith("the keys are split")
    assert seen[1].endswith("in CUDA graphs")


def no_driver(*arguments):
    raise RuntimeError("no\ndriver")


@pytest.mark.parametrize(
    ("kernels", "reason"),
    [
        (None, f"Triton is not installed ({sys.executable} -P -m pip install triton)"),
        (SimpleNamespace(ExpertSum=no_driver), "Triton does not run here (RuntimeError: no driver)"),
        (SimpleNamespace(ExpertSum=lambda *_: lambda x, *_: x * torch.nan), "Triton's kernels give wrong results here"),
    ],
)
def test_without_working_kernels_plain_torch_takes_over_and_says_so_once(kernels, reason, monkeypatch, caplog):
    monkeypatch.delattr(coded, "on_triton", raising=False)
    monkeypatch.setitem(sys.modules, "dspark.models.engines.on_torch.coded.on_triton", kernels)
    triton_trial.say_once.cache_clear()
    held, routed = cases.experts(3, 64, 32), cases.routed(5, 64, 6, 2)
    with FakeCuda() as gpu:
        stages = [CodedExperts(held, 2, cases.LIMIT, "cuda", torch.float32) for _ in range(2)]
        given = [tensor.cuda() for tensor in routed]
        gpu.reset()
        found = stages[0](*given)
        assert gpu.counts.blocking == 0
        assert cases.distance(found.cpu(), cases.expected(held, 2, *routed)) < 1e-6
    assert caplog.messages == [f"{reason}: the experts run on plain torch, which takes many times as long"]


def test_fp8_is_decoded_in_pieces_and_held_in_bf16(monkeypatch):
    monkeypatch.setattr(linear, "_DECODE_CHUNK_WEIGHTS", 1)
    codes, scales = cases.fp8(300, 256)
    with FakeCuda() as gpu:
        product = fp8_linear(codes, scales, "cuda", torch.bfloat16)
        assert (gpu.peak, gpu.counts.uploads) == (2 * codes.size, 3)
        found = product(torch.eye(256, dtype=torch.bfloat16, device="cuda")).cpu()
    assert torch.equal(found.float().T, decode_fp8(codes, scales))
