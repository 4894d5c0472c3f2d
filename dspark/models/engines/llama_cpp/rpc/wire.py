"""As much of llama.cpp's RPC protocol as is needed to pass it on. It is that of the pinned release.

A request is a command's byte, the size of its body, and the body. Some commands have a reply: its size, and its bytes.
"""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Iterator
from enum import IntEnum

import numpy as np

from dspark import system
from dspark_proto.buffers import Buffer

VERSION = (10, 0)
HEAD, SIZE, PAIR, NUMBER = map(struct.Struct, ("<BQ", "<Q", "<QQ", "<I"))
NO_RDMA = bytes(24)
"""What an end says in HELLO of other ways to reach it. With any, both would leave this connection for RDMA."""
ASKS_HASHES, KEEPS_ANY, IS_RAM = 1, 0x80, 0x40
"""Flags of HELLO's reply. The last two are a lender's: it keeps weights under any name, and its device is no GPU."""
TENSOR = np.dtype(
    [
        *(("id", "<u8"), ("type", "<u4"), ("buffer", "<u8"), ("shape", "<u4", 4), ("strides", "<u4", 4)),
        *(("op", "<u4"), ("parameters", "V64"), ("flags", "<i4"), ("sources", "V96"), ("data", "<u8"), ("rest", "V68")),
    ]
)
PLACE_BYTES = TENSOR.itemsize + 9
"""What stands before the data of a SET: the tensor, whether to keep the data, and an offset."""
_SMALL = 1 << 16
_PIECE = 1 << 20
_INPUT = 1
_OUTPUT = 2
_F32 = 0


class Command(IntEnum):
    ALLOCATE, ALIGNMENT, MOST_BYTES, BASE, FREE, CLEAR, SET, SET_BY_HASH, GET, COPY, COMPUTE, MEMORY = range(12)
    INITIALISE, NEEDED_BYTES, HELLO, DEVICES, COMPUTE_AGAIN, FILL, SET_ROWS, GET_ROWS = range(12, 20)
    # Those behind these have servers open ports to each other.


_BLANKS: dict[int, bytes] = {
    Command.ALIGNMENT: SIZE.pack(64),
    Command.MOST_BYTES: SIZE.pack(1 << 62),
    Command.BASE: SIZE.pack(1 << 20),
    Command.SET_BY_HASH: b"\1",
    Command.COPY: b"\1",
    Command.MEMORY: PAIR.pack(1, 1),
    Command.NEEDED_BYTES: SIZE.pack(0),
    Command.HELLO: bytes(4) + NO_RDMA,
    Command.DEVICES: NUMBER.pack(1),
}
COMMANDS = frozenset(Command)
ANSWERED = frozenset({*_BLANKS, Command.ALLOCATE, Command.GET, Command.GET_ROWS})


def reply_size(command: int, body: Buffer) -> int:
    """Of a command in `ANSWERED`."""
    if command == Command.GET:
        return span(body)[2]
    if command == Command.GET_ROWS:
        return math.prod(PAIR.unpack_from(body, TENSOR.itemsize + 8))
    return PAIR.size if command == Command.ALLOCATE else len(_BLANKS[command])


def blank_reply(command: int, body: Buffer) -> bytes:
    """What a server would say that takes everything, and computes only zeros."""
    if command == Command.ALLOCATE:
        return PAIR.pack(1, *SIZE.unpack_from(body, NUMBER.size))
    return _BLANKS.get(command) or bytes(reply_size(command, body))


def graph_name(body: Buffer) -> bytes:
    """The device and the graph's number, with which COMPUTE and COMPUTE_AGAIN begin."""
    return bytes(body[:12])


def results_of(graph: Buffer) -> list[bytes]:
    """For each result of a COMPUTE, the body of a GET for all of it."""
    (nodes,) = NUMBER.unpack_from(graph, 12)
    tensors = np.frombuffer(graph, TENSOR, offset=20 + 8 * nodes)
    found = []
    for index in np.flatnonzero(tensors["flags"] & (_INPUT | _OUTPUT) == _OUTPUT):
        one = tensors[index]
        *strides, size = np.cumprod([4, *one["shape"].tolist()]).tolist()
        if size and one["buffer"] and one["type"] == _F32 and one["strides"].tolist() == strides:
            found.append(one.tobytes() + PAIR.pack(0, size))
    return found


def span(get: Buffer) -> tuple[int, int, int]:
    """The buffer, address and size that the body of a GET asks for."""
    (buffer,), (data,) = (SIZE.unpack_from(get, at) for at in (12, 220))
    offset, size = PAIR.unpack_from(get, TENSOR.itemsize)
    return buffer, data + offset, size


def readable(*sockets: socket.socket, timeout_s: float = 60.0) -> list[socket.socket]:
    """Those with input. `select` would refuse the descriptors of a process that has many clients."""
    watch = system.poll()
    for one in sockets:
        watch.register(one, system.POLLIN)
    ready = dict(watch.poll(1000 * timeout_s))
    return [one for one in sockets if one.fileno() in ready]


class Channel:
    """A blocking connection. llama.cpp writes a request in four parts, so small writes wait for `flush`.

    Every method raises OSError, also at the connection's end.
    """

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.ahead = memoryview(b"")
        self._held = bytearray()
        if connected.family in (socket.AF_INET, socket.AF_INET6):
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def pieces(self, size: int) -> Iterator[Buffer]:
        """So many bytes, as they come."""
        while size:
            if not self.ahead:
                self.ahead = memoryview(self.socket.recv(min(max(size, _SMALL), _PIECE)))
                if not self.ahead:
                    raise ConnectionError("the connection has ended")
            piece = self.ahead[:size]
            self.ahead = self.ahead[size:]
            size -= len(piece)
            yield piece

    def read(self, size: int) -> bytes:
        return b"".join(self.pieces(size))

    def write(self, *parts: Buffer) -> None:
        for part in parts:
            if len(part) < _SMALL and len(self._held) < _PIECE:
                self._held += part
            else:
                self.flush()
                self.socket.sendall(part)

    def flush(self) -> None:
        if self._held:
            held = self._held
            self._held = bytearray()
            self.socket.sendall(held)

    def request(self, command: int, body: Buffer = b"") -> None:
        self.write(HEAD.pack(command, len(body)), body)

    def answer(self, reply: Buffer) -> None:
        self.write(SIZE.pack(len(reply)), reply)
        self.flush()

    def reply(self, size: int) -> bytes:
        """To the oldest request that has none yet."""
        self.flush()
        if SIZE.unpack(self.read(SIZE.size)) != (size,):
            raise ConnectionError("it does not answer as llama.cpp's RPC server does")
        return self.read(size)

    def ask(self, command: int, body: Buffer = b"") -> bytes:
        self.request(command, body)
        return self.reply(reply_size(command, body))
