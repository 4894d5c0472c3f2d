"""Calls in a child process: results, errors, crashes, deadlines, and the end with the parent."""

import gc
import os
import signal
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psutil
import pytest

from dspark.process.calls.parent import BystanderError, ChildEndedError, ChildError, ChildProcess, ChildTimeoutError
from tests.support.processes import wait_until

pytestmark = pytest.mark.system
PATIENCE_S = 600
CHILD = """
import os, subprocess, sys, threading
from dspark.process.calls.child import serve
from dspark.process.calls.messages import CallReply

def echo(payload, *arguments):
    print("noise", flush=True)
    return CallReply(arguments, payload)

def crash(_):
    print("last words", flush=True)
    os._exit(7)

def start_grandchild(_):
    sleeper = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"], start_new_session=True)
    return CallReply(sleeper.pid)

def block(_):
    threading.Event().wait()

handlers = {
    "echo": echo,
    "crash": crash,
    "start_grandchild": start_grandchild,
    "block": block,
    "block_in_background": block,
    "decode": lambda payload: CallReply(payload.decode()),
    "divide": lambda _, divisor: CallReply(1 / divisor),
    "return_a_set": lambda _: CallReply({1}),
}
serve(lambda: handlers, ["block_in_background"])
"""


@pytest.fixture
def child(tmp_path):
    (tmp_path / "called.py").write_text(CHILD)
    environment = {"PYTHONPATH": str(tmp_path)}
    with closing(ChildProcess("the child", "called", expected_errors=[ValueError], environment=environment)) as child:
        yield child


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_results_and_errors_arrive_and_the_child_is_kept(child):
    connection = child.connect()
    assert connection.call("echo", "a", 1, payload=b"\n" * 200_000, timeout_s=PATIENCE_S) == (["a", 1], b"\n" * 200_000)
    with pytest.raises(ValueError, match="can't decode byte"):
        connection.call("decode", payload=b"\xff", timeout_s=PATIENCE_S)
    with pytest.raises(ChildError, match="the child has failed with ZeroDivisionError"):
        connection.call("divide", 0, timeout_s=PATIENCE_S)
    with pytest.raises(ChildError, match="TypeError"):
        connection.call("return_a_set", timeout_s=PATIENCE_S)
    assert child.connect() is connection


def test_a_crash_is_described_and_the_next_call_gets_a_new_child(child):
    with pytest.raises(ChildEndedError, match="exit status 7") as raised:
        child.connect().call("crash", timeout_s=PATIENCE_S)
    assert (raised.value.exit_status, raised.value.last_log_line) == (7, "last words")
    del raised
    crashed = weakref.ref(child._connection)
    assert child.connect().call("divide", 2, timeout_s=PATIENCE_S).value == 0.5
    wait_until(lambda: gc.collect() >= 0 and crashed() is None)


def test_a_background_call_delays_no_other_and_a_crash_marks_both_as_bystanders(child):
    connection = child.connect()
    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(connection.call, "block_in_background", timeout_s=PATIENCE_S)
        wait_until(lambda: connection._pending)
        assert connection.call("divide", 2, timeout_s=PATIENCE_S).value == 0.5
        with pytest.raises(BystanderError):
            connection.call("crash", timeout_s=PATIENCE_S)
        assert isinstance(blocked.exception(), BystanderError)


def test_the_deadline_ends_a_child_that_does_not_even_read_the_call(child):
    connection = child.connect()
    os.kill(connection.pid, signal.SIGSTOP)
    with pytest.raises(ChildTimeoutError):
        connection.call("echo", payload=bytes(4 << 20), timeout_s=0.05)
    assert has_ended(connection.pid)


@pytest.mark.parametrize("how", ["the parent kills it", "the parent dies"])
def test_a_running_call_and_its_descendants_can_be_ended(child, how):
    connection = child.connect()
    grandchild_pid = connection.call("start_grandchild", timeout_s=PATIENCE_S).value
    end = connection.kill if how == "the parent kills it" else connection._child.close_input
    with pytest.raises(ChildEndedError):
        connection.call("block", timeout_s=PATIENCE_S, while_waiting=end)
    wait_until(lambda: has_ended(grandchild_pid))


def test_a_child_of_another_protocol_version_is_refused_with_the_remedy(child, monkeypatch):
    monkeypatch.setattr("dspark.process.children.link.PROTOCOL_VERSION", "0")
    with pytest.raises(ChildError, match=r"the child cannot be started: .* restart the server"):
        child.connect().call("echo", timeout_s=PATIENCE_S)
