"""Whole commands on the stand-in, with the processes that they start."""

import json
import signal
import subprocess
import sys
import urllib.request

import pytest

from dspark.random_models.tiny_pair import write_target
from tests.conftest import run_endpoint
from tests.lab.fake_cuda import REPORT
from tests.support.processes import until_ready

pytestmark = pytest.mark.system
ON_STAND_IN = [sys.executable, "-m", "tests.lab.fake_cuda"]


def reports(log):
    return [json.loads(line.partition(REPORT)[2]) for line in log.splitlines() if REPORT in line]


def completion(url, model):
    body = {"model": model, "prompt": "hello", "max_tokens": 12, "temperature": 0, "ignore_eos": True}
    request = urllib.request.Request(
        f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=120) as response:
        return json.load(response)["choices"][0]["text"]


@pytest.mark.expensive
def test_two_ranks_and_their_worker_serve_the_text_of_the_cpu(tiny_pair):
    options = (
        "--device cuda --dtype fp32 --tp 2 --distributed-backend shm --port 0 --threads 1 --max-context 64 --slots 2"
    )
    command = [*ON_STAND_IN, "serve", str(tiny_pair.target), "--speculative-config", tiny_pair.speculative()]
    process, ready = until_ready([*command, *options.split()], "ready: ")
    try:
        text = completion(ready.split()[1], "target")
    finally:
        process.send_signal(signal.SIGTERM)
        log, _ = process.communicate(timeout=120)
    on_cpu = [completion(one.url, "target") for one in run_endpoint(tiny_pair, None, tiny_pair.speculative(0))]
    assert [text] == on_cpu
    assert process.returncode == 0
    assert sum(report["launches"] > 0 and report["peak"] > 0 for report in reports(log)) >= 2, log


@pytest.mark.slow
def test_train_obeys_its_device(tmp_path):
    target = write_target(tmp_path / "target", num_hidden_layers=2, eos_token_id=[257, *range(100, 124)])
    options = f"--device cuda:1 --tokens 1000 --blocks 100 --layers 1 --threads 1 --output {tmp_path / 'run'}"
    command = [*ON_STAND_IN, "train", "--target", str(target), *options.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
    assert reports(done.stderr)[0]["launches"] > 1000
    assert "on the host of a GPU" in (tmp_path / "run" / "checkpoint" / "README.md").read_text()
