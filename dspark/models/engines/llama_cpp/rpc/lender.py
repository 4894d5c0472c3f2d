"""Lends this machine's GPUs or memory: each stream gets an RPC server of its own, which ends with it.

Requests pass through here, so that the server is offered no RDMA, opens no port to other servers, and tells the memory
that is really free, and so that weights stay on the disk.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dspark import system
from dspark.models.engines.device import RAM
from dspark.models.engines.llama_cpp.rpc import child, wire
from dspark.models.engines.llama_cpp.rpc.shelf import Shelf
from dspark.models.engines.llama_cpp.rpc.wire import Channel, Command
from dspark.process import host_memory

logger = logging.getLogger(__name__)

_PIECE = 1 << 20


@dataclass(frozen=True, slots=True)
class Lending:
    """device: `cpu` lends memory also beside a GPU. folder, most_bytes: of the weights that are kept."""

    threads: int
    folder: Path
    most_bytes: int
    device: str = "auto"


class Lender:
    """It serves one stream at a time. A new one ends the one before, whose host may be gone without a word."""

    def __init__(self, lending: Lending) -> None:
        self._lending = lending
        self._last: tuple[list[socket.socket], threading.Thread] | None = None
        """The stream, and then the connection to its server too, which may hang in a pass."""

    def connect(self) -> socket.socket:
        """The other end of a new stream, at once."""
        near, far = socket.socketpair()
        self.take(far)
        return near

    def take(self, stream: socket.socket) -> None:
        ends = [stream]
        thread = threading.Thread(target=self._serve, args=(ends, self._hang_up()), name="dspark-lend", daemon=True)
        self._last = ends, thread
        thread.start()

    def close(self) -> None:
        """The server ends with this process at the latest."""
        if thread := self._hang_up():
            thread.join(5)

    def _hang_up(self) -> threading.Thread | None:
        if self._last is None:
            return None
        for end in self._last[0]:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        return self._last[1]

    def _serve(self, ends: list[socket.socket], before: threading.Thread | None) -> None:
        with ends[0] as stream:
            if before is not None:  # its memory would count as taken
                before.join()
            try:
                with _server(self._lending) as (connected, is_ram):
                    ends.append(connected)
                    logger.info("lending this machine's %s", "memory" if is_ram else "GPU")
                    _Passage(Channel(stream), Channel(connected), is_ram, self._shelf()).run()
            except OSError as error:
                logger.error("lending has failed: %s", error)
            else:
                logger.info("the other machine has given the memory back")

    def _shelf(self) -> Shelf | None:
        try:
            shelf = Shelf(self._lending.folder, self._lending.most_bytes)
        except OSError as error:
            logger.warning("no weights are kept in %s: %s", self._lending.folder, error.strerror)
            return None
        return shelf if self._lending.most_bytes else None


@contextmanager
def _server(lending: Lending) -> Iterator[tuple[socket.socket, bool]]:
    """The one connection to a new child, and whether that lends memory and no GPU. Raises OSError."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = probe.getsockname()
    command = [sys.executable, "-P", "-m", child.__name__, str(address[1]), str(lending.threads), lending.device]
    # A pass on the CPU is quicker without page walks.
    variables = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1", **os.environ, "GGML_RPC_NO_RDMA": "1"}
    with system.Child(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=variables) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            said = kind = process.stdout.readline().strip()
            while kind in ("gpu", RAM) and process.poll() is None:
                with socket.socket() as connected:
                    if connected.connect_ex(address):
                        time.sleep(0.02)
                        continue
                    print("{}:{}".format(*connected.getsockname()), file=process.stdin, flush=True)
                    # Until the child says so, another user's program may have that port.
                    if (said := process.stdout.readline().strip()) == child.ADMITTED:
                        yield connected, kind == RAM
                        return
                    break
            else:
                said = process.stdout.read().strip() or said
            raise OSError(f"llama.cpp's RPC server has not started ({said or 'it gives no reason'})")
        finally:
            process.kill()


class _Passage:
    def __init__(self, host: Channel, server: Channel, is_ram: bool, shelf: Shelf | None) -> None:
        self._host = host
        self._server = server
        self._is_ram = is_ram
        self._shelf = shelf
        self._missed: bytes | None = None

    def run(self) -> None:
        """Until the host ends the stream between two requests. Raises OSError."""
        host = self._host
        server = self._server
        while True:
            if not host.ahead:
                server.flush()
                if not self._has_request():
                    return
            command, size = wire.HEAD.unpack(host.read(wire.HEAD.size))
            if command not in wire.COMMANDS or (command in wire.ANSWERED and size > _PIECE):
                raise OSError(f"the other machine has sent command {command} of {size} bytes, which no lender takes")
            if command == Command.SET_BY_HASH:
                host.answer(bytes([self._set_from_disk(host.read(size))]))
            elif command in wire.ANSWERED:
                self._answer(command, host.read(size))
            else:
                self._pass_on(command, size)

    def _has_request(self) -> bool:
        """A server that dies between passes ends the stream at once."""
        while not (ready := wire.readable(self._host.socket, self._server.socket)):
            pass
        if self._host.socket not in ready:
            raise OSError("llama.cpp's RPC server has ended")
        return bool(self._host.socket.recv(1, socket.MSG_PEEK))

    def _answer(self, command: int, body: bytes) -> None:
        if command == Command.HELLO:
            flags = wire.IS_RAM * self._is_ram | (wire.ASKS_HASHES | wire.KEEPS_ANY) * (self._shelf is not None)
            self._host.answer(self._server.ask(command, wire.NO_RDMA)[:3] + bytes([flags]) + wire.NO_RDMA)
        elif command == Command.MEMORY and self._is_ram:  # llama.cpp calls all of it free
            self._host.answer(wire.PAIR.pack(host_memory.free_bytes(), host_memory.free_bytes(steady=True)))
        else:
            self._server.request(command, body)
            self._server.flush()
            self._host.write(head := self._server.read(wire.SIZE.size))
            for piece in self._server.pieces(*wire.SIZE.unpack(head)):
                self._host.write(piece)
            self._host.flush()

    def _pass_on(self, command: int, size: int) -> None:
        self._server.write(wire.HEAD.pack(command, size))
        pieces = self._host.pieces(size)
        name = self._missed
        self._missed = None
        if command == Command.SET and name and self._shelf and size > wire.PLACE_BYTES:
            self._server.write(place := self._host.read(wire.PLACE_BYTES))
            pieces = self._host.pieces(size := size - wire.PLACE_BYTES)
            if place[wire.TENSOR.itemsize]:
                pieces = self._shelf.keeping(name, size, pieces)
        for piece in pieces:
            self._server.write(piece)

    def _set_from_disk(self, body: bytes) -> bool:
        tensor = body[:-16]
        offset = body[-16:-8]
        name = body[-8:]
        if self._shelf is None or (file := self._shelf.open(name)) is None:
            self._missed = name
            return False
        with file:
            size = wire.PLACE_BYTES + os.fstat(file.fileno()).st_size
            self._server.write(wire.HEAD.pack(Command.SET, size), tensor, b"\0", offset)
            for piece in iter(partial(file.read, _PIECE), b""):
                self._server.write(piece)
        return True
