"""ZeroMQ's sockets in an asyncio loop, and the thread that runs that loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import zmq

from dspark import system
from dspark_proto.join.messages import FRAME_BYTES_MAX

Result = TypeVar("Result")

QUEUE_MESSAGES = 1 << 16
"""With an honest peer credit bounds what waits in a queue, so a full one means a peer that takes nothing."""
FAREWELL_MS = 300
_BURST = 64
_NOW = int(zmq.NOBLOCK)
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)


class Loop:
    """An event loop in a thread of its own. Every other object of this package lives in one."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()  # Windows' usual one cannot watch ZeroMQ's descriptors
        self._thread = threading.Thread(target=self._loop.run_forever, name="dspark-link", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """From another thread, which waits for the result and still hears Ctrl-C. Raises RuntimeError after `close`."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        done = threading.Event()
        future.add_done_callback(lambda _: done.set())
        while not done.wait(0.1):
            if not self._thread.is_alive() and not future.done():
                work.close()
                raise RuntimeError("the link's loop has ended")
        return future.result()

    def call(self, function: Callable[..., object], *arguments: object) -> None:
        """From another thread, without waiting. Nothing happens after `close`."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, *arguments)

    def close(self) -> None:
        """Cancel all tasks, and let them clean up. A second call does nothing."""
        if self._loop.is_closed():
            return
        self.run(_cancel_others())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _cancel_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


def link_socket(context: zmq.Context[Any], kind: int, secret_key: bytes, *, ipv6: bool) -> zmq.Socket[bytes]:
    made: zmq.Socket[bytes] = context.socket(kind)
    made.curve_secretkey = secret_key
    made.ipv6 = ipv6
    made.linger = FAREWELL_MS
    made.sndhwm = QUEUE_MESSAGES
    made.maxmsgsize = FRAME_BYTES_MAX + 64
    made.handshake_ivl = 5000
    return made


class Line:
    """Calls `on_message` with the parts of each message. pyzmq's own way makes a future for each, on a round's path."""

    def __init__(self, socket: zmq.Socket[bytes], on_message: Callable[[list[zmq.Frame]], None]) -> None:
        self.socket = socket
        self._on_message = on_message
        self._loop = asyncio.get_running_loop()
        self._unwatch = system.watch_readable(self._loop, socket.fileno(), self._drain)
        self._loop.call_soon(self._drain)

    def send(self, *parts: bytes) -> bool:
        """False for a peer that is gone, or takes nothing."""
        try:
            for part in parts[:-1]:
                self.socket.send(part, _NOW | zmq.SNDMORE)
            self.socket.send(parts[-1], _NOW)
        except zmq.ZMQError:
            return False
        finally:
            self._loop.call_soon(self._drain)  # the descriptor tells only of changes, and a send may have swallowed one
        return True

    def _drain(self) -> None:
        for _ in range(_BURST):
            if self.socket.closed or not int(self.socket.get(_EVENTS)) & _READABLE:
                return
            try:
                self._on_message(self.socket.recv_multipart(_NOW, copy=False))
            except Exception:
                self._loop.call_soon(self._drain)  # the descriptor would not tell of the rest again
                raise
        self._loop.call_soon(self._drain)

    def close(self) -> None:
        if not self.socket.closed:
            self._unwatch()
            self.socket.close()
