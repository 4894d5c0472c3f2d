"""Release 0.7.0 launches a cluster of a real model, and the manual's steps upgrade it while clients stream.

The release is compiled first. DSPARK_TEST_RELEASE_TREE may name a checkout of it that is compiled already.
Each test prints its figures.
"""

import random
import re
import secrets
import subprocess
from contextlib import contextmanager

import httpx
import psutil
import pytest
import yaml

from tests.compatibility.environments import GUIDE, Environment, release_tree  # noqa: F401
from tests.compatibility.record_wire import ROOT
from tests.launcher.conftest import PATIENCE_S, PATIENT, SECRET, User, gone
from tests.router.routers import private_network
from tests.router.scenario import TOPICS, URL, make_sender
from tests.router.traffic import APIS, repeating
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

MODEL_ROLES = ("pool-0", "main-0", "main-1")
MAX_KILLS = 3


class Cluster(User):
    """A router, two replicas and a worker, which the environment `old` launches."""

    def __init__(self, home, tree):
        super().__init__(home, pair=None)
        self.file = home / "test.yaml"
        self.old = Environment(home / "old", tree)
        self.old.limit_to_avx2()
        self.set_python(self.old.python)

    def set_python(self, python):
        fields = {
            "python": str(python),
            "target": "embedded",
            "threads": 1,
            "max_context": 1024,
            "deadlines": PATIENT | {"stop_s": 300},
            "secrets": {"api_key_file": str(self.secret)},
            "router": {"port": 8000},
            "groups": {"main": {"replicas": 2}},
            "workers": {"pool": {}},
        }
        self.file.write_text(yaml.safe_dump(fields))

    @contextmanager
    def running(self):
        with self.file.with_suffix(".out").open("w") as output:
            command = [self.old.python, "-P", "-m", "dspark.cli", "launch", self.file]
            launcher = psutil.Popen(command, stdout=output, stderr=subprocess.STDOUT)
        try:
            self.await_ready(launcher)
            yield
        finally:
            launcher.terminate()
            launcher.wait()
        wait_until(lambda: not any(self.home.glob("dspark/test/stand-in-*")), 60)

    def name_relay_script(self, environment):
        """Write the manual's script and its secret, and name it in the cluster file as the interpreter."""
        (self.home / "relay.secret").write_text(secrets.token_hex(32))
        script = self.home / "dspark-python"
        text = re.search(r"```text\n(#!/bin/sh.*?)```", GUIDE, re.S)[1]
        script.write_text(
            text.replace("~/dspark/.venv/bin/python", str(environment.python)).replace("~", str(self.home))
        )
        script.chmod(0o700)
        self.set_python(script)

    def check_runs_in(self, environment):
        for role in MODEL_ROLES:
            assert environment.has_loaded_kernels(self.process(role)), role
        router = self.process("router")
        assert router.name() == "haproxy"
        (relay,) = [one for one in router.children(recursive=True) if "relay.server" in str(one.cmdline())]
        assert relay.cmdline()[0] == str(environment.python), "only today's router has a relay"
        wait_until(lambda: not any(self.home.glob("dspark/test/stand-in-*")), PATIENCE_S)

    def count_moves(self):
        return (self.home / "dspark/test/router.log").read_text().count(" has moved")


def upgrade_in_place(cluster):
    cluster.old.install(ROOT)
    assert not any(cluster.old.has_loaded_kernels(cluster.process(role)) for role in MODEL_ROLES)
    cluster.name_relay_script(cluster.old)
    for role in re.findall(r"^dspark restart (\w+)$", GUIDE, re.M):
        cluster.old.run("restart", role)
    return cluster.old


def upgrade_in_a_second_environment(cluster):
    new = Environment(cluster.home / "new", ROOT)
    cluster.name_relay_script(new)
    new.run("apply", cluster.file)
    new.run("restart", "router")
    return new


def await_open_stream(replica_url, client):
    """Return when a replica is in the middle of several answers."""
    wait_until(lambda: client.get(f"{replica_url}/ready").json()["engine"]["load"]["running"] >= 2, PATIENCE_S)


def kill_replica_until_a_stream_moves(cluster, client):
    """Kill a replica that is streaming. On a busy machine its answers can end first, so try more than once."""
    for kill_count in range(1, MAX_KILLS + 1):
        await_open_stream(cluster.replica("main-0")["url"], client)
        cluster.process("main-0").kill()
        cluster.await_restart(kill_count, "main-0")
        if cluster.count_moves() > 0:
            return


@pytest.mark.parametrize("upgrade", [upgrade_in_a_second_environment, upgrade_in_place])
def test_no_request_fails(upgrade, release_tree, tmp_path, monkeypatch, capsys):  # noqa: F811
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    cluster = Cluster(tmp_path, release_tree)
    settings = {"headers": {"Authorization": f"Bearer {SECRET}"}, "timeout": 300, "trust_env": False}
    with (
        private_network(),
        cluster.running(),
        httpx.Client(**settings) as pooled,
        httpx.Client(**settings, limits=httpx.Limits(max_keepalive_connections=0)) as unpooled,
    ):
        assert pooled.get(f"{URL}/version").json()["version"] == "0.7.0"
        rng = random.Random(0)
        short = make_sender(pooled, TOPICS[:2], 16, rng)
        connecting = make_sender(unpooled, TOPICS[:1], 2, rng)  # it would meet a closed port at once
        long = make_sender(pooled, TOPICS[:1], 64, rng)
        released = [cluster.process(role) for role in (*MODEL_ROLES, "router")]
        with repeating([short, connecting, long]) as in_upgrade:
            wait_until(lambda: len(in_upgrade) >= 6, PATIENCE_S)
            environment = upgrade(cluster)
            cluster.check_runs_in(environment)
        assert gone(released)
        assert [cluster.replica(role)["restarts"] for role in (*MODEL_ROLES, "router")] == [0] * 4

        with repeating([long] * 4) as around_kill:
            kill_replica_until_a_stream_moves(cluster, pooled)
        moves = cluster.count_moves()

    outcomes = [*in_upgrade, *around_kill]
    longest_pause_s = max(outcome.longest_pause_s for outcome in in_upgrade)
    with capsys.disabled():
        print(f"{upgrade.__name__}: {len(in_upgrade)} requests, longest pause {longest_pause_s:.1f} s, {moves} moves")
    assert [outcome for outcome in outcomes if outcome.is_wrong or not outcome.is_complete] == []
    assert {outcome.api for outcome in in_upgrade} == set(APIS)
    assert moves > 0
