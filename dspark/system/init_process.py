"""Does the duties of process 1 when a program is the first process of a container.

The kernel treats that process specially. It drops every signal for which the process has no handler, and it makes the
process the parent of all orphans, which stay zombies until it waits for them. So the first process forks: the child
runs the program, and the parent only forwards signals and reaps. SIGINT and SIGTERM then end the program like any other
process. The other forwarded signals have an effect only if the program handles them, as is usual for process 1.

The program could not reap by itself, because waiting for any child would take exit statuses away from `subprocess`.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from typing import NoReturn

_CHILD_VARIABLE = "_DSPARK_CHILD_OF_INIT"
"""The child's process id, by which it knows itself after an exec, which resets its signal handlers."""
_DUPLICATE_WITHIN_S = 1.0
"""The time within which a second SIGTERM counts as a copy of the first."""
_first_sigterm_at_s: float | None = None


def fork_if_first_process() -> None:
    """If this is process 1, return in a child, while process 1 acts as its init. Call this before any thread starts."""
    if sys.platform == "linux" and os.getpid() == 1:
        awaited_signals = {signal.SIGCHLD, *_FORWARDED_SIGNALS}
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it were ignored, the kernel would discard the exit status
        # The kernel keeps a blocked signal even for process 1, so none is lost during the fork.
        earlier_mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited_signals)
        with suppress(OSError):  # at the container's limit of processes, the program still runs, as process 1
            if child_pid := os.fork():
                _act_as_init(child_pid, awaited_signals)
            if not _has_terminal():
                os.setpgid(0, 0)  # otherwise a signal to the whole group would arrive twice, which aborts requests
        os.environ[_CHILD_VARIABLE] = str(os.getpid())
        _drop_unless_handled()
        signal.pthread_sigmask(signal.SIG_SETMASK, earlier_mask)
    elif sys.platform == "linux" and _is_child_of_init():
        _drop_unless_handled()


def is_duplicate_signal(number: int) -> bool:
    """Return whether a signal only repeats the first SIGTERM. A handler that counts signals calls this for each.

    systemd and `pkill` signal every process, so the child of process 1 gets SIGTERM twice: directly, and forwarded.
    """
    global _first_sigterm_at_s
    if number != signal.SIGTERM or not _is_child_of_init():
        return False
    if _first_sigterm_at_s is None:
        _first_sigterm_at_s = time.monotonic()
        return False
    return time.monotonic() - _first_sigterm_at_s < _DUPLICATE_WITHIN_S


def _is_child_of_init() -> bool:
    return os.environ.get(_CHILD_VARIABLE) == str(os.getpid())


if sys.platform == "linux":
    SI_KERNEL = 0x80
    _KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
    _OPTIONAL_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
    _FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, *_OPTIONAL_SIGNALS)

    def _drop_unless_handled() -> None:
        """Give the optional signals a handler that does nothing, which the program may replace.

        SIG_IGN would not do: child processes inherit it, and programs take it as a request not to handle the signal.
        """
        for number in _OPTIONAL_SIGNALS:
            if signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, lambda number, frame: None)

    def _has_terminal() -> bool:
        """Return whether there is a controlling terminal, which only its foreground process group may read."""
        try:
            os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    def _act_as_init(child_pid: int, awaited_signals: set[signal.Signals]) -> NoReturn:
        while True:
            signal_info = signal.sigwaitinfo(awaited_signals)
            is_from_keyboard = signal_info.si_signo in _KEYBOARD_SIGNALS and signal_info.si_code == SI_KERNEL
            if signal_info.si_signo == signal.SIGCHLD:
                _reap(child_pid)
            elif not is_from_keyboard:  # the terminal has sent that to the child too
                os.kill(child_pid, signal_info.si_signo)

    def _reap(child_pid: int) -> None:
        """Collect every process that has ended. If the program is among them, exit with its status as a shell would."""
        while True:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            if pid == child_pid:
                exit_code = os.waitstatus_to_exitcode(wait_status)
                os._exit(exit_code if exit_code >= 0 else 128 - exit_code)
