"""The stand-in, with the real HAProxy. Each test restarts the router as the launcher of release 0.7.0 does."""

import json
import os
import signal
import socket
import sys
from contextlib import ExitStack
from functools import partial

import psutil
import pytest

from dspark.app.launcher import old_launcher, stand_in
from dspark.app.router import takeover
from dspark.app.router.settings import DEFAULT_SETTINGS
from dspark.errors import UserError
from tests.launcher.conftest import read
from tests.router.fleet import Fleet, chat, start_router
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

WITHOUT_TRACING = f"""#!/bin/sh
exec {sys.executable} -c 'from dspark.app.launcher import stand_in
stand_in.copy_descriptor = lambda pid, descriptor: None
stand_in.main()'
"""


@pytest.fixture
def fleet(tmp_path):
    with ExitStack() as stack:
        yield Fleet(tmp_path, stack)


def find_router(fleet):
    return psutil.Process(takeover.running_pid(str(fleet.folder)))


def restarting(fleet, python=sys.executable, env=None, seats=(0, 1), **changes):
    """Return the context in which `dspark restart router` asks an old launcher."""
    file = fleet.folder / "cluster.yaml"
    fields = {"target": "embedded", "python": str(python), "router": {"port": fleet.port}, "groups": {"main": {}}}
    file.write_text(json.dumps(fields | {"env": env or {}}))
    place = {"host": "local", "pid": find_router(fleet).pid}
    replicas = {f"main-{seat}": {"seat": seat, "address": fleet.urls[seat]} for seat in seats}
    replicas["router"] = {"seat": None, "address": fleet.url, "state": "running", "roles": {"router": place}}
    record = {"file": str(file), "backend": "local", "state": "running", "verbs": ["plan"], "replicas": replicas}
    return old_launcher.keep_port_open(record | changes, "router", read)


def has_stand_in(fleet):
    return any(fleet.folder.glob("stand-in-*"))


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can copy another process's descriptors")
def test_a_copied_descriptor_keeps_its_port_open():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        copy = stand_in.copy_descriptor(os.getpid(), listener.fileno())
    with socket.socket(fileno=copy) as copied:
        assert is_open(copied.getsockname()[1])


@pytest.mark.parametrize("may_trace", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_the_port_is_served_between_two_routers_and_closes_with_the_last(fleet, may_trace):
    python = fleet.folder / "python"
    python.write_text(WITHOUT_TRACING)
    python.chmod(0o700)
    route = partial(fleet.route, *chat("Hello", 0), headers={"Connection": "close"})
    old = find_router(fleet)
    with restarting(fleet, sys.executable if may_trace else python):
        old.send_signal(signal.SIGUSR1)
        old.wait(60)
        if not may_trace:
            wait_until(lambda: is_open(fleet.port), 20)
        assert route() in (0, 1)
        held = fleet.hold(chat("A long stream", 0)[1])
        new = start_router(fleet, DEFAULT_SETTINGS)
        wait_until(lambda: takeover.running_pid(str(fleet.folder)) == new.pid, 60)
    (stand_in_folder,) = fleet.folder.glob("stand-in-*")
    wait_until(lambda: takeover.running_pid(str(stand_in_folder)) is None, 60)
    assert route() in (0, 1)
    fleet.released.set()
    assert held.read() == b"ok"
    wait_until(lambda: not has_stand_in(fleet), 60)

    fleet.released.clear()
    fleet.hold(chat("This keeps the router and its relay alive", 0)[1])
    new.send_signal(signal.SIGUSR1)
    wait_until(lambda: not is_open(fleet.port), 20)
    assert new.poll() is None


@pytest.mark.slow
def test_the_stand_in_finds_haproxy_on_the_path_of_the_cluster_file(fleet, capsys):
    (fleet.folder / "haproxy").symlink_to("/bin/false")
    with restarting(fleet, env={"PATH": str(fleet.folder)}):
        assert f"{fleet.folder}/haproxy is too old" in capsys.readouterr().out


@pytest.mark.slow
def test_the_stand_in_of_an_interrupted_command_gets_the_replicas_of_the_next(fleet):
    old = find_router(fleet)
    with restarting(fleet, seats=[0]):  # as after Ctrl-C, the stand-in does not learn that no restart follows
        waiting = max(psutil.Process().children(), key=psutil.Process.create_time)
        wait_until(lambda: any(file.fd == 1 for file in waiting.open_files()), 20)
    with restarting(fleet, seats=[1]):
        old.send_signal(signal.SIGUSR1)
        old.wait(60)
        seat = fleet.route(*chat("Hello", 0), headers={"Connection": "close"})
        start_router(fleet, DEFAULT_SETTINGS)
    wait_until(lambda: not has_stand_in(fleet), 60)
    assert seat == 1


@pytest.mark.slow
def test_a_refused_restart_leaves_the_old_router_alone(fleet):
    def refuse():
        assert has_stand_in(fleet)
        raise UserError("nothing was restarted")

    old = find_router(fleet)
    with pytest.raises(UserError, match="nothing was restarted"), restarting(fleet):
        refuse()
    wait_until(lambda: not has_stand_in(fleet), 60)
    assert find_router(fleet) == old
    assert fleet.route(*chat("Hello", 0)) in (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        ({"backend": "slurm"}, "it cannot be started through slurm"),
        ({"python": "/bin/false"}, "it has ended"),
        ({"verbs": ["plan", "abort"]}, None),
        ({"verbs": []}, None),
    ],
)
def test_without_a_stand_in_only_an_old_launcher_s_restart_gets_a_warning(fleet, capsys, changes, warning):
    with restarting(fleet, **changes):
        assert not has_stand_in(fleet)
    output = capsys.readouterr().out
    assert warning in output if warning else output == ""
