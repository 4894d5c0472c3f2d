"""A process whose GPU has failed for good ends, with a status and a line, for its supervisor to start another."""

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import contextmanager

import psutil
import pytest

from tests.conftest import run_endpoint
from tests.support.failing_cuda import ILLEGAL
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

NEVER = 1e9


@contextmanager
def started(pair, idle_s, *words):
    machine = ["--target", pair.target, "--device", "cuda", "--dtype", "fp32", "--threads", 1, "--max-context", 256]
    command = [
        "timeout",
        "--foreground",
        "300",
        sys.executable,
        "-m",
        "tests.support.failing_cuda",
        *map(str, [*words, *machine]),
    ]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "cwd": ROOT}
    # Its ranks run `tests.support.failing_cuda` too, and import nothing from the working directory.
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    with psutil.Popen(command, env=os.environ | {"IDLE_S": str(idle_s), "PYTHONPATH": path}, **options) as process:
        try:
            yield process
        finally:
            for child in process.children() if process.poll() is None else ():
                child.kill()


def line_with(process, text):
    return next(line for line in process.stdout if text in line)


def complete(url):
    body = json.dumps({"model": "target", "prompt": [3, 14], "max_tokens": 12, "temperature": 0, "ignore_eos": True})
    asked = urllib.request.Request(f"{url}/v1/completions", body.encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(asked, timeout=120) as answer:
        return json.load(answer)["choices"][0]["text"]


def check_end(process, device="cuda"):
    said = process.stdout.read()
    assert process.wait() == 69, said
    assert (
        f"dspark: --device {device} has failed for good ({ILLEGAL}): start this process again" in said.splitlines()[-1]
    )


@pytest.mark.expensive
def test_a_worker_outlives_a_lack_of_memory_and_not_its_device(tiny_pair):
    with started(
        tiny_pair, NEVER, "worker", "--drafter", tiny_pair.drafter, "--listen", "tcp://127.0.0.1:0"
    ) as process:
        address = line_with(process, "worker ready").split()[-1]
        (worker,) = process.children()
        for endpoint in run_endpoint(tiny_pair, address, tiny_pair.speculative()):
            text = complete(endpoint.url)
            worker.send_signal(signal.SIGUSR1)
            assert complete(endpoint.url) == text
            line_with(process, "out of memory")
            assert complete(endpoint.url) == text
            assert process.poll() is None
            worker.send_signal(signal.SIGUSR2)
            assert complete(endpoint.url) == text
            check_end(process)


@pytest.mark.expensive
def test_an_idle_verifier_finds_out_before_a_request_does(tiny_pair):
    with started(tiny_pair, 0.1, "serve", "--port", 0, "--speculative-config", tiny_pair.speculative(0)) as process:
        line_with(process, "ready: ")
        process.children()[0].send_signal(signal.SIGUSR2)
        check_end(process)


@pytest.mark.slow
def test_a_group_starts_again_in_place_only_if_rank_0_still_has_its_device(tiny_pair):
    ranks = ["--tp", 2, "--distributed-backend", "tcp", "--step-deadline-s", 120]
    with started(
        tiny_pair, 0.1, "serve", "--port", 0, "--speculative-config", tiny_pair.speculative(0), *ranks
    ) as process:
        line_with(process, "ready: ")
        leader, follower = process.children(recursive=True)
        follower.send_signal(signal.SIGUSR2)
        assert "--device cuda:1 has failed for good" in line_with(process, "starting the group again")
        line_with(process, "ready: ")
        leader.send_signal(signal.SIGUSR2)
        check_end(process, "cuda:0")
