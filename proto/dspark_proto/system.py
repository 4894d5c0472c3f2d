"""All that Linux, macOS and Windows do differently: processes, sockets, memory, files and libraries.

No other module asks which system it runs on, or calls what one of them lacks; `tests/test_systems.py` has the rule and
its exceptions. What a round calls is the system's own function under another name. The protocol's core uses none of it.
"""

from __future__ import annotations

import ctypes
import errno
import faulthandler
import io
import mmap
import os
import re
import secrets
import select
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes import byref, c_size_t, c_uint32, c_void_p
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    import asyncio

IS_POSIX: Final = sys.platform != "win32"
"""Process groups, Unix sockets and shared memory, which the launcher, rank groups and the laboratory stand on."""
IS_LINUX: Final = sys.platform == "linux"
"""It alone has abstract sockets, and lets a server listen on a port that another socket holds for it."""

if sys.platform == "win32":
    import msvcrt
    import winreg

    _kernel, _security = (ctypes.WinDLL(name, use_last_error=True) for name in ("kernel32", "advapi32"))
    for _name in ("CreateEventW", "CreateFileW", "CreateJobObjectW", "GetModuleHandleW", "OpenProcess", "VirtualAlloc"):
        getattr(_kernel, _name).restype = c_void_p
    _THIS_PROCESS: Final = c_void_p(-1)

    def _checked(result: int | None) -> int:
        if not result or result == c_void_p(-1).value:
            raise ctypes.WinError(ctypes.get_last_error())
        return result

    def _handle(descriptor: int) -> c_void_p:
        return c_void_p(msvcrt.get_osfhandle(descriptor))

else:
    import fcntl
    import resource
    import termios


# Processes

_SLICE_S: Final = 0.1
"""On Windows no signal ends a wait, so whoever must notice Ctrl-C waits in slices."""
_END_EVENT: Final = "DSPARK_END_EVENT"


def prepare_process() -> None:
    """Give a process on Windows what it has elsewhere from its start. A program calls it first; a library never."""
    if sys.platform == "win32":
        if time.get_clock_info("monotonic").resolution > 1e-6:  # before Python 3.13 it ticks every 15.6 ms
            time.monotonic, time.monotonic_ns = time.perf_counter, time.perf_counter_ns
        ctypes.WinDLL("winmm").timeBeginPeriod(1)  # timeouts would be rounded up to that tick too
        os.environ["PYTHONUTF8"] = "1"  # for children: the code page of a pipe lacks most scripts
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and "PYTHONIOENCODING" not in os.environ:
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
        _take_children_along()
        if name := os.environ.pop(_END_EVENT, None):
            threading.Thread(target=_end_when_asked, args=(name,), name="dspark-end", daemon=True).start()


def clock_resolution_s() -> float:
    """Of the clock that times rounds."""
    return time.get_clock_info("perf_counter" if time.monotonic is time.perf_counter else "monotonic").resolution


if sys.platform == "win32":

    def _take_children_along() -> None:
        """They inherit a job that ends them when its only handle closes, which is when this process ends."""
        job = c_void_p(_kernel.CreateJobObjectW(None, None))
        limits = (c_uint32 * 36)()
        limits[4] = 0x2000  # KILL_ON_JOB_CLOSE, in the LimitFlags of JOBOBJECT_EXTENDED_LIMIT_INFORMATION
        if _kernel.SetInformationJobObject(job, 9, limits, ctypes.sizeof(limits)):
            _kernel.AssignProcessToJobObject(job, _THIS_PROCESS)

    def _event(name: str) -> c_void_p:
        return c_void_p(_checked(_kernel.CreateEventW(None, False, False, name)))

    def _end_when_asked(name: str) -> None:
        event = _event(name)
        while _kernel.WaitForSingleObject(event, -1) == 0:
            signal.raise_signal(signal.SIGTERM)

    @cache
    def _process(pid: int) -> c_void_p:
        """The handle is kept, so that no other process gets the id."""
        return c_void_p(_kernel.OpenProcess(0x100000, False, pid))  # SYNCHRONIZE


class Child(subprocess.Popen[Any]):
    """A process that Ctrl-C in the terminal does not reach. `terminate` gives it SIGTERM.

    Windows has no such signal between processes: the child raises it itself, if it calls `prepare_process`.
    """

    def __init__(self, command: Sequence[str], **options: Any) -> None:
        if sys.platform == "win32":
            name = f"dspark-end-{secrets.token_hex(16)}"
            self._end = _event(name)
            weakref.finalize(self, _kernel.CloseHandle, self._end).atexit = False
            options["env"] = {**options.get("env", os.environ), _END_EVENT: name, "PYTHONUTF8": "1"}
            options |= {"encoding": "utf-8", "errors": "replace"} if options.get("text") else {}
            super().__init__(command, creationflags=subprocess.CREATE_NEW_PROCESS_GROUP, **options)
        else:
            super().__init__(command, start_new_session=True, **options)

    if sys.platform == "win32":

        def terminate(self) -> None:
            _kernel.SetEvent(self._end)


def lower_priority(pid: int) -> None:
    """A `Child` that has just started gets a tenth of a core that another process wants, if the system allows it."""
    with suppress(OSError):
        if sys.platform == "win32":
            _kernel.SetPriorityClass(handle := c_void_p(_kernel.OpenProcess(0x200, False, pid)), 0x4000)  # BELOW_NORMAL
            _kernel.CloseHandle(handle)
        else:
            os.setpriority(os.PRIO_PROCESS, pid, max(10, os.getpriority(os.PRIO_PROCESS, pid)))
            Path(f"/proc/{pid}/autogroup").write_text("10")  # Linux shares a core among sessions first


def is_parent_alive(pid: int) -> bool:
    """pid: of the process that started this one."""
    if sys.platform == "win32":  # there it stays the parent's id after that has ended
        return bool(_kernel.WaitForSingleObject(_process(pid), 0) == 0x102)  # WAIT_TIMEOUT
    else:
        return os.getppid() == pid


def is_in_foreground(terminal: int) -> bool:
    """False while a shell has given this terminal to another job."""
    if sys.platform == "win32":
        return True
    else:
        try:
            return os.tcgetpgrp(terminal) == os.getpgrp()
        except OSError:  # it does not control this process, so it knows no jobs of ours
            return True


def termination_signals() -> list[signal.Signals]:
    """Those of `kill` and of a terminal that closes, unless they are ignored, as under `nohup`."""
    if sys.platform == "win32":
        numbers = (signal.SIGTERM, signal.SIGBREAK)
    else:
        numbers = (signal.SIGTERM, signal.SIGHUP)
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


def wait_for_end_of_input() -> None:
    """Until the pipe on standard input is closed. Nothing more may be written to it."""
    if sys.platform == "win32":  # a read would be deaf to Ctrl-C, and hold up libraries that look at the pipe
        while _kernel.PeekNamedPipe(_handle(sys.stdin.fileno()), None, 0, None, None, None):
            time.sleep(_SLICE_S)
    else:
        sys.stdin.read()


def disable_crash_reports() -> None:
    """For a process that tries what may crash it: no core file, and no dialog."""
    if sys.platform == "win32":
        _kernel.SetErrorMode(0x3)  # SEM_FAILCRITICALERRORS, SEM_NOGPFAULTERRORBOX
    else:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def limit_cpu_time(seconds: float) -> None:
    """End this process with the status `OUT_OF_TIME` after so much processor time; 0: never.

    Windows has no timer for that, so there the clock counts, and a busy machine gets three times as long.
    """
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(3 * seconds, file=_nowhere(), exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


@cache
def _nowhere() -> int:
    return os.open(os.devnull, os.O_WRONLY)


if sys.platform == "win32":
    OUT_OF_TIME: Final[int] = 1
    OUT_OF_STACK: Final[tuple[int, ...]] = (0xC00000FD, 0xC0000005, 0xC0000409)
else:
    OUT_OF_TIME: Final[int] = -signal.SIGPROF
    OUT_OF_STACK: Final[tuple[int, ...]] = (-signal.SIGSEGV, -signal.SIGBUS, -signal.SIGABRT)


def describe_crash(status: int) -> str | None:
    """What has ended a process with this status; None if it ended by itself."""
    if sys.platform == "win32":
        return "Aborted" if status == 3 else f"exception {status:#x}" if status >= 0x80000000 else None
    else:
        return (signal.strsignal(-status) or "signal") if status < 0 else None


def max_open_files() -> int | None:
    """Sockets count too. None without a limit."""
    if sys.platform == "win32":
        return None
    else:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return None if limit == resource.RLIM_INFINITY else limit


def max_locked_bytes() -> int | None:
    """None without a limit."""
    if sys.platform == "win32":
        return None
    else:
        limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
        return None if limit == resource.RLIM_INFINITY else limit


@contextmanager
def without_echo() -> Iterator[None]:
    """Keys that are typed at the terminal meanwhile are not shown. Windows shows them only when they are read."""
    before = None
    if sys.platform != "win32":
        with suppress(OSError, termios.error):
            if os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp():  # a job in the background would be stopped
                before = termios.tcgetattr(sys.stdin)
    try:
        if sys.platform != "win32" and before:
            termios.tcsetattr(sys.stdin, termios.TCSANOW, [*before[:3], before[3] & ~termios.ECHO, *before[4:]])
        yield
    finally:
        if sys.platform != "win32" and before:
            termios.tcsetattr(sys.stdin, termios.TCSANOW, before)


# Processors


def allowed_cpus() -> list[int]:
    """Those that this process may run on. Of Windows' groups of 64, only its first counts."""
    if sys.platform == "win32":
        mask = c_size_t()
        _checked(_kernel.GetProcessAffinityMask(_THIS_PROCESS, byref(mask), byref(c_size_t())))
        return [cpu for cpu in range(64) if mask.value >> cpu & 1] or list(range(os.cpu_count() or 1))
    elif sys.platform == "linux":
        return sorted(os.sched_getaffinity(0))
    else:
        return list(range(os.cpu_count() or 1))


def core_records() -> bytes:
    """Windows' SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX of each core; none elsewhere."""
    if sys.platform == "win32":
        _kernel.GetLogicalProcessorInformationEx(0, None, byref(size := c_uint32()))
        records = ctypes.create_string_buffer(size.value)
        return records.raw if _kernel.GetLogicalProcessorInformationEx(0, records, byref(size)) else b""
    else:
        return b""


def _sysctl(name: str) -> bytes:
    value = ctypes.create_string_buffer(256)
    size = c_size_t(256)
    ask = getattr(c_library(), "sysctlbyname", None)
    return b"" if ask is None or ask(name.encode(), value, byref(size), None, c_size_t(0)) else value.raw[: size.value]


def sysctl(name: str) -> int:
    """A number of macOS; 0 where there is no such."""
    return int.from_bytes(_sysctl(name), sys.byteorder)


def processor_name() -> str:
    """As Windows or macOS has it, where `platform.processor` gives only its family or "arm". Empty elsewhere."""
    if sys.platform == "win32":
        first = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, first) as key:
            return str(winreg.QueryValueEx(key, "ProcessorNameString")[0]).strip()
    return _sysctl("machdep.cpu.brand_string").rstrip(b"\0").decode(errors="replace")


# Sockets

if sys.platform == "win32":
    UNIX: Final[int] = -1
    """The family of Unix sockets. No socket has this one."""
    POLLIN = 1
    POLLOUT = 4
    EVENT_LOOP: Final = f"{__name__}:event_loop"
    """As uvicorn takes it."""
    _JOINED_BYTES: Final = 1 << 16

    class poll:
        """As much of `select.poll` as the transports use."""

        def __init__(self) -> None:
            self._wanted: dict[int, int] = {}

        def register(self, one: socket.socket | int, events: int) -> None:
            self._wanted[one if isinstance(one, int) else one.fileno()] = events

        modify = register

        def unregister(self, descriptor: int) -> None:
            del self._wanted[descriptor]

        def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
            """A connection that could not be made shows only in the third set."""
            reading, writing = ([d for d, events in self._wanted.items() if events & bit] for bit in (POLLIN, POLLOUT))
            ready = {one for found in select.select(reading, writing, writing, timeout_ms / 1000) for one in found}
            return [(one, self._wanted[one]) for one in ready]

    def send_parts(connected: socket.socket, parts: Sequence[memoryview], /) -> int:
        """Python cannot gather here. Small parts are copied together, which costs less than a call for each."""
        count = 1
        size = len(parts[0])
        while count < len(parts) and (size := size + len(parts[count])) <= _JOINED_BYTES:
            count += 1
        return connected.send(parts[0] if count == 1 else b"".join(parts[:count]))

    def event_loop() -> asyncio.AbstractEventLoop:
        """asyncio's own closes a listener for good when a client leaves before it is accepted, and logs every reset."""
        import asyncio

        def is_a_client_that_left(error: object) -> bool:
            return isinstance(error, ConnectionError) or getattr(error, "winerror", None) == 64  # NETNAME_DELETED

        class Proactor(asyncio.IocpProactor):
            def accept(self, listener: socket.socket) -> Any:
                return loop.create_task(self._accept(listener))

            async def _accept(self, listener: socket.socket) -> Any:
                while True:
                    try:
                        return await super().accept(listener)
                    except OSError as error:
                        if not is_a_client_that_left(error):
                            raise

        def report(own: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            if not is_a_client_that_left(context.get("exception")):
                own.default_exception_handler(context)

        loop = asyncio.ProactorEventLoop(Proactor())
        loop.set_exception_handler(report)
        return loop

else:
    UNIX: Final[int] = socket.AF_UNIX
    POLLIN = select.POLLIN
    POLLOUT = select.POLLOUT
    poll = select.poll
    send_parts = socket.socket.sendmsg
    EVENT_LOOP: Final = "uvloop"


def allow_rebinding(one: socket.socket) -> None:
    """Connections that have ended shall not keep their port from the next server. On Windows they never do, and the
    option would let two servers listen on one port."""
    if IS_POSIX:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def try_set_tcp_option(one: socket.socket, option: int, value: int) -> bool:
    """False where the system has a name for the option and does not know it, as Wine. Raises OSError."""
    try:
        one.setsockopt(socket.IPPROTO_TCP, option, value)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT and getattr(error, "winerror", None) != 10042:
            raise
        return False
    return True


@cache
def limits_retransmissions() -> bool:
    """Whether libzmq may be given TCP_MAXRT: where Windows' option is refused, it drops every connection."""
    if IS_POSIX:
        return True
    with socket.socket() as probe:
        return try_set_tcp_option(probe, 5, 5)


def socket_error(number: int) -> OSError:
    """For the number that SO_ERROR gives."""
    if sys.platform == "win32":
        return ctypes.WinError(number)
    else:
        return OSError(number, os.strerror(number))


def watch_readable(loop: asyncio.AbstractEventLoop, descriptor: int, call: Callable[[], None]) -> Callable[[], bool]:
    """Returns what ends the watching. On Windows only a SelectorEventLoop can do it."""
    loop.add_reader(descriptor, call)
    return lambda: loop.remove_reader(descriptor)


def make_interruptible(reader: Any, connected: socket.socket) -> None:
    """Let Ctrl-C end the waits of a reader that `connected.makefile` has made."""
    if sys.platform == "win32":
        read = reader.raw.readinto
        pending = getattr(connected, "pending", int)

        def readinto(room: memoryview) -> Any:
            while not (pending() or select.select([connected], [], [], _SLICE_S)[0]):
                pass
            return read(room)

        reader.raw.readinto = readinto


# Memory

PAGE: Final = mmap.PAGESIZE
MUST_COMMIT: Final = sys.platform == "win32"
"""Whether `sparse_memory` can be neither read nor written before `commit`. Windows promises no more than it has."""
Memory: TypeAlias = mmap.mmap
"""Zeros of this process alone, which return to the system with their last reference. Use it only as a buffer."""
_MAP_NORESERVE = 0x4000
_MADV_POPULATE_WRITE = 23

if sys.platform == "win32":
    _COMMIT = 0x1000
    _RESERVE = 0x2000
    _DECOMMIT = 0x4000
    _RELEASE = 0x8000
    _READ_WRITE = 0x4

    def _allocate(address: int | None, size: int, how: int) -> int:
        if not (allocated := _kernel.VirtualAlloc(c_void_p(address), c_size_t(size), how, _READ_WRITE)):
            raise MemoryError(f"Windows has no {size >> 20} MiB left, in memory and its paging file together")
        return int(allocated)

    def _allocated(size: int, how: int) -> Any:
        """Python's mappings are sections there, of which no part can be given back."""
        memory: Any = (ctypes.c_ubyte * size).from_address(address := _allocate(None, size, how))
        memory.is_sparse = not how & _COMMIT
        weakref.finalize(memory, _kernel.VirtualFree, c_void_p(address), c_size_t(0), _RELEASE).atexit = False
        return memory

else:

    def _mapping(size: int, flags: int, *advice: int) -> Memory:
        try:
            memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | flags)
        except OSError as error:
            raise MemoryError(str(error)) from None
        with suppress(OSError):  # an old kernel
            for one in advice:
                memory.madvise(one)
        return memory


def anonymous_memory(size: int, *, huge: bool = False, at_once: bool = False) -> Memory:
    """Its pages are taken when they are written, or `at_once`, and are `huge` where Linux has such. Else filling it
    takes a page fault for every 4 kB. Raises MemoryError."""
    if sys.platform == "win32":
        memory: Memory = _allocated(size, _RESERVE | _COMMIT)
        return memory
    elif sys.platform == "linux":
        return _mapping(size, 0, *[mmap.MADV_HUGEPAGE] * huge, *[_MADV_POPULATE_WRITE] * at_once)
    else:
        return _mapping(size, 0)


def sparse_memory(size: int) -> Memory:
    """Addresses of which few may ever be written, in many places. So they may be more than the machine has memory, and
    get no huge pages, of which each place would take one. See `MUST_COMMIT`. Raises MemoryError."""
    if sys.platform == "win32":
        memory: Memory = _allocated(size, _RESERVE)
        return memory
    elif sys.platform == "linux":
        return _mapping(size, _MAP_NORESERVE, mmap.MADV_NOHUGEPAGE)
    else:
        return _mapping(size, 0)


def address_of(memory: Memory) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def commit(memory: Memory, start: int, size: int) -> None:
    """Make these bytes of `sparse_memory` usable. Those that were keep their values. Raises MemoryError."""
    if sys.platform == "win32" and size:
        _allocate(address_of(memory) + start, size, _COMMIT)


def trim_heap() -> None:
    """Return what the C library has kept of freed memory. Only glibc keeps much, and only it has this call."""
    getattr(c_library(), "malloc_trim", int)(0)


def decommit(memory: Memory, start: int, size: int) -> None:
    """The whole pages among these bytes return to the system. In `sparse_memory` they need a new `commit`."""
    start, end = start + -start % PAGE, start + size - (start + size) % PAGE
    if start >= end:
        return
    if sys.platform == "win32":
        _checked(_kernel.VirtualFree(c_void_p(address_of(memory) + start), c_size_t(end - start), _DECOMMIT))
        if not vars(memory)["is_sparse"]:
            commit(memory, start, end - start)
    else:
        memory.madvise(mmap.MADV_DONTNEED, start, end - start)


def read_ahead(mapped: mmap.mmap, base: int, start: int, end: int) -> None:
    """Have the disk read these bytes of a file that is mapped at the address `base`, without waiting."""
    if sys.platform == "win32":
        _kernel.PrefetchVirtualMemory(_THIS_PROCESS, c_size_t(1), (c_size_t * 2)(base + start, end - start), 0)
    else:
        at_once = 1 << 17  # Linux reads no more for one hint than the disk's own read-ahead, and this is the usual one
        with suppress(OSError):
            for first in range(start, end, at_once):
                mapped.madvise(mmap.MADV_WILLNEED, first, at_once)


def release_pages(mapped: mmap.mmap, base: int, start: int, end: int) -> None:
    """Take such bytes out of the process. They can still be read."""
    if sys.platform == "win32":  # that is what unlocking does to pages that are not locked
        _kernel.VirtualUnlock(c_void_p(base + start), c_size_t(end - start))
    else:
        with suppress(OSError):  # locked pages stay
            mapped.madvise(mmap.MADV_DONTNEED, start, end - start)


# Files

if sys.platform == "win32":
    _ADMINISTRATORS = "S-1-5-32-544"
    _EVERYBODY = "S-1-1-0"
    _LIKE_ROOT: Final = {_ADMINISTRATORS, "S-1-5-18", "S-1-3-4"}  # the system, and whoever owns the file
    _ANY_USE: Final = ~0x120088  # all rights but those to read the attributes and the access list, and to wait
    _CHANGE: Final = 0x500D0046  # to write, append, delete, or change the access list or the owner

    def _sid_text(sid: int | None) -> str:
        text = ctypes.c_wchar_p()
        _checked(_security.ConvertSidToStringSidW(c_void_p(sid), byref(text)))
        own = str(text.value)
        _kernel.LocalFree(text)
        return own

    @cache
    def _user() -> str:
        token = c_void_p()
        user = (c_void_p * 32)()
        _checked(_security.OpenProcessToken(_THIS_PROCESS, 0x8, byref(token)))  # TOKEN_QUERY
        _checked(_security.GetTokenInformation(token, 1, user, ctypes.sizeof(user), byref(c_uint32())))
        _kernel.CloseHandle(token)
        return _sid_text(user[0])

    @cache
    def _only_the_user(inherited: str = "") -> c_void_p:
        """A security descriptor that takes nothing from the folder."""
        made = c_void_p()
        text = f"O:{_user()}D:P(A;{inherited};FA;;;{_user()})"
        _checked(_security.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, 1, byref(made), None))
        return made

    def _access(path: Path, rights: int) -> tuple[str, list[str]]:
        """The owner, and the strangers who have one of these rights."""
        owner = c_void_p()
        entries = c_void_p()
        whole = c_void_p()
        entry = c_void_p()
        asked = (byref(owner), None, byref(entries), None, byref(whole))
        if failure := _security.GetNamedSecurityInfoW(str(path), 1, 0x5, *asked):
            raise ctypes.WinError(failure)
        try:
            allowed, index = set() if entries else {_EVERYBODY}, 0  # as on FAT, which keeps no lists
            while entries and _security.GetAce(entries, index, byref(entry)) and entry.value:
                head, mask = (c_uint32 * 2).from_address(entry.value)
                if head & 0xFF in (0, 9) and not head & 0x800 and mask & rights:  # it allows, and not only to heirs
                    allowed.add(_sid_text(entry.value + 8))
                index += 1
            name = _sid_text(owner.value) if owner else _EVERYBODY
            return name, sorted(allowed - _LIKE_ROOT - {_user()} - ({name} - {_EVERYBODY}))
        finally:
            _kernel.LocalFree(whole)


def open_private(path: str | Path, flags: int, dir_fd: int | None = None) -> int:
    """`os.open` for bytes. Only the owner can read a file that it makes. It follows no link, and waits for no pipe."""
    if sys.platform == "win32":
        rights = {os.O_WRONLY: 0x40000080, os.O_RDWR: 0xC0000000}.get(flags & 3, 0x80000000)
        creation = 3 if not flags & os.O_CREAT else 1 if flags & os.O_EXCL else 2 if flags & os.O_TRUNC else 4
        attributes = (c_void_p * 3)(3 * ctypes.sizeof(c_void_p), _only_the_user(), None)
        opened = _kernel.CreateFileW(str(path), c_uint32(rights), 0x7, attributes, creation, 0x200080, None)
        return msvcrt.open_osfhandle(_checked(opened), flags & os.O_APPEND | os.O_NOINHERIT)
    else:
        return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=dir_fd)


def describe_exposure(path: Path, facts: os.stat_result) -> str | None:
    """Why a file is not its owner's alone, and the command that mends it. Administrators count as root does."""
    if sys.platform == "win32":
        if others := " ".join(f"*{one}" for one in _access(path, _ANY_USE)[1]):
            return f'others may read it: icacls "{path}" /inheritance:r /grant:r *{_user()}:F /remove {others}'
    elif facts.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return f"others may read it (mode {stat.S_IMODE(facts.st_mode):o}): chmod 600 {path}"
    return None


def is_owned_by_user(path: Path, facts: os.stat_result) -> bool:
    """Whether this user owns it."""
    if sys.platform == "win32":
        return _access(path, 0)[0] in (_user(), _ADMINISTRATORS)
    else:
        return facts.st_uid == os.geteuid()


def try_lock(descriptor: int) -> bool:
    """Whether this open file now has the lock, which it keeps until it is closed. Raises OSError."""
    try:
        if sys.platform == "win32":
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


class PrivateFolder:
    """A folder that only this user can write to; it is made if need be. Raises OSError.

    Calls of `os` name its files by `at(name)` and `dir_fd=descriptor`, so that it stays the same one when it is moved.
    Windows has no descriptors of folders, and does not move one that has an open file, as that of the lock is.
    """

    def __init__(self, path: Path) -> None:
        self._start = ""
        self.descriptor: int | None = None
        path.mkdir(0o700, parents=True, exist_ok=True)
        if sys.platform == "win32":
            if not os.listdir(path):
                _checked(_security.SetFileSecurityW(str(path), c_uint32(0x80000004), _only_the_user("OICI")))
            is_shared = bool(_access(path, _CHANGE)[1])
        else:
            if not os.listdir(path):
                path.chmod(0o700)
            is_shared = bool(path.stat().st_mode & 0o022)
        if is_shared or not is_owned_by_user(path, path.stat()):
            raise OSError(errno.EPERM, "others can write to it")
        if sys.platform == "win32":
            whole = os.path.join(path.resolve(), "")  # with a prefix, a path may have more than 260 characters
            self._start = "\\\\?\\" + re.sub(r"^\\\\", r"UNC\\", whole.removeprefix("\\\\?\\"))
            self.lock = self.open("lock", os.O_RDWR | os.O_CREAT)
        else:
            self.lock = self.descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)

    def at(self, name: str) -> str:
        return self._start + name

    def open(self, name: str, flags: int) -> int:
        """See `open_private`."""
        return open_private(self.at(name), flags, self.descriptor)

    def names(self) -> list[str]:
        return os.listdir(self._start or self.descriptor)

    def changed_ns(self) -> int:
        """When a name last came or went."""
        return os.stat(self._start or self.lock).st_mtime_ns

    def unlock(self) -> None:
        """After `try_lock(folder.lock)`."""
        if sys.platform == "win32":
            msvcrt.locking(self.lock, msvcrt.LK_UNLCK, 1)
        else:
            fcntl.flock(self.lock, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self.lock)


def extend_sparse_file(descriptor: int, size: int) -> None:
    """Give an open file this size, with a hole for what is new. Raises OSError, also where it would take the room."""
    if sys.platform == "win32":  # `truncate` would write all the zeros
        file = _handle(descriptor)
        _checked(_kernel.DeviceIoControl(file, 0x900C4, None, 0, None, 0, byref(c_uint32()), None))  # SET_SPARSE
        _checked(_kernel.SetFileInformationByHandle(file, 6, byref(ctypes.c_int64(size)), 8))  # FileEndOfFileInfo
    else:
        os.ftruncate(descriptor, size)


def supports_sparse_files(descriptor: int) -> bool:
    """Whether `extend_sparse_file` takes no room on the disk of this empty file. Raises as that does."""
    extend_sparse_file(descriptor, 1 << 25)
    if sys.platform == "win32":
        return True
    else:
        return 512 * os.fstat(descriptor).st_blocks < 1 << 24


# Libraries


def c_library() -> ctypes.CDLL | None:
    """All that this process has loaded, in which the C library's functions are found. None on Windows."""
    return ctypes.CDLL(None) if IS_POSIX else None


def find_exporting_library(library: ctypes.CDLL, name: str) -> ctypes.CDLL:
    """Where to find a function that may be in one of the library's dependencies, which Windows does not search.

    Those are taken to lie beside it.
    """
    if sys.platform == "win32" and not hasattr(library, name):
        for file in sorted(Path(library._name).parent.glob("*.dll")):
            loaded = _kernel.GetModuleHandleW(file.name)
            if loaded and hasattr(other := ctypes.CDLL(str(file), handle=loaded), name):
                return other
    return library
