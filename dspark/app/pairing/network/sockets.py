"""Runs ZeroMQ sockets on an asyncio event loop in a background thread.

They carry the encrypted *links* between a server and its paired machines. BYE is the last message of a link.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import zmq

from dspark import system
from dspark_proto.join.messages import FRAME_BYTES_MAX

MAX_QUEUED_MESSAGES = 1 << 16
"""The send queue's limit. Flow control keeps an honest peer below it, so a full queue means that nothing is read."""
LINGER_MS = 300
"""How long a closed socket keeps sending, so that its BYE reaches the peer."""
_MAX_MESSAGES_PER_DRAIN = 64
"""The number of messages after which a busy socket yields to the event loop."""
_RECONNECT_INTERVAL_MS = 10**9
"""An interval so long that ZeroMQ never reconnects. Disabling it instead would drop unread messages such as a BYE."""

# Plain integers are faster than pyzmq's enums, and these are used for every message.
_NOBLOCK = int(zmq.NOBLOCK)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)


class LoopThread:
    """An event loop in a separate thread, which owns the links and their sockets."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()  # Windows' default loop cannot watch ZeroMQ's descriptors
        self._thread = threading.Thread(target=self._loop.run_forever, name="dspark-link", daemon=True)
        self._thread.start()

    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run `coroutine` from another thread, and wait for its result. Raises RuntimeError after `close`.

        It waits in short intervals, so that Ctrl-C can interrupt it.
        """
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        done = threading.Event()
        future.add_done_callback(lambda _: done.set())
        while not done.wait(0.1):
            if not self._thread.is_alive() and not future.done():
                coroutine.close()
                raise RuntimeError("the link's loop has ended")
        return future.result()

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Schedule a call from another thread, without waiting for it. Nothing happens after `close`."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, *arguments)

    def close(self) -> None:
        """Cancel all tasks, and let them clean up. A second call does nothing."""
        if self._loop.is_closed():
            return
        self.run(_cancel_other_tasks())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _cancel_other_tasks() -> None:
    other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in other_tasks:
        task.cancel()
    await asyncio.gather(*other_tasks, return_exceptions=True)


def create_link_socket(context: zmq.Context[Any], secret_key: bytes) -> zmq.Socket[bytes]:
    """Create a socket with the options that both ends of a link share."""
    socket: zmq.Socket[bytes] = context.socket(zmq.DEALER)
    socket.curve_secretkey = secret_key
    socket.linger = LINGER_MS
    socket.sndhwm = MAX_QUEUED_MESSAGES
    socket.maxmsgsize = FRAME_BYTES_MAX + 64  # for the sequence number and the overhead of CURVE, ZeroMQ's encryption
    socket.handshake_ivl = 5000  # the handshake's timeout in ms
    socket.reconnect_ivl = _RECONNECT_INTERVAL_MS
    return socket


class CallbackSocket:
    """A ZeroMQ socket that calls `on_message` with the parts of each message that it receives.

    It replaces `zmq.asyncio`, which creates a future per message and would add that cost to every draft round.

    ZeroMQ's file descriptor is edge-triggered. So another `drain` is scheduled wherever messages may be left unread.
    """

    def __init__(self, socket: zmq.Socket[bytes], on_message: Callable[[list[zmq.Frame]], None]) -> None:
        self.socket = socket
        self._on_message = on_message
        self._loop = asyncio.get_running_loop()
        self._unwatch = system.watch_readable(self._loop, socket.fileno(), self.drain)
        self._loop.call_soon(self.drain)

    def send(self, *parts: bytes) -> bool:
        """Send a message without blocking. Return False if the peer is gone or its queue is full."""
        try:
            for part in parts[:-1]:
                self.socket.send(part, _NOBLOCK | zmq.SNDMORE)
            self.socket.send(parts[-1], _NOBLOCK)
        except zmq.ZMQError:
            return False
        finally:
            self._loop.call_soon(self.drain)  # a send may consume the notification of an incoming message
        return True

    def drain(self, max_messages: int = _MAX_MESSAGES_PER_DRAIN) -> None:
        """Handle the messages that have arrived."""
        for _ in range(max_messages):
            if self.socket.closed or not int(self.socket.get(_EVENTS)) & _POLLIN:
                return
            try:
                self._on_message(self.socket.recv_multipart(_NOBLOCK, copy=False))
            except Exception:
                self._loop.call_soon(self.drain)  # the remaining messages get no new notification
                raise
        self._loop.call_soon(self.drain)

    def close(self) -> None:
        if not self.socket.closed:
            self._unwatch()
            self.socket.close()
