"""A user at a terminal, with a state folder of their own. Whatever a test launches ends with it."""

import json
import os
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import typer
import yaml
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import cluster_file, replica_runner, router_runner, state, supervisor
from dspark.process.children.restart import RestartPolicy
from dspark.random_models.tiny_pair import write_drafter, write_target
from tests.conftest import TinyPair
from tests.support.processes import wait_until

EXAMPLES = Path(__file__).parents[4] / "deploy" / "examples"
PATIENCE_S = 300
PATIENT = {"health_s": 120, "step_s": 120, "host_s": 120, "join_s": 600}
SECRET = "canary-0123456789-canary"


def read(path, backend=None):
    return cluster_file.read(typer.Context(typer.main.get_command(app)), path, backend)


def gone(processes):
    def is_gone(process):
        with suppress(psutil.NoSuchProcess):
            return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
        return True

    return all(map(is_gone, processes))


def complete(url, tokens=40):
    body = {"model": "target", "prompt": "abc", "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {SECRET}"}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=120) as answer:
        return json.load(answer)["choices"][0]["text"]


class User:
    """`prefix` goes before the launcher's command, to run it on another host."""

    def __init__(self, home, pair):
        self.home, self.pair, self.prefix = home, pair, []
        self.launchers = []
        self.secret = home / "secret"
        self.secret.write_text(SECRET)
        self.secret.chmod(0o600)

    def write(self, name="test", **fields):
        usual = {"target": str(self.pair.target), "threads": 1, "max_context": 256, "deadlines": PATIENT}
        usual |= {"drafter": str(self.pair.drafter), "groups": {"main": {"port": 0}}}
        (self.home / f"{name}.yaml").write_text(yaml.safe_dump(usual | fields))
        return self.home / f"{name}.yaml"

    def run(self, *words):
        return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)

    def start(self, file, *options):
        with file.with_suffix(".out").open("w") as output:
            command = [*self.prefix, sys.executable, "-m", "dspark.cli", "launch", file, *options]
            self.launchers.append(psutil.Popen(command, stdout=output, stderr=subprocess.STDOUT))
        return self.launchers[-1]

    def await_ready(self, launcher, name="test"):
        wait_until(lambda: self.record(name).get("state") == "running" or launcher.poll() is not None, 900)
        assert self.record(name).get("state") == "running", self.output(name)
        return launcher

    def launch(self, *options, **fields):
        return self.await_ready(self.start(self.write(**fields), *options))

    def output(self, name="test"):
        return (self.home / f"{name}.out").read_text()

    def record(self, name="test"):
        return state.ClusterFolder(name).record()

    def replica(self, name="main"):
        return self.record()["replicas"][name]

    def process(self, role):
        return psutil.Process(self.replica(role.partition(".")[0])["roles"][role]["pid"] or -1)

    def await_restart(self, count, name="main"):
        wait_until(lambda: (now := self.replica(name))["restarts"] >= count and now["state"] == "running", PATIENCE_S)

    def await_pool(self, size):
        wait_until(
            lambda: [one["state"] for one in self.replica()["engine"].get("workers", ())] == ["up"] * size, PATIENCE_S
        )


@pytest.fixture(scope="session")
def packed_pair(tmp_path_factory):
    """A pair of sizes that the compiled pass takes, so that no role spends its start on importing torch."""
    root = tmp_path_factory.mktemp("packed")
    target = write_target(root / "target", scale=0.04, head_dim=32, max_position_embeddings=8192)
    return TinyPair(target, write_drafter(root / "drafter", target))


@pytest.fixture
def user(tmp_path, packed_pair, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    user = User(tmp_path, packed_pair)
    yield user
    if state.is_locked(state.ClusterFolder("test").lock_file):
        os.kill(user.record()["pid"], 9)
    for launcher in user.launchers:
        if launcher.poll() is None:
            launcher.kill()
            launcher.wait()


@pytest.fixture
def network(tmp_path):
    from tests.dspark.app.launcher.hosts import Network

    network = Network(tmp_path)
    yield network
    network.close()


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A cluster on simulated hosts."""
    from tests.dspark.app.launcher.simulation import Simulation

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(supervisor, "COMPARE_INTERVAL_S", 0.02)
    monkeypatch.setattr(state, "POLL_S", 0.01)
    monkeypatch.setattr(replica_runner, "RESTART_DELAYS_S", (0,))
    monkeypatch.setattr(router_runner, "ROUTER_RESTARTS", RestartPolicy(delays_s=(0,)))
    simulation = Simulation(tmp_path)
    with simulation.folder.claim():
        yield simulation
