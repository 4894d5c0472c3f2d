"""Plants a crash and a hang in the processes of `dspark bench report --device`, and makes its sizes small.

A test copies this file to `sitecustomize.py` on the PYTHONPATH, so that every process runs it first.
"""

import ctypes
import os
import pkgutil
import subprocess
import sys
import time
from copy import replace
from pathlib import Path

CRASHING = os.environ.get("PLANTED_CRASH")
HANGING = os.environ.get("PLANTED_HANG")
HANG_LIMIT_S = float(os.environ.get("PLANTED_HANG_LIMIT_S", 20))
TINY_DRAFTER = {"hidden_size": 64, "layers": 1, "heads": 4, "kv_heads": 2, "head_dim": 16, "intermediate_size": 96}
TINY_VOCABULARY = {"vocab_size": 288, "draft_vocab_size": 288, "mask_token_id": 287}


def start_grandchild():
    sleeper = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"], start_new_session=True)
    with open(os.environ["PLANTED_PIDS"], "a") as pids:
        print(sleeper.pid, file=pids)


def crash(**arguments):
    print(f"cannot map {Path.home() / 'my secret' / 'weights.bin'} with the key {os.environ['HF_TOKEN']}")
    ctypes.string_at(0)


def hang(**arguments):
    start_grandchild()
    time.sleep(600)


def shrink():
    from dspark.bench import drafter_round, greedy_answers, served_drafts

    drafter_round.DSPARK_QWEN3_4B = replace(drafter_round.DSPARK_QWEN3_4B, **TINY_DRAFTER, **TINY_VOCABULARY)
    drafter_round.REQUESTS = 2
    drafter_round.CONTEXT_TOKENS = 32
    drafter_round.TIMED_ROUNDS = 1
    greedy_answers.ANSWER_TOKENS = 12
    served_drafts.ANSWER_TOKENS = 12


def plant_in_check():
    resolve_name = pkgutil.resolve_name

    def resolve_with_faults(name):
        if ":" in name and "dspark.bench" in name:
            shrink()
        return {CRASHING: crash, HANGING: hang}.get(name.partition(":")[2]) or resolve_name(name)

    pkgutil.resolve_name = resolve_with_faults


def shorten_waits():
    from dspark.app.doctor import check_process
    from dspark.bench import device_plan

    run_check = check_process.run_check
    check_process.run_check = lambda check: run_check(
        replace(check, limit_s=HANG_LIMIT_S) if check.function.endswith(f":{HANGING}") else check
    )
    device_plan.TIMING_S = 0.1


def pose_as_vulkan():
    """Make llama.cpp list a GPU. Its passes stay on the CPU."""
    from dspark.models.engines.device import EngineDevice
    from dspark.models.engines.llama_cpp import library, llama_install

    library.gpus = lambda: [
        EngineDevice("Vulkan0", "a stand-in that computes on the CPU", "gpu", 8 << 30, 8 << 30, "Vulkan")
    ]
    llama_install.built_for_gpus = lambda: True
    load = library.LlamaWeights.__init__
    library.LlamaWeights.__init__ = lambda self, path, setup, gpus=(), **options: load(self, path, setup, **options)


if __name__ == "sitecustomize":
    if "--check-folder" in sys.orig_argv:
        plant_in_check()
    elif "report" in sys.orig_argv:
        shorten_waits()
    if "PLANTED_VULKAN" in os.environ:
        pose_as_vulkan()
