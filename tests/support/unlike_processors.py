"""Servers that `DSPARK_MAX_CPU_ISA` limits to an instruction set, and the answers by which tests compare them."""

import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import httpx

from dspark.bench.processes import RestartableProcess
from dspark.native.step_library import LIMIT_VARIABLE

RELAY_SECRET = "made for these tests alone"
PATIENCE_S = 1800


@contextmanager
def running(instructions, target, *options, role="serve", python=(sys.executable,)):
    command = [*python, "-m", "dspark.cli", role, "--target", target, "--port", 0, "--num-speculative-tokens", 0]
    command += ["--threads", 1, "--slots", 1, "--max-context", 512, "--progress-deadline-s", 0, *options]
    variables = {LIMIT_VARIABLE: instructions, "DSPARK_RELAY_SECRET": RELAY_SECRET}
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        process = RestartableProcess(instructions, list(map(str, command)), "ready: ", log, environment=variables)
        process.start()
        try:
            yield process
        finally:
            process.stop()
            print(process.with_last_lines("said"))


@contextmanager
def serving(instructions, target, *options, **more):
    """Yield the client of a server that really runs on these instructions."""
    with running(instructions, target, *options, **more) as process:
        url = process.wait_ready(PATIENCE_S).split()[0]
        with httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as client:
            assert client.get("/version").json()["engine"]["kernels"] == instructions
            yield client


def ask_greedy_and_seeded(client, max_tokens, prompt="The tides rise and fall because"):
    """Return two answers with their logprobs, which show a difference in the logits before the text does."""
    choices = []
    for sampling in ({"temperature": 0}, {"temperature": 1, "seed": 7}):
        body = {"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": True, "logprobs": 3, **sampling}
        choices += client.post("/v1/completions", json=body).raise_for_status().json()["choices"]
    print(*(repr(choice["text"]) for choice in choices), sep="\n")
    assert choices[0]["text"] != choices[1]["text"]
    return choices
