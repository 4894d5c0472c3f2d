"""The report's check of the vLLM plugin passes on the CPU rig."""

import os
import subprocess

from tests.plugin.real_vllm import NEEDS_RIG, RIG
from tests.support.processes import ROOT

pytestmark = NEEDS_RIG
PROGRAM = """
from dspark.bench import device_plan, greedy_answers, vllm_check

greedy_answers.PROMPTS = greedy_answers.PROMPTS[2:3]
greedy_answers.ANSWER_TOKENS = 8
options = ["--dtype", "float32", "--enforce-eager", "--block-size", "32", "--max-num-batched-tokens", "64"]
print(vllm_check.check_vllm("cpu", device_plan.VLLM_TARGET, options))
"""


def test_smollm2_keeps_its_text_with_the_plugin_and_with_a_killed_worker():
    packages = os.pathsep.join(str(ROOT / folder) for folder in ("", "proto", "spark", "workers"))
    command = ["sh", "-c", '. "$0/env.sh" && exec python -u -c "$1"', RIG, PROGRAM]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": packages}, text=True)
    assert "with the plugin, 1 of 1 greedy answers stay the same" in output
    assert "with the worker killed, 1 of 1 greedy answers stay the same" in output
