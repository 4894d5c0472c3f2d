"""Starts, stops and limits processes in the same way on Linux, macOS and Windows.

Windows cannot send SIGTERM to another process, so this module emulates it. `Subprocess` creates a named event, and
passes the name in the child's environment. There, `prepare_process` starts a thread that raises SIGTERM when the event
is set.
"""

import ctypes
import faulthandler
import io
import os
import secrets
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from ctypes import c_uint32, c_void_p
from functools import cache
from pathlib import Path
from typing import Any, Final

SIGNAL_POLL_INTERVAL_S: Final = 0.1
"""The longest single wait of code that must notice Ctrl-C on Windows, where a signal does not interrupt a wait."""
_TERMINATE_EVENT_VARIABLE: Final = "DSPARK_END_EVENT"
_STANDARD_ERROR = 2
_LOW_PRIORITY_NICENESS: Final = 10

if sys.platform == "win32":
    import msvcrt

    from dspark_proto.system import win32
    from dspark_proto.system.win32_security import SYNCHRONIZE

    BELOW_NORMAL_PRIORITY_CLASS = 0x4000
    ERROR_SEVERITY_WARNING = 0x80000000
    INFINITE = -1
    JOB_OBJECT_LIMIT_BREAKAWAY_OK = 0x800
    JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
    JOB_OBJECT_LIMIT_PROCESS_MEMORY = 0x100
    JobObjectExtendedLimitInformation = 9
    PROCESS_SET_INFORMATION = 0x200
    SEM_FAILCRITICALERRORS = 0x1
    SEM_NOGPFAULTERRORBOX = 0x2
    STATUS_ACCESS_VIOLATION = 0xC0000005
    STATUS_STACK_BUFFER_OVERRUN = 0xC0000409
    STATUS_STACK_OVERFLOW = 0xC00000FD
    WAIT_OBJECT_0 = 0
    WAIT_TIMEOUT = 0x102

    _ABORT_EXIT_STATUS = 3

    OUT_OF_TIME: Final[int] = 1
    """The exit status of a process that has exceeded its `limit_cpu_time`."""
    OUT_OF_STACK: Final[tuple[int, ...]] = (STATUS_STACK_OVERFLOW, STATUS_ACCESS_VIOLATION, STATUS_STACK_BUFFER_OVERRUN)
    """The exit statuses that a stack overflow can cause."""
else:
    import resource

    OUT_OF_TIME: Final[int] = -signal.SIGPROF
    OUT_OF_STACK: Final[tuple[int, ...]] = (-signal.SIGSEGV, -signal.SIGBUS, -signal.SIGABRT)


def prepare_process() -> None:
    """Set up precise timers, UTF-8 streams, SIGTERM and the cleanup of children on Windows. Do nothing elsewhere.

    This changes the whole process, so a program calls it first, and a library never calls it.
    """
    if sys.platform == "win32":
        _use_precise_timers()
        _use_utf8_streams()
        _kill_children_on_exit()
        if event_name := os.environ.pop(_TERMINATE_EVENT_VARIABLE, None):
            threading.Thread(target=_raise_sigterm_on_event, args=(event_name,), name="dspark-end", daemon=True).start()


class Subprocess(subprocess.Popen[Any]):
    """A child process that Ctrl-C in the terminal does not reach, and to which `terminate` delivers SIGTERM.

    On Windows, `terminate` has an effect only if the child calls `prepare_process`. There a child also ends with this
    process and with its console window, unless `outlives_parent` is set.
    """

    def __init__(self, command: Sequence[str], *, outlives_parent: bool = False, **options: Any) -> None:
        if sys.platform == "win32":
            event_name = f"dspark-end-{secrets.token_hex(16)}"
            self._terminate_event = _create_or_open_event(event_name)
            weakref.finalize(self, win32.kernel32.CloseHandle, self._terminate_event).atexit = False
            environment = options.get("env", os.environ)
            options["env"] = {**environment, _TERMINATE_EVENT_VARIABLE: event_name, "PYTHONUTF8": "1"}
            if options.get("text"):
                options.update(encoding="utf-8", errors="replace")
            flags = subprocess.CREATE_NEW_PROCESS_GROUP
            if outlives_parent:
                # It gets a hidden console. Without any, each of its own children would open a window.
                flags |= subprocess.CREATE_BREAKAWAY_FROM_JOB | subprocess.CREATE_NO_WINDOW
            super().__init__(command, creationflags=flags, **options)
        else:
            super().__init__(command, start_new_session=True, **options)

    if sys.platform == "win32":

        def terminate(self) -> None:
            win32.kernel32.SetEvent(self._terminate_event)


def find_interpreter(pid: int) -> int:
    """Return the id of the process that does the work of a Python child.

    In a virtual environment on Windows, `python.exe` only starts the interpreter with its own arguments, and waits.
    Other systems read no command line here, because on Linux that can wait for ever on a process that hangs.
    """
    if sys.platform == "win32":
        import psutil

        with suppress(psutil.Error):
            launcher = psutil.Process(pid)
            arguments = launcher.cmdline()[1:]
            for child in launcher.children():
                with suppress(psutil.Error):
                    if child.cmdline()[1:] == arguments:
                        return int(child.pid)
    return pid


def lower_priority(pid: int) -> None:
    """Give a `Subprocess` only about a tenth of a contended core, if the system allows that."""
    with suppress(OSError):
        if sys.platform == "win32":
            for lowered_pid in {pid, find_interpreter(pid)}:  # an interpreter that starts later inherits the priority
                handle = c_void_p(win32.kernel32.OpenProcess(PROCESS_SET_INFORMATION, False, lowered_pid))
                win32.kernel32.SetPriorityClass(handle, BELOW_NORMAL_PRIORITY_CLASS)
                win32.kernel32.CloseHandle(handle)
        else:
            niceness = max(_LOW_PRIORITY_NICENESS, os.getpriority(os.PRIO_PROCESS, pid))
            os.setpriority(os.PRIO_PROCESS, pid, niceness)
            # Linux divides a core among sessions first, and a `Subprocess` has a session of its own.
            Path(f"/proc/{pid}/autogroup").write_text(str(_LOW_PRIORITY_NICENESS))


def lower_thread_priority() -> None:
    """Give the calling thread only about a tenth of a contended core. Only Linux has a niceness for each thread."""
    if sys.platform == "linux":
        with suppress(OSError):  # it is lower already
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _LOW_PRIORITY_NICENESS)


def is_parent_alive(pid: int) -> bool:
    """Return whether the process `pid`, which started this process, is still running."""
    if sys.platform == "win32":  # there, `getppid` does not change when the parent exits
        return bool(win32.kernel32.WaitForSingleObject(_open_process(pid), 0) == WAIT_TIMEOUT)
    else:
        return os.getppid() == pid


def open_pipe_for_child() -> tuple[int, int]:
    """Return both ends of a new pipe. The write end is never descriptor 0, 1 or 2, even if these are closed.

    In the child, a standard stream would replace such a descriptor.
    """
    read_end, write_end = os.pipe()
    with ExitStack() as standard_descriptors:
        while write_end <= _STANDARD_ERROR:
            standard_descriptors.callback(os.close, write_end)
            write_end = os.dup(write_end)
    return read_end, write_end


def pass_pipe_to_child(write_end: int) -> tuple[str, dict[str, Any]]:
    """Return the name by which a child can `open_inherited_pipe`, and the `Subprocess` options that pass it on."""
    if sys.platform == "win32":
        handle = msvcrt.get_osfhandle(write_end)
        os.set_handle_inheritable(handle, True)
        return str(handle), {"startupinfo": subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]})}
    else:
        return str(write_end), {"pass_fds": [write_end]}


def open_inherited_pipe(name: str) -> int:
    """Return the descriptor of a pipe that the parent has passed on. No child of this process inherits it."""
    if sys.platform == "win32":
        descriptor = msvcrt.open_osfhandle(int(name), os.O_WRONLY)
    else:
        descriptor = int(name)
    os.set_inheritable(descriptor, False)
    return descriptor


class ThreadProbe:
    """Lets any thread observe the thread that has created this object. Only Linux reports on single threads."""

    def __init__(self) -> None:
        self.ident = threading.get_ident()
        if sys.platform == "linux":
            self._cpu_clock = time.pthread_getcpuclockid(self.ident)
            self._native_id = threading.get_native_id()

    def read_cpu_s(self) -> float:
        """Return the thread's CPU seconds, or elsewhere the process's. Raises OSError after the thread has ended."""
        if sys.platform == "linux":
            return time.clock_gettime(self._cpu_clock)
        else:
            return time.process_time()

    def is_asleep(self) -> bool:
        """Return whether the thread is known to wait for something other than a core."""
        if sys.platform == "linux":
            import psutil

            with suppress(psutil.Error):  # Linux takes a thread's id in place of a process's
                return psutil.Process(self._native_id).status() == psutil.STATUS_SLEEPING
        return False


def identify_process(pid: int) -> str | None:
    """Return a string that distinguishes the process `pid` from one with that id on another machine or container.

    The result is None if there is no such process here. A host name would not do: a laptop's changes with its network,
    and a container may share its host's. On Linux, neither would a start time, which moves when the clock is set.
    """
    import psutil

    if sys.platform == "linux" and psutil.pid_exists(pid):
        with suppress(OSError):
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
            return " ".join([boot_id, os.readlink("/proc/self/ns/pid"), os.readlink("/proc/self/ns/net")])
    try:
        return f"started {psutil.Process(pid).create_time():.3f}"
    except psutil.Error:
        return None


def termination_signals() -> list[signal.Signals]:
    """Return the signals that `kill` and a closing terminal send, except ignored signals, as under `nohup`."""
    if sys.platform == "win32":
        numbers = (signal.SIGTERM, signal.SIGBREAK)
    else:
        numbers = (signal.SIGTERM, signal.SIGHUP)
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


def terminate_main_thread() -> None:
    """Send SIGTERM to this process from any thread, so that it also interrupts a wait of the main thread."""
    if sys.platform == "win32":  # there, no signal interrupts a wait
        signal.raise_signal(signal.SIGTERM)
    else:
        main_thread_id = threading.main_thread().ident
        assert main_thread_id is not None
        signal.pthread_kill(main_thread_id, signal.SIGTERM)


def wait_for_end_of_input() -> None:
    """Block until the pipe on standard input is closed. The other process must write nothing more to it."""
    if sys.platform == "win32":
        # A blocking read would ignore Ctrl-C, and would block any library that inspects the pipe.
        pipe = c_void_p(msvcrt.get_osfhandle(sys.stdin.fileno()))
        while win32.kernel32.PeekNamedPipe(pipe, None, 0, None, None, None):
            time.sleep(SIGNAL_POLL_INTERVAL_S)
    else:
        sys.stdin.read()


def disable_crash_reports() -> None:
    """Turn off core dumps and error dialogs, in a process that tries something that may crash it."""
    if sys.platform == "win32":
        win32.kernel32.SetErrorMode(SEM_FAILCRITICALERRORS | SEM_NOGPFAULTERRORBOX)
    else:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def limit_cpu_time(seconds: float) -> None:
    """End this process with the status `OUT_OF_TIME` after `seconds` of CPU time. A value of 0 removes the limit.

    Windows has no timer for CPU time. There the limit is three times as much wall time, to allow for a busy machine.
    """
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(3 * seconds, file=_open_devnull(), exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


def limit_memory(size_bytes: int) -> None:
    """Make this process's allocations fail once it holds `size_bytes` of private memory. macOS has no such limit."""
    if sys.platform == "win32":
        limits = (c_uint32 * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION
        limits[4] = JOB_OBJECT_LIMIT_PROCESS_MEMORY  # its LimitFlags
        limits[29], limits[28] = divmod(size_bytes, 1 << 32)  # its ProcessMemoryLimit
        _enter_job(limits)
    elif sys.platform == "linux":
        with suppress(ValueError):  # a lower limit is in force already
            resource.setrlimit(resource.RLIMIT_DATA, (size_bytes, size_bytes))


def limit_memory_growth(size_bytes: int) -> None:
    """Make this process's allocations fail once it holds `size_bytes` more than now. Only Linux has such a limit."""
    if sys.platform == "linux":
        import psutil

        _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
        with suppress(ValueError):  # a lower limit is in force already
            resource.setrlimit(resource.RLIMIT_DATA, (psutil.Process().memory_info().data + size_bytes, hard_limit))


def describe_crash(status: int) -> str | None:
    """Return the signal or exception that an exit status stands for, or None if the process exited by itself."""
    if sys.platform == "win32":
        if status == _ABORT_EXIT_STATUS:
            return "Aborted"
        return f"exception {status:#x}" if status >= ERROR_SEVERITY_WARNING else None
    else:
        return (signal.strsignal(-status) or "signal") if status < 0 else None


def max_open_files() -> int | None:
    """Return how many files and sockets this process may have open, or None if there is no limit."""
    if sys.platform == "win32":
        return None
    else:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return None if soft_limit == resource.RLIM_INFINITY else soft_limit


def raise_max_open_files(wanted_count: int) -> None:
    """Raise the soft limit on open files towards `wanted_count`, as far as the system allows."""
    if sys.platform != "win32":
        soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        count = wanted_count if hard_limit == resource.RLIM_INFINITY else min(wanted_count, hard_limit)
        while soft_limit != resource.RLIM_INFINITY and count > soft_limit:
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard_limit))
                return
            except OSError, ValueError:  # macOS has a further limit, which `getrlimit` does not show
                count //= 2


if sys.platform == "win32":

    def _use_precise_timers() -> None:
        ctypes.WinDLL("winmm").timeBeginPeriod(1)  # timeouts would be rounded up to a tick of 15.6 ms

    def _use_utf8_streams() -> None:
        """Make this process and its children use UTF-8, because a pipe's default code page lacks most scripts."""
        os.environ["PYTHONUTF8"] = "1"
        for stream in (sys.__stdin__, sys.__stdout__, sys.__stderr__):  # the others may be wrapped
            if isinstance(stream, io.TextIOWrapper) and "PYTHONIOENCODING" not in os.environ:
                stream.reconfigure(encoding="utf-8", errors=stream.errors)

    def _kill_children_on_exit() -> None:
        """Enter a job that all children inherit. It kills them when its only handle closes, as this process exits."""
        limits = (c_uint32 * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION
        limits[4] = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | JOB_OBJECT_LIMIT_BREAKAWAY_OK  # its LimitFlags
        _enter_job(limits)

    def _enter_job(limits: ctypes.Array[c_uint32]) -> None:
        job = c_void_p(win32.kernel32.CreateJobObjectW(None, None))
        size = ctypes.sizeof(limits)
        if win32.kernel32.SetInformationJobObject(job, JobObjectExtendedLimitInformation, limits, size):
            win32.kernel32.AssignProcessToJobObject(job, win32.CURRENT_PROCESS)

    def _create_or_open_event(name: str) -> c_void_p:
        return c_void_p(win32.check(win32.kernel32.CreateEventW(None, False, False, name)))

    def _raise_sigterm_on_event(event_name: str) -> None:
        event = _create_or_open_event(event_name)
        while win32.kernel32.WaitForSingleObject(event, INFINITE) == WAIT_OBJECT_0:
            signal.raise_signal(signal.SIGTERM)

    @cache
    def _open_process(pid: int) -> c_void_p:
        """Return a handle that is never closed, so that Windows cannot reuse `pid` for another process."""
        return c_void_p(win32.kernel32.OpenProcess(SYNCHRONIZE, False, pid))

    @cache
    def _open_devnull() -> int:
        return os.open(os.devnull, os.O_WRONLY)
