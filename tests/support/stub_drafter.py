"""A drafter without a model, for tests of the wire. It answers every STEP with rows that were prepared before."""

import multiprocessing
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from dspark.errors import UserError
from dspark_proto import (
    Buffer,
    Compatibility,
    DrafterConnection,
    Dtype,
    HelloParameters,
    HelloReceived,
    StepArrived,
    StepItem,
)
from dspark_proto.placement import Place
from dspark_proto.transports import ServerTransport, TransportError, open_server
from dspark_proto.transports.base import LARGE_SEND_BYTES, PeerFrame

DEPTH = 5
TAP_LAYERS = (10, 21, 32)
TAP_WIDTH = 4096
TOKEN = 7
"""Every drafted token; all mass of every row is on it."""


_POLL_MS = 200
_START_S = 60


@dataclass(frozen=True, slots=True)
class Layout:
    """What rows a reply has: `support` entries each; 0 is every value of the vocabulary."""

    name: str
    support: int
    vocab_size: int

    def parameters(self, epoch: int, slots: int) -> HelloParameters:
        """Either side's HELLO."""
        digest = bytes(32)
        compatibility = Compatibility(
            self.vocab_size, digest, "draft", "target", digest, TAP_LAYERS, Dtype.BF16, TAP_WIDTH
        )
        return HelloParameters(
            compatibility,
            epoch,
            max_slots=slots,
            max_depth=DEPTH,
            max_support=self.support or 1,
            max_in_flight=max(2, slots),
            step_deadline_ms=60_000,
            heartbeat_ms=60_000,
            dense_rows=not self.support,
        )

    def rows(self) -> dict[str, Any]:
        """Arguments of `DrafterConnection.reply`."""
        # Written, not only reserved: pages that nobody wrote are all the same one, which is always in the cache.
        q = np.full((DEPTH, self.support or self.vocab_size), 0.0, np.float32)
        ids = np.zeros((DEPTH, self.support), np.int32)
        if self.support:
            ids[:, 0] = TOKEN
            q[:, 0] = 1.0
        else:
            q[:, TOKEN] = 1.0
        entries = [1 if self.support else self.vocab_size] * DEPTH
        return {
            "tokens": [TOKEN] * DEPTH,
            "entries": entries,
            "ids": ids.data.cast("B") if self.support else b"",
            "q": q.data.cast("B"),
        }


class StubDrafter:
    """Answers every verifier's STEPs."""

    def __init__(self, layout: Layout, slots: int) -> None:
        self._parameters = layout.parameters(epoch=os.getpid(), slots=slots)
        self._rows: dict[str, Any] = layout.rows()
        self._peers: dict[bytes, DrafterConnection] = {}

    def step(self, server: ServerTransport) -> None:
        """Answer what has arrived."""
        for arrived in server.poll(_POLL_MS):
            drafter = self._peers.get(arrived.peer)
            if drafter is None:
                drafter = self._peers[arrived.peer] = DrafterConnection(self._parameters)
            now_ns = time.monotonic_ns()
            for event in drafter.receive(arrived.frame, now_ns):
                if isinstance(event, StepArrived):
                    self._reply(server, arrived.peer, drafter, event.items)
                elif isinstance(event, HelloReceived):
                    server.send(arrived.peer, [drafter.accept(now_ns)])
            server.send(arrived.peer, drafter.frames_to_send())

    def _reply(
        self, server: ServerTransport, peer: bytes, drafter: DrafterConnection, items: tuple[StepItem, ...]
    ) -> None:
        """Answer all items of a STEP in one send, and large replies while they are made, as the worker does."""
        frames: list[Buffer] = []
        waiting_bytes = 0
        for item in items:
            is_large = False
            for frame in drafter.stream_reply(item, **self._rows, draft_us=0):
                frames.append(frame)
                waiting_bytes += len(frame)
                is_large = is_large or waiting_bytes >= LARGE_SEND_BYTES
                if is_large:
                    self._send(server, peer, frames)
                    frames = []
                    waiting_bytes = 0
        self._send(server, peer, frames)

    @staticmethod
    def _send(server: ServerTransport, peer: bytes, frames: list[Buffer]) -> None:
        while not server.send(peer, frames, _POLL_MS):
            server.poll(0)


class MemoryServer:
    """The worker's end of a link without a socket; see `MemoryClient`. Implements `ServerTransport`."""

    endpoint = "memory"

    def __init__(self) -> None:
        self.up: list[Buffer] = []
        self.down: list[Buffer] = []

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        self.down += frames
        return True

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        arrived = self.up
        self.up = []
        return [PeerFrame(b"verifier", memoryview(frame)) for frame in arrived]

    def close(self) -> None:
        """Nothing is held."""


class MemoryClient:
    """A link to a stub in this thread, which answers inside `poll`: what is left is the protocol's own work.

    Frames are not copied: each end is done with them before the other one writes there again. Implements
    `ClientTransport`.
    """

    place: Place | None = None

    def __init__(self, layout: Layout, slots: int) -> None:
        self._stub = StubDrafter(layout, slots)
        self._server = MemoryServer()

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        self._server.up += frames
        return True

    def poll(self, timeout_ms: int) -> list[memoryview]:
        self._stub.step(self._server)
        arrived = self._server.down
        self._server.down = []
        return [memoryview(frame) for frame in arrived]

    def close(self) -> None:
        """Nothing is held."""


def _run_stub(layout: Layout, slots: int, scheme: str, tell: Connection) -> None:
    _end_with_parent()
    try:
        server = open_server(f"{scheme}://127.0.0.1:0")
    except TransportError as error:
        tell.send(UserError(str(error)))
        return
    stub = StubDrafter(layout, slots)
    tell.send(server.endpoint)
    while True:
        stub.step(server)


def _end_with_parent() -> None:
    """A thread that ends this process when its parent is gone, however it went."""
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(0.5)
        os._exit(0)

    threading.Thread(target=watch, daemon=True).start()


@contextmanager
def stub_process(layout: Layout, slots: int, scheme: str) -> Iterator[str]:
    """Run a stub drafter in a fresh interpreter, and yield its endpoint. Raises UserError."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_run_stub, args=(layout, slots, scheme, theirs), daemon=True)
    process.start()
    theirs.close()  # so that the pipe ends if the process dies
    try:
        yield _receive_address(ours)
    finally:
        process.kill()
        process.join()


def _receive_address(pipe: Connection) -> str:
    """Wait for the address of a peer process, or raise the error that it sends instead."""
    if not pipe.poll(_START_S):
        raise UserError(f"the stub drafter did not listen within {_START_S} s")
    try:
        answer: str | UserError = pipe.recv()
    except EOFError:
        raise UserError("the stub drafter ended before it listened: see its lines above") from None
    if isinstance(answer, UserError):
        raise answer
    return answer
