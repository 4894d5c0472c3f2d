"""The plugin contains its own errors, and must not hide from vLLM that the device is gone."""

import pytest
import torch

from tests.lab.fake_vllm import input_batch
from tests.plugin.runner import FILLERS, PROMPT, Runner
from tests.support.failing_cuda import ILLEGAL, FailingCuda, out_of_memory

pytestmark = pytest.mark.system


@pytest.mark.parametrize("depth", [0, 4])
@pytest.mark.parametrize("rows", [False, True])
def test_a_lack_of_memory_costs_drafts_and_a_dead_device_reaches_vllm(parts, rows, depth):
    with FailingCuda() as gpu:
        runner = Runner(parts, rows, "cuda")
        runner.add("a", 0)
        taps = [torch.zeros(len(PROMPT) + 3, 64, device="cuda") for _ in range(2)]
        counts = [torch.tensor([count], dtype=torch.int32, device="cuda") for count in (1, 0)]
        batch = input_batch([(0, 0, PROMPT)], "cuda")
        arguments = (batch, taps, *counts, runner.last.to("cuda"), runner.temperature.to("cuda"), depth)
        gpu.errors = [out_of_memory()]
        assert runner.ranks[0].propose(*arguments).tolist() == [FILLERS]
        assert runner.drafter.failures == 1
        gpu.is_dead = True
        with pytest.raises(RuntimeError, match=ILLEGAL):
            runner.ranks[0].propose(*arguments)
