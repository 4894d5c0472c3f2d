"""Servers tell weights apart that differ only in the middle of a file, under the same size and time of modification."""

import json
import shutil
import signal
import sys

import httpx
import psutil
import pytest

from dspark.app.serving.local_worker import free_port
from dspark.bench.processes import RestartableProcess
from tests.dspark.parallel.threads import needs_native
from tests.support.changed_weights import change_one_weight, write_model

pytestmark = [pytest.mark.system, needs_native]
REQUEST = {"prompt": "Once upon a time, " * 8, "temperature": 0, "max_tokens": 2}


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / "model")


@pytest.fixture
def start(tmp_path):
    servers = []

    def start(model, *options):
        command = [sys.executable, "-m", "dspark.cli", "spark", "--target", model, "--threads", 1, "--port", 0]
        command += ["--max-context", 256, "--num-speculative-tokens", 0, *options]
        servers.append(
            RestartableProcess("spark", list(map(str, command)), "ready: ", tmp_path / f"{len(servers)}.log")
        )
        servers[-1].start()
        return servers[-1]

    yield start
    for server in servers:
        server.stop()


def complete(server):
    url = server.wait_ready(300).split()[0]
    return httpx.post(f"{url}/v1/completions", json=REQUEST, timeout=120).raise_for_status().json()


@pytest.mark.parametrize("split", ["--pipeline-parallel-size", "--tensor-parallel-size"])
def test_nodes_with_different_weights_refuse_each_other(model, start, split):
    other = shutil.copytree(model, model.with_name("other"))
    change_one_weight(other)
    group = [split, 2, "--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", free_port()]
    nodes = [start(folder, *group, "--node-rank", rank) for rank, folder in enumerate([model, other])]
    for node in nodes:
        assert node.ended(300) == 2
        assert "digest of its weights" in node.with_last_lines("said")


def test_other_weights_get_another_fingerprint_and_none_of_the_stored_prefixes(model, start, tmp_path):
    def serve_once():
        server = start(model, "--prefix-cache-dir", tmp_path / "prefixes")
        answer = complete(server)
        server.signal(signal.SIGTERM)
        assert server.ended(120) == 0
        return answer["system_fingerprint"], answer["usage"]["prompt_tokens_details"]["cached_tokens"] > 0

    fingerprint, _ = serve_once()
    assert serve_once() == (fingerprint, True)
    change_one_weight(model)
    other_fingerprint, has_hit = serve_once()
    assert other_fingerprint != fingerprint
    assert not has_hit


def test_another_config_or_chat_template_gets_another_fingerprint(model, start):
    other_config, other_template = (shutil.copytree(model, model.with_name(name)) for name in ("config", "template"))
    config = json.loads((model / "config.json").read_text())
    (other_config / "config.json").write_text(json.dumps(config | {"rms_norm_eps": 0.1}))
    (other_template / "chat_template.jinja").write_text("{{ messages[-1].content }}")
    assert len({complete(start(folder))["system_fingerprint"] for folder in (model, other_config, other_template)}) == 3


def test_a_rank_does_not_start_again_on_overwritten_weights(model, start):
    server = start(model, "--tensor-parallel-size", 2, "--step-deadline-s", 120)
    complete(server)
    change_one_weight(model)
    (rank,) = [child for child in psutil.Process(server.pid).children() if "spark" in child.cmdline()]
    rank.kill()
    assert server.ended(300) != 0
    assert "model.safetensors has been overwritten" in server.with_last_lines("said")
