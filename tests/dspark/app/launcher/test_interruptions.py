"""Real agents under a paused launcher, a dead one, and a stand-in for ssh whose connections are reset."""

import asyncio
import os
import signal
import sys
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil
import pytest

from dspark.app.launcher import awake_clock, control, host_link, state
from dspark.app.launcher.backends import SshBackend
from dspark.app.launcher.host_link import HostLink, RoleProcess
from dspark.app.launcher.role_commands import RoleCommand
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, complete, gone, read
from tests.dspark.app.launcher.simulation import simulated
from tests.support.processes import wait_until, wait_until_async

STAND_IN = str(Path(__file__).with_name("ssh_stand_in.py"))
OVER_SSH = {"backend": "ssh", "python": sys.executable, "groups": {"main": {"ranks": ["a"], "port": 0}}}


@pytest.fixture
def ssh(tmp_path, monkeypatch):
    """The folder whose files steer the stand-in."""
    folder = tmp_path / "bin"
    folder.mkdir()
    (folder / "ssh").write_text(f'#!/bin/sh\nexec {sys.executable} -I {STAND_IN} {folder} "$@"\n')
    (folder / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setattr(host_link, "RESUME_INTERVAL_S", 0.05)
    return folder


def reset_connection(launcher):
    for child in launcher.children():
        with suppress(psutil.NoSuchProcess):
            if STAND_IN in child.cmdline():
                return child.kill()
    raise AssertionError("the launcher has no connection")


@asynccontextmanager
async def connected(user):
    backend = SshBackend(read(user.write(**OVER_SSH)))
    link = HostLink(backend.cluster.hosts["a"], backend)
    await link.connect()
    try:
        yield link
    finally:
        await link.close()


async def start(link, script):
    role = RoleProcess("role", link, lambda role, line: None)
    await link.start(role, RoleCommand(["sh", "-c", script], {}))
    return role


@pytest.mark.system
@simulated
async def test_resets_lose_no_role_line_or_exit_and_repeat_no_call(user, ssh):
    async with connected(user) as link:
        server = psutil.Process((await start(link, "exec sleep 900")).pid)
        for attempt in range(2):  # the second breaks a connection that has itself been resumed
            marks = user.home / f"marks{attempt}"
            (ssh / "lossy").touch()
            starting = asyncio.create_task(start(link, f"echo one; echo two; echo started >> {marks}; exit 7"))
            await wait_until_async(marks.exists, PATIENCE_S)
            (ssh / "down").touch()
            reset_connection(psutil.Process())
            await wait_until_async(lambda: "No route to host" in link.unknown_reason, PATIENCE_S)
            asked_meanwhile = asyncio.create_task(link.call("ping"))
            (ssh / "lossy").unlink()
            (ssh / "down").unlink()
            role = await starting
            assert await role.ended == "ended with code 7"
            assert await asked_meanwhile
            assert (list(role.tail), marks.read_text(), link.unknown_reason) == (["one", "two"], "started\n", "")
        assert not gone([server])
    await wait_until_async(lambda: gone([server]), PATIENT["host_s"] / 2)


@pytest.mark.system
@simulated
async def test_a_host_that_stays_cut_off_ends_its_roles_and_a_new_agent_follows(user, ssh):
    async with connected(user) as link:
        role = await start(link, "exec sleep 900")
        process = psutil.Process(role.pid)
        agent = process.parent()
        (ssh / "down").touch()
        # Only the agent gets a short deadline, so that a busy machine has time to start it.
        await link.call("hello", cluster="test", host="b", directory=".", silence_s=2)
        reset_connection(psutil.Process())
        await wait_until_async(lambda: gone([process, agent]), PATIENT["host_s"] / 2)
        (ssh / "down").unlink()
        assert await role.ended == "is lost with its host: its agent has ended"
        await link.connect()
        assert await (await start(link, "true")).ended == "ended with code 0"


@pytest.mark.system
def test_a_cluster_outlives_a_reset_and_a_pause_and_stop_ends_it_during_both(user, ssh):
    launcher = user.launch(**OVER_SSH)
    role = user.process("main")
    (ssh / "down").touch()
    reset_connection(launcher)
    wait_until(lambda: user.replica()["state"] == "unknown", PATIENCE_S)
    status = user.run("status")
    assert (status.exit_code, "no contact with host a" in status.stdout) == (1, True)

    launcher.suspend()
    wait_until(lambda: launcher.status() == psutil.STATUS_STOPPED, PATIENCE_S)
    status = user.run("status")
    assert (status.exit_code, "is paused" in status.stdout, "main" in status.stdout) == (1, True, False)
    with pytest.raises(UserError, match="is paused"):
        user.run("restart", "main")
    assert complete(user.replica()["address"])
    assert not gone([role])

    (ssh / "down").unlink()
    assert user.run("stop").exit_code == 0
    assert gone([role])
    assert launcher.wait() == 0


@pytest.mark.slow
def test_a_pause_may_outlast_every_deadline_and_a_death_ends_the_roles(user, ssh):
    launcher = user.launch(**OVER_SSH, deadlines={"host_s": 15, "health_s": 15})
    role = user.process("main")
    launcher.suspend()
    time.sleep(20)
    launcher.resume()
    wait_until(lambda: user.run("status").exit_code == 0, PATIENCE_S)
    user.run("apply", user.home / "test.yaml", "--dry-run")  # the launcher has caught up when it has answered
    assert (user.process("main"), user.replica()["restarts"]) == (role, 0)
    launcher.kill()
    wait_until(lambda: gone([role]), PATIENCE_S)


@pytest.mark.system
def test_a_launcher_that_is_killed_after_a_reset_ends_its_roles_before_host_s(user, ssh):
    launcher = user.launch(**OVER_SSH, deadlines=PATIENT | {"host_s": 10 * PATIENCE_S})
    role = user.process("main")
    (ssh / "down").touch()
    reset_connection(launcher)
    wait_until(lambda: user.replica()["state"] == "unknown", PATIENCE_S)
    (ssh / "down").unlink()
    wait_until(lambda: user.replica()["state"] == "running", PATIENCE_S)
    assert user.process("main") == role
    launcher.send_signal(signal.SIGKILL)
    wait_until(lambda: gone([role]), PATIENCE_S)


@pytest.mark.parametrize(("fields", "shown"), [({"protocol": 2}, "unknown"), ({}, "running")])
def test_an_old_record_is_current_only_if_its_launcher_never_renews_one(tmp_path, monkeypatch, fields, shown):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(control, "RENEWAL_WAIT_S", 0)
    with (folder := state.ClusterFolder("mine")).claim():
        folder.write(state="running", pid=os.getpid(), **fields)
        os.utime(folder.path / "run.json", (1, 1))
        assert control.ClusterControl(folder).status()["state"] == shown
        folder.renew()
        assert control.ClusterControl(folder).status()["state"] == "running"


def test_the_awake_clock_leaves_out_a_pause(monkeypatch):
    readings_s = iter([0, 1, 601, 602])
    with monkeypatch.context() as patch:
        patch.setattr(awake_clock, "time", type("Time", (), {"monotonic": lambda: next(readings_s)}))
        clock = awake_clock.AwakeClock()
        assert [clock.now_s() for _ in range(3)] == [1, 1 + awake_clock.MAX_TICK_S, 2 + awake_clock.MAX_TICK_S]
