"""The supervised worker process: it starts, comes back when it dies, and never outlives its owner."""

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from copy import replace
from pathlib import Path

import psutil
import pytest

from dspark.app.diagnostics.worker_check import check
from dspark.app.serving import local_worker, standalone, worker_setup
from dspark.app.serving.local_worker import LocalWorker, WorkerStartError
from dspark.process.children.restart import RestartPolicy
from dspark.startup.settings import ModelOptions
from dspark_proto.transports import Security
from dspark_workers.activity import TO_PARENT
from tests.conftest import TinyPair, worker_arguments
from tests.support.process_status import process_state
from tests.support.processes import wait_until
from tests.support.servers import one_local_worker

PYTHON = sys.executable


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Puts a Python script in the place of the worker command (starting a real one takes seconds)."""

    def install(text: str) -> None:
        file = tmp_path / "worker.py"
        file.write_text(text)
        runner = tmp_path / "python"
        runner.write_text(f'#!/bin/sh\nexec {PYTHON} -u {file} "$@"\n')
        runner.chmod(0o755)
        monkeypatch.setattr(sys, "executable", str(runner))

    return install


LINK = "from dspark.process.children import link\nlink.connect()\n"
READY = LINK + "import time\nprint('loading')\nlink.send(link.ChildEvent.READY)\ntime.sleep(60)\n"


def supervised(*, restart: bool, log: list[str] | None = None) -> LocalWorker:
    lines = [] if log is None else log
    return LocalWorker(["--slots", "2"], restart=restart, log=lines.append)


def alive(pid: int) -> bool:
    return process_state(pid) not in ("", psutil.STATUS_ZOMBIE)


def test_it_is_told_where_to_listen_and_whose_child_it_is(script: Callable[[str], None]) -> None:
    script("import sys\nprint(' '.join(sys.argv[1:]), flush=True)\n" + READY)
    log: list[str] = []
    worker = supervised(restart=False, log=log)
    worker.start()
    worker.wait_ready(20)
    wait_until(lambda: log)
    assert log[0] == (
        f"[worker] -P -m dspark.cli worker --listen {worker.endpoint} --parent-pid {os.getpid()} --slots 2"
    )
    pid = worker.pid
    assert alive(pid)
    worker.stop()
    assert not alive(pid)


@pytest.mark.parametrize("restart", [True, False])
def test_a_worker_that_cannot_start_says_why_at_once(script: Callable[[str], None], restart: bool) -> None:
    script("import sys\nprint('the drafter is not there')\nsys.exit(2)\n")
    worker = supervised(restart=restart)
    worker.start()
    started = time.monotonic()
    with pytest.raises(WorkerStartError, match=r"ended at start:\nthe drafter is not there"):
        worker.wait_ready(60)
    assert time.monotonic() - started < 30
    assert worker.restarts == 0
    worker.stop()


@pytest.mark.parametrize("needs_torch", [True, False])
def test_a_worker_reports_that_it_needs_torch_apart_from_its_text(script, needs_torch: bool) -> None:
    report = f"logs.print_last_line('it needs torch, which is not installed', needs_torch={needs_torch})"
    script(f"{LINK}from dspark.process.output import logs\n{report}\nraise SystemExit(2)\n")
    worker = supervised(restart=False)
    worker.start()
    with pytest.raises(WorkerStartError) as raised:
        worker.wait_ready(60)
    worker.stop()
    assert raised.value.needs_torch is needs_torch


def test_its_port_is_reserved_while_it_does_not_listen() -> None:
    worker = supervised(restart=True)
    address = ("127.0.0.1", int(worker.endpoint.rpartition(":")[2]))
    with socket.socket() as other:
        with pytest.raises(OSError, match="in use"):
            other.bind(address)
        worker.stop()
        other.bind(address)


def test_a_worker_that_says_nothing_is_given_up(script: Callable[[str], None]) -> None:
    script("import time\nprint('still loading', flush=True)\ntime.sleep(60)\n")
    log: list[str] = []
    worker = supervised(restart=True, log=log)
    worker.start()
    wait_until(lambda: log)
    with pytest.raises(WorkerStartError, match="not ready after 0 s"):
        worker.wait_ready(0.2)
    worker.stop()


def test_it_comes_back_on_the_same_port_until_it_is_stopped(
    script: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_worker, "QUICK_RESTARTS", RestartPolicy(delays_s=(0.05,)))
    script(READY)
    worker = supervised(restart=True)
    worker.start()
    worker.wait_ready(20)
    first, endpoint = worker.pid, worker.endpoint
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: worker.restarts == 1)
    worker.wait_ready(20)  # of the new one
    assert worker.pid != first
    assert alive(worker.pid)
    assert worker.endpoint == endpoint
    last = worker.pid
    worker.stop()
    time.sleep(0.3)
    assert worker.restarts == 1
    assert not alive(last)


def test_stop_during_the_pause_before_a_restart_leaves_no_child(
    script: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_worker, "QUICK_RESTARTS", RestartPolicy(delays_s=(600,)))
    script(READY)
    log, others = [], set(threading.enumerate())
    worker = supervised(restart=True, log=log)
    worker.start()
    (supervisor,) = [one for one in set(threading.enumerate()) - others if one.name == "dspark-supervisor"]
    worker.wait_ready(20)
    os.kill(worker.pid, signal.SIGKILL)
    wait_until(lambda: any("starting it again" in line for line in log))
    worker.stop()
    wait_until(lambda: not supervisor.is_alive())
    assert worker.restarts == 0
    assert not alive(worker.pid)


def test_a_worker_that_ignores_sigterm_is_killed(
    script: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_worker, "STOP_TIMEOUT_S", 0.3)
    script("import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + READY)
    worker = supervised(restart=True)
    worker.start()
    worker.wait_ready(20)
    pid = worker.pid
    worker.stop()
    assert not alive(pid)


def test_several_workers_are_told_apart_and_end_at_the_same_time(
    script: Callable[[str], None], monkeypatch: pytest.MonkeyPatch, tiny_pair: TinyPair
) -> None:
    """No worker ends before all were asked. Asked one by one, the first would be killed for being late."""
    monkeypatch.setattr(local_worker, "STOP_TIMEOUT_S", 30.0)
    slow = """
import glob, os, signal, sys, time
def end(*_):
    open(f"{__file__}.{os.getpid()}", "w").close()
    while len(glob.glob(f"{__file__}.*")) < 3:
        time.sleep(0.01)
    print("drained")
    sys.exit(0)
"""
    script(slow + "signal.signal(signal.SIGTERM, end)\n" + READY)
    log: list[str] = []
    machine = ModelOptions(str(tiny_pair.target), "cpu", "fp32", 1, 2, 128)
    pair = standalone.open_pair(machine, tiny_pair.speculative())
    with worker_setup.local_workers(machine, pair, 3, restart=True, log=log.append) as workers:
        for worker in workers:
            worker.wait_ready()
        assert len({worker.endpoint for worker in workers}) == 3
        pids = [worker.pid for worker in workers]
    assert not any(alive(pid) for pid in pids)
    wait_until(lambda: sum("drained" in line for line in log) == 3)
    assert {line.partition("]")[0] for line in log if "drained" in line} == {"[worker 1", "[worker 2", "[worker 3"}
    assert sum(worker.restarts for worker in workers) == 0


def test_a_worker_on_tcp_and_its_verifier_prove_a_secret_that_outlasts_a_restart(packed_pair: TinyPair) -> None:
    worker, other = (
        LocalWorker(
            worker_arguments(packed_pair), restart=True, log=lambda line: None, scheme="plain+tcp", with_secret=True
        )
        for _ in range(2)
    )
    workers = local_worker.LocalWorkers([other, worker])
    worker.start()
    try:
        worker.wait_ready()
        arguments = psutil.Process(worker.pid).cmdline()
        assert worker.security.pinned_psk.decode() not in " ".join(arguments)
        assert not Path(arguments[arguments.index("--secret-file") + 1]).exists()
        assert "only the worker has a secret" in check(worker.endpoint, Security(), 60).problem
        assert "the secret differs" in check(worker.endpoint, other.security, 60).problem
        os.kill(worker.pid, signal.SIGKILL)
        wait_until(lambda: check(worker.endpoint, workers.security_of(worker.endpoint), 60).problem is None)
    finally:
        worker.stop()
        other.ask_to_stop()


def test_a_worker_imports_nothing_from_the_working_directory(tmp_path, monkeypatch) -> None:
    (tmp_path / "dspark.py").write_text("raise SystemExit('imported from the working directory')")
    monkeypatch.chdir(tmp_path)
    worker = LocalWorker(["--no-such-option"], restart=False, log=(log := []).append)
    worker.start()
    with pytest.raises(WorkerStartError):
        worker.wait_ready()
    worker.stop()
    assert "--no-such-option" in "".join(log)


def test_without_speculation_there_are_no_workers(tiny_pair: TinyPair) -> None:
    machine = ModelOptions(str(tiny_pair.target), "cpu", "fp32", 1, 2, 128)
    log: list[str] = []
    with worker_setup.local_workers(
        machine, standalone.open_pair(machine, tiny_pair.speculative(0)), 2, restart=True, log=log.append
    ) as workers:
        assert workers == []
    assert "speculation is off" in log[0]


@pytest.mark.parametrize("copy", [True, False])
def test_copying_is_passed_to_the_worker(monkeypatch: pytest.MonkeyPatch, tiny_pair: TinyPair, copy: bool) -> None:
    started: list[list[str]] = []

    class Recorded:
        def __init__(self, arguments: list[str], **_: object) -> None:
            started.append(arguments)

        def start(self) -> None: ...

        def ask_to_stop(self) -> None: ...

        def stop(self, drains) -> None: ...

    monkeypatch.setattr(local_worker, "LocalWorker", Recorded)
    machine = ModelOptions(str(tiny_pair.target), "cpu", "fp32", 1, 2, 128)
    with one_local_worker(machine, tiny_pair.speculative(), restart=False, log=lambda text: None, copy=copy):
        pass
    assert ("--no-copy" in started[0]) is not copy


def test_a_log_that_was_closed_does_not_block_the_worker(script: Callable[[str], None]) -> None:
    def closed(line: str) -> None:
        raise BrokenPipeError

    script("for _ in range(3000): print('x' * 100)\n" + READY)
    worker = LocalWorker([], restart=False, log=closed)
    worker.start()
    try:
        worker.wait_ready(20)
        assert alive(worker.pid)
    finally:
        worker.stop()


def test_a_childs_activity_reaches_its_parent_and_not_the_log(script: Callable[[str], None]) -> None:
    report = "link.send(link.ChildEvent.ACTIVITY, values=[['a'], 1, 2.0, 3])"
    script(f"{LINK}import os\nif os.environ['{TO_PARENT}']: {report}\n" + READY)
    log: list[str] = []
    worker = LocalWorker([], restart=False, log=log.append, environment={TO_PARENT: "1"})
    worker.start()
    worker.wait_ready()
    wait_until(lambda: log)
    assert (worker.activity, log[0]) == ((["a"], 1, 2.0, 3), "[worker] loading")
    worker.stop()
    wait_until(lambda: worker.activity is None)


def test_output_that_is_no_text_does_not_deafen_the_parent(script: Callable[[str], None]) -> None:
    script("import os\nos.write(1, b'the tensor \\xff\\n')\n" + READY)
    worker = supervised(restart=False)
    worker.start()
    try:
        worker.wait_ready(20)
        assert worker.is_ready()
    finally:
        worker.stop()


def test_own_workers_that_failed_to_start_together_start_once_each(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(worker: LocalWorker) -> None:
        if len(started) == 1 and failures:
            raise failures.pop()
        started.append(worker)

    started, failures = [], [BlockingIOError()]
    monkeypatch.setattr(LocalWorker, "start", start)
    monkeypatch.setattr(LocalWorker, "private_bytes", lambda worker: 0)
    own = local_worker.LocalWorkers(workers := [supervised(restart=True) for _ in range(2)])
    own.stop()
    with pytest.raises(BlockingIOError):
        own.start()
    own.start()
    assert started == workers


def test_the_drafter_of_a_spread_target_works_ahead_and_gives_way(sibling_pair):
    machine = ModelOptions(str(sibling_pair.target), dtype="packed", threads=1, max_context=64)
    pair = standalone.open_pair(machine, json.dumps({"model": str(sibling_pair.drafter)}), print)

    def started(rpc):
        with worker_setup.local_workers(replace(machine, rpc=rpc), pair, 1, restart=False) as (worker,):
            wait_until(lambda: "--work-ahead" in psutil.Process(worker.pid).cmdline())
            words = psutil.Process(worker.pid).cmdline()
            return words[words.index("--work-ahead") + 1], psutil.Process(worker.pid).nice()

    usual = psutil.Process().nice()
    assert (started(machine.rpc), started("127.0.0.1:9")) == (("auto", usual), ("on", max(usual, 10)))
