"""Threads, waits and TCP sockets of a simulated process, for production code that blocks.

A thread is a greenlet. It runs only when the world's clock hands it control, and gives control back when it waits, so
a world stays one sequence of events. Invariant: without a fault a socket loses nothing and keeps order.
"""

import selectors
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from socket import socket
from typing import Any, NamedTuple, cast

from greenlet import getcurrent, greenlet

from dspark.parallel.system import Condition, Flag, RankSystem
from tests.lab.sim.process import Process

Predicate = Callable[[], object]


class SimSystem(RankSystem):
    """What a thread does not catch ends the world as a crash."""

    def __init__(self, process: Process) -> None:
        self.threads: list[str] = []
        """The names of the threads that have begun and not ended."""
        self._process = process
        self._waiting: dict[greenlet, Predicate] = {}

    def now_s(self) -> float:
        return self._process.clock() / 1e9

    def flag(self) -> Flag:
        return _Flag(self)

    def condition(self) -> Condition:
        return _Condition(self)

    def socket_pair(self) -> tuple[socket, socket]:
        first, second = connect(self, self, deliver, deliver)
        return cast(socket, first), cast(socket, second)

    def selector(self) -> selectors.BaseSelector:
        return _Selector(self)

    def spawn(self, work: Callable[[], None], name: str) -> Callable[[], object]:
        ended = self.flag()

        def run() -> None:
            self.threads.append(name)
            try:
                work()
            finally:
                self.threads.remove(name)
            ended.set()

        self._process.after(0, lambda: greenlet(run).switch())
        return ended.wait

    def wait(self, condition: Predicate, timeout_s: float | None = None) -> bool:
        """Block the calling thread until the condition holds or the timeout passes. Return whether it holds."""
        if condition() or timeout_s == 0:
            return bool(condition())
        thread = getcurrent()

        def awaited() -> object:
            return condition()

        def expire() -> None:
            if self._waiting.get(thread) is awaited:  # not a later wait of the same thread
                self._resume(thread)

        if timeout_s is not None:
            self._process.after(round(timeout_s * 1e9) + 1, expire)
        self._waiting[thread] = awaited
        assert thread.parent is not None
        thread.parent.switch()
        return bool(condition())

    def sleep(self, seconds: float) -> None:
        self.wait(lambda: False, seconds)

    def wake(self) -> None:
        """Run the threads whose conditions hold. Call this outside of any thread."""
        while thread := next((thread for thread, holds in self._waiting.items() if holds()), None):
            self._resume(thread)

    def changed(self) -> None:
        """Have the conditions checked again, at once unless the process is paused. This may be called from anywhere."""
        self._process.after(0, self.wake)

    def stop(self) -> None:
        """End all threads where they wait."""
        waiting = self._waiting
        self._waiting = {}
        for thread in waiting:
            thread.throw()

    def _resume(self, thread: greenlet) -> None:
        del self._waiting[thread]
        thread.switch()


class _Flag:
    def __init__(self, system: SimSystem) -> None:
        self._system = system
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        self._system.changed()

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        return self._system.wait(self.is_set, timeout)


class _Condition:
    """A condition variable. It needs no lock, because a thread loses control only where it waits."""

    def __init__(self, system: SimSystem) -> None:
        self._system = system
        self._notification_count = 0

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_exception: object) -> None:
        pass

    def wait(self, timeout: float | None = None) -> bool:
        count_before = self._notification_count
        return self._system.wait(lambda: self._notification_count > count_before, timeout)

    def notify_all(self) -> None:
        self._notification_count += 1
        self._system.changed()


class _Selector(selectors.BaseSelector):
    def __init__(self, system: SimSystem) -> None:
        self._system = system
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._keys.setdefault(fileobj, selectors.SelectorKey(fileobj, -1, events, data))

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._system.wait(self._ready, timeout)
        return self._ready()

    def _ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        return [(key, key.events) for watched, key in self._keys.items() if watched.readable()]


class Packet(NamedTuple):
    """What one call has sent to a socket; no bytes end the stream."""

    to: SimSocket
    data: bytes


Send = Callable[[list[Packet]], None]


def deliver(packets: list[Packet]) -> None:
    """Hand each packet to its socket."""
    for packet in packets:
        packet.to.arrive(packet.data)


def connect(near: SimSystem, far: SimSystem, send_out: Send, send_back: Send) -> tuple[SimSocket, SimSocket]:
    """Return the near and the far end of a new connection."""
    near_end = SimSocket(near, send_out)
    far_end = SimSocket(far, send_back)
    near_end.peer = far_end
    far_end.peer = near_end
    return near_end, far_end


class SimSocket:
    """What `dspark.parallel` uses of a connected TCP socket. `peer` is set before it is used."""

    peer: SimSocket

    def __init__(self, system: SimSystem, send: Send) -> None:
        self._system = system
        self._send = send
        self._received = bytearray()
        self._timeout_s: float | None = None
        self._shut = self._at_end = False

    def arrive(self, data: bytes) -> None:
        """The kernel takes bytes in also while the process is stopped."""
        if not self._shut:
            self._received += data
            self._at_end |= not data
            self._system.changed()

    def readable(self) -> bool:
        return bool(self._received) or self._at_end

    def setsockopt(self, *_option: int) -> None:
        """Nothing is held back anyway."""

    def settimeout(self, seconds: float | None) -> None:
        self._timeout_s = seconds

    def setblocking(self, blocking: bool) -> None:
        self._timeout_s = None if blocking else 0

    def getsockname(self) -> tuple[str, int]:
        return "here", 0

    def getpeername(self) -> tuple[str, int]:
        return "there", 0

    def send(self, data: bytes) -> int:
        if self._shut:
            raise BrokenPipeError("Broken pipe")
        self._send([Packet(self.peer, data)])
        return len(data)

    def sendmsg(self, parts: Iterable[bytes]) -> int:
        return self.send(b"".join(parts))

    def recv(self, max_bytes: int) -> bytes:
        if not self._system.wait(self.readable, self._timeout_s):
            raise BlockingIOError if self._timeout_s == 0 else TimeoutError("timed out")
        data = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        return data

    def recv_into(self, into: memoryview) -> int:
        data = self.recv(len(into))
        into[: len(data)] = data
        return len(data)

    def shutdown(self, _how: int) -> None:
        self.close()

    def close(self) -> None:
        with suppress(BrokenPipeError):
            self.send(b"")
        self._shut = self._at_end = True
        self._system.changed()
