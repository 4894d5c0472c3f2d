"""The example of a policy gradient, and the loop in the guide."""

import re
import runpy
import subprocess
import sys

import pytest
import torch
from transformers import AutoModelForCausalLM

from tests.support.processes import ROOT


@pytest.mark.system
def test_the_guides_loop_runs(packed_pair, tmp_path, monkeypatch):
    (code,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "guides" / "rl.md").read_text("utf-8"), re.S)
    options = f'"{packed_pair.target}", threads=1, num_speculative_tokens=0'
    fingerprints = []

    @torch.no_grad()
    def train(policy, rollouts):
        fingerprints.append(rollouts[0].system_fingerprint)
        policy.model.norm.weight.mul_(2)

    monkeypatch.chdir(tmp_path)
    (tmp_path / "checkpoints").mkdir()
    names = {"policy": AutoModelForCausalLM.from_pretrained(packed_pair.target), "train": train}
    (tmp_path / "loop.py").write_text(code.replace('"HuggingFaceTB/SmolLM2-135M-Instruct"', options))
    runpy.run_path("loop.py", names)["llm"].close()
    assert len(set(fingerprints)) == 2


@pytest.mark.slow
def test_the_example_has_exact_logprobs_and_keeps_its_drafter():
    options = ["--steps=1", "--samples=2", "--threads=1", "--draft-deadline-ms=60000"]
    command = [sys.executable, "examples/policy_gradient.py", *options]
    table = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    assert re.search(r"own rescoring \| 0 of [1-9]", table)
    assert "because of an update | 0 |" in table
