"""The classes that vLLM calls, on mocks of its modules: what they refuse, and when they take their memory."""

import importlib
import json
import logging
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from dspark.errors import UserError
from dspark.process.memory import host_memory
from dspark_vllm import versions
from tests.lab.fake_cuda import FakeCuda
from tests.plugin import long_prompts

pytestmark = pytest.mark.system

WORKER = "tcp://127.0.0.1:7777"


@pytest.fixture(autouse=True)
def vllm():
    with long_prompts.mock_vllm():
        yield


def new_speculator(pair, **options):
    config = long_prompts.vllm_config(str(pair.target), str(pair.drafter), WORKER, depth=4, **options)
    return importlib.import_module("dspark_vllm.speculator").RemoteSpeculator(config, torch.device("cuda"), None)


@pytest.mark.parametrize(("is_integrated", "resident_mib"), [(True, 256), (False, 0)])
def test_only_an_integrated_gpu_gets_the_tap_memory_before_the_model_loads(tiny_pair, is_integrated, resident_mib):
    with FakeCuda(is_integrated=is_integrated):
        new_speculator(tiny_pair, tap_memory_gib=0.001)  # imports what it needs
        before = long_prompts.private_bytes()
        speculator = new_speculator(tiny_pair, tap_memory_gib=0.25)
        assert (long_prompts.private_bytes() - before) / 2**20 == pytest.approx(resident_mib, abs=64)
        speculator.shutdown()


def test_tap_memory_that_an_integrated_gpu_lacks_is_refused_before_it_is_touched(tiny_pair, monkeypatch):
    monkeypatch.setattr(host_memory, "free_bytes", lambda: 2**27)
    with FakeCuda(is_integrated=True), pytest.raises(UserError, match=r"options.tap_memory_gib 0.25: .* 0.125 GiB"):
        new_speculator(tiny_pair, tap_memory_gib=0.25)


@pytest.mark.parametrize("method", ["RemoteConfig", "RecordConfig"])
@pytest.mark.parametrize(
    "architecture", ["Qwen4ExpForCausalLM", "Qwen4ExpForConditionalGeneration", "Qwen4MoeForConditionalGeneration"]
)
def test_qwen4_is_refused_with_a_remedy_before_vllm_refuses_it(method, architecture, monkeypatch):
    for root in ("dspark", "dspark_proto", "dspark_spark", "dspark_vllm"):  # the import attaches them to vLLM's logger
        logger = logging.getLogger(root)
        monkeypatch.setattr(logger, "parent", logger.parent)
    spec = SimpleNamespace(target_model_config=SimpleNamespace(architectures=[architecture]))
    with pytest.raises(UserError, match=f'dspark for {architecture} .* "method": "mtp", .* `dspark serve`'):
        getattr(importlib.import_module("dspark_vllm.config"), method).configure(spec)
    versions.check_target("0.37.0", [architecture])
    versions.check_target("0.36.0", ["Qwen3_5MoeForConditionalGeneration"])


@pytest.mark.slow
@pytest.mark.parametrize("window", ["0", "2048"])
def test_two_long_prompts_add_almost_no_memory_on_an_integrated_gpu(window):
    command = [sys.executable, long_prompts.__file__, window]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert found["growth_mib"] < 64 < found["start_mib"]
