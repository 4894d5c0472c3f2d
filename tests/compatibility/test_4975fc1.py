"""The promise of docs/reference/compatibility.md, held against what commit 4975fc1 wrote (`record_4975fc1.py`)."""

import fcntl
import json
import pkgutil
import re
import runpy
import shutil
import socket
import subprocess
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path

import httpx
import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from dspark.app.cli import app
from dspark.models.on_torch.drafter import DrafterCheckpoint
from dspark.models.outline import open_outline
from dspark_proto import Lane
from dspark_proto.conformance import facts_from_file, facts_to_json
from tests.app.offered import offered
from tests.compatibility import meanings, surface
from tests.compatibility.record_wire import ROOT, started
from tests.conftest import TinyPair

RELEASED = Path(__file__).parent / "4975fc1"
OFFERED = json.loads((RELEASED / "offered.json").read_text())
PAIR = TinyPair(RELEASED / "target", RELEASED / "run" / "checkpoint")
MACHINE = ("--threads", "1", "--max-context", "128")


def known_part(today, released):
    """Today's data without the keys that were added since."""
    if isinstance(today, dict) and isinstance(released, dict):
        return {key: known_part(value, released[key]) for key, value in today.items() if key in released}
    if isinstance(today, list) and isinstance(released, list) and len(today) == len(released):
        return list(map(known_part, today, released))
    return today


@pytest.fixture(scope="module")
def worker():
    """The addresses of today's worker, which has only the released outline and compact checkpoint."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    files = ("--target", RELEASED / "outline", "--drafter", PAIR.drafter)
    with started(ROOT, "worker", *MACHINE, *files, "--listen", "tcp://127.0.0.1:0", "--http-port", port) as address:
        yield address, f"http://127.0.0.1:{port}"


@pytest.fixture(scope="module")
def clients(worker):
    """Of that worker, and of today's verifier, which knows the drafter from the released facts file alone."""
    speculative = TinyPair(PAIR.target, RELEASED / "facts.json").speculative(3)
    drafting = ("--worker", worker[0], "--speculative-config", speculative, "--draft-deadline-ms", "60000")
    with (
        started(ROOT, "spark", *MACHINE, "--target", PAIR.target, "--port", "0", "--fixed-depth", *drafting) as url,
        httpx.Client(base_url=url, timeout=120, trust_env=False) as of_spark,
        httpx.Client(base_url=worker[1], timeout=120, trust_env=False) as of_worker,
    ):
        yield {"spark": of_spark, "worker": of_worker}


def test_commands_and_options_stay_and_no_further_one_is_required():
    released, today = set(OFFERED["options"]), set(offered(app))
    optional = {line.removesuffix(" required") for line in released - today}
    assert optional - today == set()
    required = {line for line in today - released if line.endswith(" required")}
    assert {line for line in required if line.rsplit(" ", 3)[0] in released} == set()


def test_exported_names_stay():
    for name in OFFERED["exports"]:
        package, _, member = name.rpartition(".")
        module = pkgutil.resolve_name(package)
        assert member in module.__all__
        assert hasattr(module, member)


def test_request_fields_stay():
    assert set(OFFERED["request_fields"]) - set(meanings.request_fields()) == set()


@pytest.mark.system
@pytest.mark.parametrize("role", ["spark", "worker"])
def test_routes_keep_their_fields_and_metrics_their_names_types_and_labels(clients, role):
    for route, fields in OFFERED[role]["routes"].items():
        assert set(fields) - set(meanings.answer(clients[role], route)) == set(), route
    assert set(OFFERED[role]["metrics"]) - set(meanings.metrics(clients[role].get("/metrics").text)) == set()


@pytest.mark.system
def test_outline_compact_checkpoint_and_facts_file_draft_together(clients):
    answer = clients["spark"].post("/v1/completions", json=meanings.BODIES["/v1/completions"]).json()
    assert answer["speculation"]["accepted"] > 0


@pytest.mark.parametrize("name", OFFERED["clusters"])
def test_a_cluster_file_describes_the_same_cluster(name):
    released = OFFERED["clusters"][name]
    assert known_part(meanings.cluster(RELEASED / name), released) == released


@pytest.mark.parametrize("command", OFFERED["configs"])
def test_a_config_file_sets_the_same_values(command):
    assert meanings.options(command, RELEASED / "config" / f"{command}.yaml") == OFFERED["configs"][command]


def test_a_facts_file_is_read_whole_and_names_the_same_models():
    facts, released = facts_from_file(RELEASED / "facts.json"), json.loads((RELEASED / "facts.json").read_text())
    assert known_part(json.loads(facts_to_json(facts)), released) == released
    read = {name: repr(value) for name, value in asdict(facts.compatibility).items()}
    for today in (read, surface.hello_fields(PAIR.target, PAIR.drafter)):
        assert known_part(today, OFFERED["hello"]) == OFFERED["hello"]


@pytest.mark.parametrize("whole_files", [False, True])
def test_an_outline_stands_for_its_target(whole_files):
    outline, target = (open_outline(str(RELEASED / name), whole_files) for name in ("outline", "target"))
    assert (outline.identity(), outline.config) == (target.identity(), target.config)


def test_a_compact_checkpoint_has_the_same_weights():
    assert any(name.endswith(":Q8_0") for name in load_file(PAIR.drafter / "model.safetensors"))
    tensors = DrafterCheckpoint(PAIR.drafter).tensors
    assert {name: meanings.weighted_sum(one) for name, one in tensors.items()} == pytest.approx(OFFERED["weights"])


@pytest.mark.system
def test_a_finished_training_run_exports_the_same_checkpoint(tmp_path):
    copy = shutil.copytree(RELEASED, tmp_path / "copy", ignore=shutil.ignore_patterns("checkpoint"))
    subprocess.run([sys.executable, "-m", "dspark.cli", "train", "--config", "config/train.yaml"], cwd=copy, check=True)
    exported, released = (load_file(one / "run" / "checkpoint" / "model.safetensors") for one in (copy, RELEASED))
    torch.testing.assert_close(exported, released, rtol=0, atol=0)


def test_status_and_logs_show_a_cluster_that_the_released_launcher_runs(tmp_path):
    copy = shutil.copytree(RELEASED / "state", tmp_path / "state")
    with (copy / "dspark" / "tiny" / "launcher.lock").open("a+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # as that launcher does while it lives
        shown = meanings.launcher_view(copy)
    assert shown["status"]["healthy"]
    assert known_part(shown, OFFERED["launcher"]) == OFFERED["launcher"]


@pytest.mark.system
def test_the_released_guide_to_the_drafting_client_holds(worker, tmp_path):
    guide = (RELEASED / "drafting-client.txt").read_text("utf-8")
    (tmp_path / "example.py").write_text(re.search(r"```python\n(.*?)```", guide, re.S)[1])
    example, widths = runpy.run_path(str(tmp_path / "example.py")), []

    def taps(rows):
        return np.zeros((rows, 32 * len(client.drafter.config.target_layer_ids)), np.uint16)

    def count_up(position, tokens):
        widths.append(len(tokens))
        return [token + 1 for token in tokens], taps(len(tokens))

    names = example["open_client"].__globals__
    names["connect"] = partial(names["connect"], deadline_ms=60_000)  # no reply is late on a busy machine
    with example["open_client"](str(PAIR.target), str(PAIR.drafter), [worker[0]]) as client:
        assert (client.drafter.depth, tuple(client.drafter.config.target_layer_ids)) == (3, (0,))
        assert any(client.link.pump() or client.link.wait_up(0.05) for _ in range(2000))
        assert example["generate"](client, count_up, [1, 2], 40) == list(range(1, 41))
        assert max(widths) == 1 + client.drafter.depth, "drafts were verified"

        # What the text names beside the example.
        lease = client.begin(1, [5, 6, 7], lane=Lane.RATIO, temperature=1.0, seed=3, computed=0, salt="adapter")
        client.context(lease, taps(2), send=True)
        pending = client.ask([example["Ask"](lease, 2, None)])
        proposal = client.collect(pending).proposals[1]
        assert pending.reasons == {}
        assert all(len(row.ids) == len(row.counts) and row.counts.sum() == 2**24 for row in proposal.rows)
        assert len(proposal.rows) == len(proposal.tokens) > 0
        client.end(lease)
