"""Release 0.7.0 launches a cluster of a real model, and the manual's steps upgrade it while clients stream.

The release is compiled first. DSPARK_TEST_RELEASE_TREE may name a checkout of it that is compiled already.
With `-s`, each test prints its figures.
"""

import os
import random
import re
import secrets
import shutil
import subprocess
import sys
import sysconfig
import venv
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest
import yaml

from tests.compatibility.record_wire import ROOT, unpack_release
from tests.launcher.conftest import PATIENT, SECRET, User, gone, until
from tests.router.routers import private_network
from tests.router.scenario import TOPICS, URL, make_sender
from tests.router.traffic import APIS, repeating

pytestmark = pytest.mark.slow

RELEASE = "64aadabd"
PACKAGES = ("dspark", "proto/dspark_proto", "spark/dspark_spark", "spark/dspark_vllm", "workers/dspark_workers")
MODEL_ROLES = ("pool-0", "main-0", "main-1")
GUIDE = (ROOT / "docs/guides/clusters.md").read_text("utf-8").partition("### Upgrade to a new release")[2]


class Environment:
    """A virtual environment with a dspark of its own, and with the libraries of this one."""

    def __init__(self, folder, tree):
        venv.create(folder, symlinks=True)
        self.python = folder / "bin" / "python"
        self.site_packages = Path(sysconfig.get_path("purelib", vars={"base": folder}))
        libraries = [path for path in sys.path if path.endswith("site-packages")]
        (self.site_packages / "libraries.pth").write_text("\n".join(libraries))
        self.install(tree)

    def install(self, tree):
        """Replace the packages by new files, as pip does."""
        for package in PACKAGES:
            installed = self.site_packages / Path(package).name
            shutil.rmtree(installed, ignore_errors=True)
            shutil.copytree(tree / package, installed)

    def run(self, *words):
        subprocess.run([self.python, "-P", "-m", "dspark.cli", *words], check=True)

    def has_loaded_kernels(self, process):
        """Return whether the process has mapped the very file that is installed now. A replaced one is `(deleted)`."""
        (kernels,) = self.site_packages.glob("dspark/native/_step.*")
        return f" {kernels}\n" in Path(f"/proc/{process.pid}/maps").read_text()


class Cluster(User):
    """A router, two replicas and a worker, which the environment `old` launches."""

    def __init__(self, home, release_tree):
        super().__init__(home, pair=None)
        self.file = home / "test.yaml"
        self.old = Environment(home / "old", release_tree)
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
        until(lambda: not any(self.home.glob("dspark/test/stand-in-*")), 60)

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
        until(lambda: not any(self.home.glob("dspark/test/stand-in-*")))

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
    """Return when a replica is in the middle of several answers, so that one at least outlasts this call."""
    until(lambda: client.get(f"{replica_url}/ready").json()["engine"]["load"]["running"] >= 2)


@pytest.fixture(scope="module")
def release_tree(tmp_path_factory):
    if compiled := os.environ.get("DSPARK_TEST_RELEASE_TREE"):
        return Path(compiled)
    tree = unpack_release(tmp_path_factory.mktemp("release"), RELEASE)
    subprocess.run([sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=tree, check=True)
    return tree


@pytest.mark.parametrize("upgrade", [upgrade_in_a_second_environment, upgrade_in_place])
def test_no_request_fails(upgrade, release_tree, tmp_path, monkeypatch):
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
            until(lambda: len(in_upgrade) >= 6)
            environment = upgrade(cluster)
            cluster.check_runs_in(environment)
        assert gone(released)
        assert [cluster.replica(role)["restarts"] for role in (*MODEL_ROLES, "router")] == [0] * 4

        with repeating([long] * 4) as around_kill:
            await_open_stream(cluster.replica("main-0")["url"], pooled)
            cluster.process("main-0").kill()
        moves = cluster.count_moves()

    outcomes = [*in_upgrade, *around_kill]
    longest_pause_s = max(outcome.longest_pause_s for outcome in in_upgrade)
    print(f"{upgrade.__name__}: {len(in_upgrade)} requests, longest pause {longest_pause_s:.1f} s, {moves} moves")
    assert [outcome for outcome in outcomes if outcome.is_wrong or not outcome.is_complete] == []
    assert {outcome.api for outcome in in_upgrade} == set(APIS)
    assert moves > 0
