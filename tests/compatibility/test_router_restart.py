"""`dspark restart router` under the real launcher of release 0.7.0, when it does not take the usual path."""

import os
import re
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack

import psutil
import pytest

from tests.compatibility.environments import GUIDE, ROOT, Environment, release_tree  # noqa: F401
from tests.launcher.conftest import complete, packed_pair, user  # noqa: F401
from tests.launcher.hosts import Network, need
from tests.router.routers import private_network
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

PORT = 8000
SCRIPT = re.search(r"```text\n(#!/bin/sh.*?)```", GUIDE, re.S)[1]
MANUAL_S_PYTHON = "~/dspark/.venv/bin/python"
FAILING_ROUTER = """#!/bin/sh
case "$*" in *dspark.app.router.program*) echo "this router is broken"; exit 1;; esac
exec {python} "$@"
"""


def write_script(home, text):
    script = home / "python"
    script.write_text(text.replace("~", str(home)))
    script.chmod(0o700)
    return str(script)


class OldCluster:
    """One replica behind a router. Release 0.7.0 launches it, and today's commands control it."""

    def __init__(self, user, tree, stack):  # noqa: F811
        self.user = user
        self.stack = stack
        self.old = Environment(user.home / "old", tree)
        self.new = Environment(user.home / "new", ROOT)
        self.fields = {"router": {"port": PORT, "host": "0.0.0.0"}}
        self.host = "127.0.0.1"

    def start(self, environment, *words):
        command = [environment.python, "-P", "-m", "dspark.cli", *words]
        process = psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.stack.enter_context(process)
        self.stack.callback(lambda: process.poll() is None and process.kill())
        return process

    def launch(self, **fields):
        file = self.user.write(**self.fields, **fields)
        assert self.start(self.old, "launch", "-d", file).wait() == 0, self.user.record()

    def restart_router(self, **fields):
        self.user.write(**self.fields, **fields)
        return self.start(self.new, "restart", "router")

    def hold_request(self):
        """Return a connection with an unfinished request, which keeps the router that has it from ending."""
        connection = self.stack.enter_context(socket.create_connection((self.host, PORT)))
        connection.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2000000\r\n\r\n")
        connection.sendall(b" " * 1_500_000)
        return connection

    def is_open(self):
        try:
            socket.create_connection((self.host, PORT), 30).close()
        except ConnectionRefusedError:
            return False
        return True

    def count_refusals_during(self, command):
        refusals = 0
        while command.poll() is None:
            refusals += not self.is_open()
            time.sleep(0.05)
        return refusals

    def await_stand_in(self):
        wait_until(lambda: self.user.replica("router")["state"] == "stopping", 60)
        wait_until(lambda: any(self.user.home.glob("**/stand-in-*/router.sock")), 60)

    def check_serves(self):
        assert self.user.replica("router")["state"] == "running"
        assert complete(f"http://{f'[{self.host}]' if ':' in self.host else self.host}:{PORT}", 2)
        wait_until(lambda: not any(self.user.home.glob("**/stand-in-*")), 20)


@pytest.fixture
def cluster(user, release_tree, monkeypatch):  # noqa: F811
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with private_network(), ExitStack() as stack:
        yield OldCluster(user, release_tree, stack)


def test_a_router_of_the_old_release_gets_its_port(cluster):
    """Without `python`, the launcher's own interpreter runs the next router, and the command's runs the stand-in."""
    cluster.launch()
    output, _ = (restart := cluster.restart_router()).communicate()
    assert restart.returncode == 0, output
    cluster.check_serves()


def test_a_router_of_the_old_release_gets_its_port_under_the_same_interpreter_name(cluster, monkeypatch):
    """The launcher finds `python` in the old environment, and the command in the one that was activated since."""
    monkeypatch.setenv("PATH", str(cluster.old.python.parent), prepend=os.pathsep)
    cluster.launch(python="python")
    monkeypatch.setenv("PATH", str(cluster.new.python.parent), prepend=os.pathsep)
    output, _ = (restart := cluster.restart_router(python="python")).communicate()
    assert restart.returncode == 0, output
    cluster.check_serves()


def test_a_router_of_the_old_release_gets_its_port_under_the_same_interpreter(cluster):
    fields = {"python": str(cluster.new.python), "env": {"PYTHONPATH": str(cluster.old.site_packages)}}
    cluster.launch(**fields)
    with cluster.hold_request():
        restart = cluster.restart_router(**fields)
        cluster.await_stand_in()
    output, _ = restart.communicate()
    assert restart.returncode == 0, output
    cluster.check_serves()


def test_the_manual_s_way_back(cluster):
    home = cluster.user.home
    (home / "relay.secret").write_text("a secret")
    script = write_script(home, SCRIPT.replace(MANUAL_S_PYTHON, str(cluster.new.python)))
    cluster.launch(python=str(cluster.old.python))
    for python, environment in ((script, cluster.new), (str(cluster.old.python), cluster.old)):
        apply = cluster.start(cluster.new, "apply", cluster.user.write(**cluster.fields, python=python))
        assert apply.wait() == 0, apply.stdout.read()
        cluster.check_serves()
        restart = cluster.restart_router(python=python)
        refusals = cluster.count_refusals_during(restart)
        assert restart.returncode == 0, restart.stdout.read()
        cluster.check_serves()
        is_upgraded = environment is cluster.new
        assert (refusals == 0) == is_upgraded
        assert bool(cluster.user.process("router").children()) == is_upgraded, "only today's router has a relay"


def test_the_old_router_returns_if_the_new_one_fails(cluster):
    python = write_script(cluster.user.home, FAILING_ROUTER.format(python=cluster.new.python))
    cluster.launch()
    with cluster.hold_request():
        restart = cluster.restart_router(python=python)
        cluster.await_stand_in()
    output, _ = restart.communicate()
    assert "router runs with its old settings again" in output, output
    cluster.check_serves()


def test_a_second_restart_after_ctrl_c_keeps_the_port_open_and_stop_closes_it(cluster):
    home = cluster.user.home
    (home / "relay.secret").write_text("a secret")
    python = write_script(home, SCRIPT.replace(MANUAL_S_PYTHON, str(cluster.new.python)))
    cluster.launch()
    with cluster.hold_request():
        first = cluster.restart_router(python=python)
        cluster.await_stand_in()
        first.send_signal(signal.SIGINT)
        advice, _ = first.communicate()
        second = cluster.restart_router(python=python)
        assert "waiting for the rollout" in second.stdout.readline()
    refusals = cluster.count_refusals_during(second)
    assert (second.returncode, refusals, "--rollout" in advice) == (0, 0, False), advice + second.stdout.read()
    cluster.check_serves()

    cluster.hold_request()
    cluster.restart_router(python=python)
    cluster.await_stand_in()
    assert cluster.start(cluster.new, "stop").wait() == 0
    assert not cluster.is_open()
    wait_until(lambda: not any(cluster.user.home.glob("**/stand-in-*")), 20)


def test_two_restarts_at_once_keep_the_port_open(cluster):
    python = str(cluster.new.python)
    cluster.launch()
    first = cluster.restart_router(python=python)
    second = cluster.start(cluster.new, "restart", "router")
    refusals = cluster.count_refusals_during(first) + cluster.count_refusals_during(second)
    assert (first.returncode, second.returncode, refusals) == (0, 0, 0), first.stdout.read() + second.stdout.read()
    cluster.check_serves()


def test_the_manual_s_script_fails_without_its_secret(tmp_path):
    script = write_script(tmp_path, SCRIPT.replace(MANUAL_S_PYTHON, "echo"))
    ran = subprocess.run([script], capture_output=True, text=True)
    assert ran.returncode == 1
    assert "relay.secret" in ran.stderr


def test_over_ssh_and_ipv6(cluster):
    """The launcher, the router and the client are on one host, which the launcher reaches through a real sshd."""
    need("ssh", "sshd", "ssh-keygen")
    home = cluster.user.home
    network = Network(home)
    cluster.stack.callback(network.close)
    host = network.add("a")
    host.sh(f"mkdir /run/sshd; cd {home}; ssh-keygen -qt ed25519 -N '' -f key; echo \"* $(cat key.pub)\" > known")
    (home / "ssh").write_text(f"IdentityFile {home}/key\nIdentityAgent none\nUserKnownHostsFile {home}/known\n")
    (home / "sshd").write_text(
        f"HostKey {home}/key\nAuthorizedKeysFile {home}/key.pub\nStrictModes no\nPasswordAuthentication no\n"
        f"SetEnv XDG_STATE_HOME={home}/a\n"
    )
    host.serve(f"{shutil.which('sshd')} -De -f {home}/sshd", 22)
    cluster.host = "fd77::1"
    cluster.fields = {
        "backend": "ssh",
        "network": "fd77::/64",
        "hosts": {"a": {"ssh": ["-F", f"{home}/ssh", "10.77.0.1"]}},
        "router": {"port": PORT, "host": "::"},
        "groups": {"main": {"ranks": ["a"], "port": 0}},
        "secrets": {"api_key_file": str(cluster.user.secret)},
    }

    def upgrade():
        cluster.launch(python=str(cluster.old.python))
        with cluster.hold_request():
            restart = cluster.restart_router(python=str(cluster.new.python))
            cluster.await_stand_in()
            assert complete(f"http://[{cluster.host}]:{PORT}", 2)
        assert (cluster.count_refusals_during(restart), restart.returncode) == (0, 0), restart.stdout.read()
        cluster.check_serves()
        assert cluster.start(cluster.new, "stop").wait() == 0
        assert not cluster.is_open()

    host.submit(upgrade).result()
