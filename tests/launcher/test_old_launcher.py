"""The order in which `dspark restart router` does its steps under a launcher of release 0.7.0."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dspark.app.commands import cluster
from dspark.app.launcher import old_launcher, state
from dspark.errors import UserError
from tests.support.processes import wait_until

pytestmark = pytest.mark.system


def test_a_second_command_starts_its_stand_in_only_after_the_first_restart(monkeypatch, tmp_path, capsys):
    """The launcher is still idle while the first command starts its stand-in, which then serves only one restart."""
    steps = []
    second_commands = []

    def answer_at_once(verb, argument):
        answer = tmp_path / f"{verb}.answer"
        answer.touch()
        return answer

    def start_stand_in(record, role, read_file):
        steps.append("stand-in")
        if len(steps) == 1:
            second_commands.append(pool.submit(cluster.restart, None, "router"))
            wait_until(lambda: second_commands[0].done() or "waiting for another" in capsys.readouterr().out)
        return nullcontext()

    control = SimpleNamespace(
        folder=SimpleNamespace(path=tmp_path, ask=answer_at_once),
        status=lambda: {"state": "running", "verbs": ["restart", "plan", "apply"], "file": "cluster.yaml"},
        is_alive=lambda: True,
        restart=lambda role: steps.append("restart"),
    )
    monkeypatch.setattr(cluster, "_control", lambda which: control)
    monkeypatch.setattr(old_launcher, "keep_port_open", start_stand_in)
    with ThreadPoolExecutor(1) as pool:
        cluster.restart(None, "router")
        second_commands[0].result()
    assert steps == ["stand-in", "restart", "stand-in", "restart"]


def test_a_command_gives_up_if_the_other_one_never_ends(monkeypatch, tmp_path):
    monkeypatch.setattr(old_launcher, "_RESTART_LOCK_TIMEOUT_S", 0)
    with state.lock(tmp_path / "lock"), pytest.raises(UserError, match="nothing was changed"):
        old_launcher._lock_router_restart(tmp_path / "lock")
