"""A client for ``ucx://`` that runs UCX in a child process, the *proxy*, so that a crash or a hang stays there.

The protocol, its secret and its deadlines stay in the verifier. Frames cross in two *mailboxes*: one-way queues in
shared memory, which is called the *staging*. ``ucx_proxy_main`` is the child's program. One client has one proxy. If
that exits, hangs or announces a malformed message, ``poll`` raises :class:`ProxyLostError`, and the caller opens
another client. A proxy never outlives its verifier.

Invariants:

- No view of shared memory leaves this module. A frame is copied to private memory *before* it is validated, so nothing
  that a proxy writes later can alter it, and a torn copy fails its checksum.
- No memory passes from one proxy to the next, so it does not matter when a killed one really ends.
- Once the proxy has started, no call waits for it beyond a timeout. This process never loads UCX.

Neither process spins, because they may share a core. No page of the verifier is registered with the RDMA device, at the
price of one more copy in each direction.
"""

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Final

from .. import system
from ..buffers import Buffer, aligned, byte_view
from ..limits import PREFIX_BYTES
from ..placement import Place, PlacedFrame, Received
from .base import ProxyLostError, TransportError
from .bounds import LARGE_QUEUE_LIMITS
from .ucx_mailbox import CAPACITY_BYTES, CONTROL, Inbox, Outbox, create_mailbox
from .ucx_message import MESSAGE_BYTES, messages_of

logger = logging.getLogger(__name__)

PROXY_MODULE: Final = "dspark_proto.transports.ucx_proxy_main"

PROXY_START_S: Final = 60
PROXY_SILENCE_S: Final = 5
"""The watchdog kills a proxy that has sent neither a frame nor a heartbeat for so long."""

_GAP_MAX_S: Final = 1.0
"""The most that the time between two polls counts as silence. A paused container or VM stops both processes."""

_EXIT_WAIT_S: Final = 0.02
"""How long to wait for the exit status of a proxy that has closed its pipes, and for ``close`` to flush."""


class UcxProxyClient:
    """One link to a worker, through a proxy. Implements ``ClientTransport`` and ``HasBacklog``.

    The constructor waits until the proxy has opened UCX. It raises the :class:`TransportError` that ``open_client``
    has raised there, or OSError if no process can be started.
    """

    place: Place | None = None

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.trouble: str | None = None
        self._connection_id: int | None = None
        self._has_started = False
        self._is_dialing = False
        self._is_closed = False
        self._silence_s = 0.0
        self._polled_s = time.monotonic()
        self._private_memory = memoryview(system.anonymous_memory(CAPACITY_BYTES))
        self._private_bytes_used = 0
        with ExitStack() as cleanup:
            with ExitStack() as proxy_ends:
                outbox, proxy_inbox = create_mailbox(cleanup, proxy_ends)
                proxy_outbox, inbox = create_mailbox(proxy_ends, cleanup)
                self.process = _start_proxy(endpoint, [*proxy_inbox, *proxy_outbox])
            cleanup.callback(self.process.kill)
            self._outbox = Outbox(outbox)
            self._inbox = Inbox(inbox)
            self._wait_for_start()
            self._cleanup = cleanup.pop_all()

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send copies of ``frames`` in order, and return whether they were taken."""
        if not frames:
            return True
        if self._is_closed:
            return False
        until = time.monotonic() + timeout_ms / 1000
        views = [byte_view(frame) for frame in frames]
        backlog_bytes = LARGE_QUEUE_LIMITS.queue_bytes_max - sum(map(len, views))
        try:
            connection_id = self._connection_id or self._wait_for_connection(until)
            if connection_id is None or not self._outbox.drains_to(backlog_bytes, _remaining_ms(until)):
                return False
            return all(self._outbox.put(connection_id, message) for message in messages_of(views))
        except BrokenPipeError:  # the next `poll` reports it
            return False

    def drains_to(self, backlog_bytes: int, timeout_ms: int) -> bool:
        """Return whether the mailbox to the proxy shrinks to ``backlog_bytes`` within ``timeout_ms``."""
        try:
            return self._connection_id is None or self._outbox.drains_to(backlog_bytes, timeout_ms)
        except BrokenPipeError:
            return True

    def poll(self, timeout_ms: int) -> list[Received]:
        """Return the received frames, which are valid until the next call. Raises :class:`ProxyLostError`."""
        if self._is_closed:
            return []
        until = time.monotonic() + timeout_ms / 1000
        try:
            self._start_dialing()
            while True:
                if not self._inbox.messages:
                    self._inbox.fetch(min(_remaining_ms(until), 1000 * _GAP_MAX_S))
                self._run_watchdog()
                frames = self._take_frames()
                if frames or time.monotonic() >= until:
                    return frames
        except BrokenPipeError:
            raise self._give_up("exited", self._describe_exit()) from None
        except ValueError:
            raise self._give_up("corrupt", "wrote a corrupt message, and was killed") from None

    def close(self) -> None:
        """Kill the proxy and free the staging."""
        if self._is_closed:
            return
        self.drains_to(0, int(1000 * _EXIT_WAIT_S))  # the last frames free the worker's slots
        self._is_closed = True
        self._connection_id = None
        self._cleanup.close()
        del self._inbox, self._outbox, self._private_memory  # a stored traceback may keep this object alive

    def _wait_for_start(self) -> None:
        until = time.monotonic() + PROXY_START_S
        problem = f"has not started within {PROXY_START_S} s"
        try:
            while not self._has_started and time.monotonic() < until:
                self._inbox.fetch(_remaining_ms(until))
                self._take_control_messages()
        except BrokenPipeError:
            problem = f"{self._describe_exit()} while it started"
        if not self._has_started:
            raise TransportError(f"{self.endpoint}: the UCX proxy {problem}: see its lines above, and `dspark doctor`")

    def _start_dialing(self) -> None:
        """Tell the proxy, once, to connect to the worker."""
        if not self._is_dialing:
            self._is_dialing = self._outbox.put(CONTROL, [memoryview(b"dial")])

    def _wait_for_connection(self, until: float) -> int | None:
        self._start_dialing()
        while True:
            self._inbox.fetch(_remaining_ms(until))
            self._take_control_messages()
            if self._connection_id or time.monotonic() >= until:
                return self._connection_id

    def _take_control_messages(self) -> None:
        """Act on the control messages that come before the next frames."""
        messages = self._inbox.messages
        while messages and messages[0].connection_id == CONTROL:
            match json.loads(bytes(messages[0].frames[0])):
                case ["status", connection_id, trouble]:
                    self._has_started = True
                    self._connection_id = connection_id
                    self.trouble = trouble
                case ["log", level, text]:
                    logger.log(level, "%s", text)
                case ["error", text]:
                    raise TransportError(text)
            self._silence_s = 0.0
            self._inbox.release_oldest()

    def _take_frames(self) -> list[Received]:
        """Copy the fetched frames out of the shared staging."""
        frames: list[Received] = []
        self._private_bytes_used = 0
        self._take_control_messages()
        while self._inbox.messages:
            shared_frames = self._inbox.messages[0].frames
            if self.place is None or len(shared_frames[0]) <= MESSAGE_BYTES:
                frames += map(self._copy_to_private, shared_frames)
            elif frames:
                break  # `place` may be asked only when all earlier frames have been used
            else:
                frames.append(self._copy_into_place(shared_frames[0], self.place))
            self._inbox.release_oldest()
            self._take_control_messages()
        return frames

    def _copy_to_private(self, shared: memoryview) -> memoryview:
        start = self._private_bytes_used
        self._private_bytes_used += aligned(len(shared))
        copy = self._private_memory[start : start + len(shared)]
        copy[:] = shared
        return copy

    def _copy_into_place(self, shared: memoryview, place: Place) -> Received:
        """Copy a large frame's last body straight into its final buffer, which is private too. That saves a copy."""
        body = place(self._copy_to_private(shared[:PREFIX_BYTES]))
        if body is None or len(body) > len(shared) - PREFIX_BYTES:
            return self._copy_to_private(shared)
        head_bytes = len(shared) - len(body)
        body[:] = shared[head_bytes:]
        return PlacedFrame(self._copy_to_private(shared[:head_bytes]), body)

    def _run_watchdog(self) -> None:
        now = time.monotonic()
        gap_s = min(now - self._polled_s, _GAP_MAX_S)
        self._polled_s = now
        self._silence_s = 0.0 if self._inbox.messages else self._silence_s + gap_s
        if self._silence_s > PROXY_SILENCE_S:
            raise self._give_up("hung", f"was silent for {PROXY_SILENCE_S} s, and was killed")

    def _give_up(self, cause: str, problem: str) -> ProxyLostError:
        self._connection_id = None
        self.close()
        return ProxyLostError(cause, f"the UCX proxy (pid {self.process.pid}) {problem}")

    def _describe_exit(self) -> str:
        with suppress(subprocess.TimeoutExpired):
            status = self.process.wait(_EXIT_WAIT_S)
            if status < 0:
                return f"ended with signal {-status} ({signal.strsignal(-status)})"
            return f"ended with status {status}"
        return "ended"


def _remaining_ms(until: float) -> float:
    return (until - time.monotonic()) * 1000


def _start_proxy(endpoint: str, descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start a proxy from a thread that lives as long as the proxy does, and that reaps it.

    Linux sends the parent-death signal when the parent *thread* ends, and links are also opened by short-lived threads.
    ``multiprocessing`` is no option, because it refuses children to daemonic processes such as vLLM's workers.
    """
    command = [sys.executable, "-P", "-m", PROXY_MODULE, endpoint, str(os.getpid()), *map(str, descriptors)]
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, sys.path)),
        "CUDA_VISIBLE_DEVICES": "",  # the staging is host memory, and a CUDA context would take the target's VRAM
        "OPENBLAS_NUM_THREADS": "1",  # ucxx imports numpy, which would start a thread for each core
    }
    started: Future[subprocess.Popen[bytes]] = Future()

    def run() -> None:
        try:
            # Its own process group spares it the terminal's Ctrl-C, after which the verifier still finishes requests.
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, env=environment, pass_fds=descriptors, process_group=0
            )
        except Exception as error:
            started.set_exception(error)
        else:
            started.set_result(process)
            process.wait()

    threading.Thread(target=run, name="dspark-ucx-proxy", daemon=True).start()
    return started.result()
