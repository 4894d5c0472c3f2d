"""A parent's handle on a child, with short scripts as children."""

import signal
import subprocess
import sys
import threading

import psutil
import pytest

from dspark.process.children.child import Child, _measure_cpu_s
from dspark.process.children.restart import RestartPolicy
from dspark.process.children.supervisor import Supervisor
from dspark.process.health import progress
from tests.dspark.app.multi_model.families import list_survivors
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

PRELUDE = """
import ctypes, signal, subprocess, sys, time
from dspark.process.children import link
link.connect()
"""


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts a script, with the shortest deadline."""
    children = []

    def start_script(script, **options):
        children.append(Child([sys.executable, "-c", PRELUDE + script], **options))
        return children[-1]

    monkeypatch.setenv(progress.DEADLINE_VARIABLE, str(progress.MIN_DEADLINE_S))
    yield start_script
    for child in children:
        child.stop(timeout_s=0)


def test_a_printed_line_is_no_message_and_an_unknown_message_is_no_fault(start):
    lines = []
    script = """
print('ready: http://127.0.0.1:1', '{"event": "ready"}', sep="\\n")
link.send("of a later release", size=1)
link.send(link.ChildEvent.FAILURE, reason="no model")
"""
    child = start(script, on_output=lines.append)
    assert child.wait_ready() is None
    assert len(lines) == 2
    assert child.explain_end() == "no model"


@pytest.mark.parametrize(("has_own_log", "tail"), [(True, ["out of memory"]), (False, ["a reply"])])
def test_replies_stay_out_of_the_end_of_the_log(start, has_own_log, tail):
    """The Python API quotes that end when its engine has died."""
    script = "print('out of memory', file=sys.stderr); print('a reply')"
    child = start(script, on_output=lambda line: None, on_log=(lambda line: None) if has_own_log else None)
    child.wait()
    assert list(child.tail) == tail


def test_a_grandchild_does_not_get_the_link(start):
    child = start(
        f"subprocess.run([sys.executable, '-c', {PRELUDE + 'link.send(link.ChildEvent.READY)'!r}], close_fds=False)"
    )
    assert child.wait_ready() is None
    assert child.explain_end() == "exit status 0"


def test_a_ready_child_that_hangs_with_python_s_lock_is_killed_with_its_frozen_child(start):
    script = """
grandchild = subprocess.Popen(["sleep", "600"])
grandchild.send_signal(signal.SIGSTOP)
link.send(link.ChildEvent.READY, grandchild=grandchild.pid)
ctypes.PyDLL(None).sleep(600)
"""
    child = start(script)
    grandchild = psutil.Process(child.wait_ready()["grandchild"])
    assert child.wait(60)
    assert "frozen" in child.explain_end()
    wait_until(lambda: not list_survivors([grandchild]))


@pytest.mark.expensive
def test_a_load_may_compute_with_python_s_lock_but_not_freeze(start):
    compute = """
sys.setswitchinterval(600)
end_s = time.monotonic() + 9
while time.monotonic() < end_s:
    pass
link.send(link.ChildEvent.READY)
"""
    computing = start(compute)
    frozen = start("signal.raise_signal(signal.SIGSTOP)")
    assert computing.wait_ready()
    assert frozen.wait(60)
    assert "frozen" in frozen.explain_end()


@pytest.mark.parametrize(
    ("platform", "added_arguments", "is_counted"),
    [("win32", [], True), ("win32", ["a worker"], False), ("linux", [], False)],
)
def test_the_cpu_time_of_an_interpreter_behind_a_launcher_counts(monkeypatch, platform, added_arguments, is_counted):
    launcher = f"""
import os, subprocess, sys, time
if "IS_INTERPRETER" in os.environ:
    while time.process_time() < 0.5:
        pass
    print(flush=True)
    sys.stdin.read()
else:
    subprocess.run(sys.orig_argv + {added_arguments}, env=dict(os.environ, IS_INTERPRETER="1"))
"""
    command = [sys.executable, "-S", "-c", launcher]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        launcher_cpu_s = sum(psutil.Process(process.pid).cpu_times()[:2])
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", platform)
            measured_cpu_s = _measure_cpu_s(process.pid)
        assert (measured_cpu_s > launcher_cpu_s) == is_counted


def test_measuring_a_child_on_linux_reads_no_command_line(monkeypatch):
    """That read waits for a lock, which a process can hold for ever when it hangs in a driver."""
    monkeypatch.delattr(psutil.Process, "cmdline")
    assert _measure_cpu_s(psutil.Process().pid) > 0


def test_a_child_refuses_a_parent_with_another_protocol_version(start, monkeypatch):
    monkeypatch.setattr("dspark.process.children.link.PROTOCOL_VERSION", "0")
    child = start("link.send(link.ChildEvent.READY)")
    assert child.wait_ready() is None
    assert "restart the server" in child.explain_end()


def test_a_load_that_sends_heartbeats_still_has_its_deadline(start):
    child = start("time.sleep(600)", load_deadline_s=1)
    assert child.wait_ready() is None
    assert "did not load within 1 s" in child.explain_end()


def test_the_parent_takes_the_deadline_that_a_loading_child_has_from_its_own_section(start):
    child = start("from dspark.process.health import progress; progress.set_deadline(0); time.sleep(600)")
    assert wait_until(lambda: child.progress_deadline_s == float("inf"))
    assert child.ready_message is None


def test_a_child_that_ignores_its_drain_is_killed_without_anybody_waiting(start):
    child = start("signal.signal(signal.SIGTERM, signal.SIG_IGN); link.send(link.ChildEvent.READY); time.sleep(600)")
    child.wait_ready()
    child.drain(timeout_s=0.1)
    wait_until(lambda: child.has_ended)
    assert child.process.returncode == -signal.SIGKILL


def test_the_link_works_in_a_caller_whose_standard_streams_are_closed():
    caller = f"""
import os, subprocess, sys
from dspark.process.children.child import Child
os.closerange(0, 3)
script = {PRELUDE + "link.send(link.ChildEvent.READY)"!r}
child = Child([sys.executable, "-c", script], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
os._exit(0 if child.wait_ready(60) else 1)
"""
    assert subprocess.run([sys.executable, "-c", caller], timeout=120).returncode == 0


def test_a_blocked_log_prevents_no_restart(start):
    log_is_read = threading.Event()
    supervisor = Supervisor(
        lambda: start("link.send(link.ChildEvent.READY)"),
        RestartPolicy(delays_s=(0,)),
        lambda phrase: log_is_read.wait(),
    )
    supervisor.start()
    try:
        wait_until(lambda: supervisor.restart_count > 0)
    finally:
        supervisor.stop(timeout_s=0)
        log_is_read.set()


@pytest.mark.expensive
def test_a_second_load_may_hold_python_s_lock_as_long_as_it_computes(start):
    script = """
link.send(link.ChildEvent.READY)
sys.setswitchinterval(600)
with link.loading():
    end_s = time.monotonic() + 7
    while time.monotonic() < end_s:
        pass
"""
    child = start(script)
    assert child.wait(60)
    assert child.explain_end() == "exit status 0"
