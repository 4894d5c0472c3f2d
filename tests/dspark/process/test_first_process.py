"""As the first process of a container, dspark obeys signals, reaps orphans and passes on its exit status."""

import os
import pty
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not (shutil.which("unshare") and os.geteuid() == 0), reason="needs root and unshare"),
]

AS_PROCESS_1 = ["unshare", "--pid", "--fork", "--kill-child", "setsid"]
FORK = "import os, signal, sys, time; from dspark import system; system.fork_if_first_process()\n"
PAUSE_IN_IMPORTS = """
import sys, time
from dspark import cli

def pause(event, arguments):
    if event == "import" and arguments[0] == sys.argv[1]:
        print("ready", flush=True)
        time.sleep(20)

sys.addaudithook(pause)
cli.main()
"""
COUNT_SIGNALS = """
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
print("ready", flush=True)
while (received := signal.sigwaitinfo({signal.SIGINT, signal.SIGTERM})).si_signo != signal.SIGTERM:
    print("from", received.si_pid, flush=True)
"""


@contextmanager
def container(program, *arguments, terminal=None):
    """Yield `unshare` and process 1, once the program has printed that it is ready."""
    command = [*AS_PROCESS_1, *(["--ctty"] if terminal else []), sys.executable, "-c", program, *arguments]
    with subprocess.Popen(command, stdin=terminal or subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as unshare:
        try:
            assert unshare.stdout.readline() == "ready\n"
            yield unshare, psutil.Process(unshare.pid).children()[0]
        finally:
            with suppress(ProcessLookupError):
                unshare.kill()


@pytest.mark.parametrize(
    ("module", "number"),
    [("dspark.system", signal.SIGTERM), ("typer", signal.SIGTERM), ("typer", signal.SIGINT)],
)
def test_a_signal_during_the_imports_ends_the_command(module, number):
    with container(PAUSE_IN_IMPORTS, module) as (unshare, first):
        first.send_signal(number)
        assert unshare.wait() == 128 + number


def test_an_orphan_is_reaped_and_the_programs_own_status_is_passed_on():
    program = """
import subprocess
orphan = int(subprocess.check_output(["sh", "-c", "sleep 0.1 & echo $!"]))
for _ in range(2000):
    try:
        os.kill(orphan, 0)  # a zombie still takes signals
    except ProcessLookupError:
        sys.exit(7)
    time.sleep(0.01)
"""
    assert subprocess.run([*AS_PROCESS_1, sys.executable, "-c", FORK + program]).returncode == 7


def test_a_signal_to_the_process_group_arrives_once():
    with container(FORK + COUNT_SIGNALS) as (unshare, first):
        os.killpg(first.pid, signal.SIGINT)
        assert unshare.stdout.readline() == "from 1\n"
        first.terminate()
        assert unshare.stdout.read() == ""


def test_ctrl_c_in_the_containers_terminal_arrives_once():
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", 0) as keys, open(terminal), container(FORK + COUNT_SIGNALS, terminal=terminal) as started:
        unshare, first = started
        first.suspend()  # so that a forwarded signal cannot merge with the terminal's
        keys.write(b"\x03")
        assert unshare.stdout.readline() == "from 0\n"
        first.resume()
        first.terminate()
        assert unshare.stdout.read() == ""


@pytest.mark.parametrize("after_exec", [False, True])
def test_other_signals_reach_a_handler_and_end_no_program_without_one(after_exec):
    program = """
signal.signal(signal.SIGUSR2, lambda number, frame: sys.exit(7))
print("ready", flush=True)
time.sleep(20)
"""
    if after_exec:
        program = f"os.execv(sys.executable, [sys.executable, '-c', {FORK + program!r}])"
    with container(FORK + program) as (unshare, first):
        for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):  # pending ones arrive in order
            first.send_signal(number)
        assert unshare.wait() == 7


def test_a_sigterm_to_every_process_counts_once_and_a_later_one_counts_again():
    program = """
time.monotonic = lambda: now_s
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
print("ready", flush=True)
for now_s in (100.0, 100.1, 102.0):
    print(system.is_duplicate_signal(signal.sigwait({signal.SIGTERM})), flush=True)
"""
    with container(FORK + program) as (unshare, first):
        (child,) = first.children()
        verdicts = []
        for process in (first, child, first):
            process.terminate()
            verdicts.append(unshare.stdout.readline().strip())
    assert verdicts == ["False", "True", "False"]
