"""The part of llama.cpp's RPC protocol that a proxy needs, as of the pinned release.

dspark's proxy (`proxy.py`) sits between llama.cpp's client and a server that computes offloaded layers. A *lender* is
such a server that dspark runs itself (`lender.py`).

A request is a command byte, the size of the body as a uint64, and the body. Some commands have a reply, which is its
size as a uint64 and then its bytes.

Commands, structures and flags keep the names that they have in ggml/src/ggml-rpc/ggml-rpc.cpp, without prefixes such as
`RPC_CMD_`. Compare them with that file when the pinned release changes.
"""

import math
import socket
import struct
from collections.abc import Iterator
from enum import IntEnum

import numpy as np

from dspark import system
from dspark_proto.buffers import Buffer

PROTO_VERSION = (10, 0, 2)
"""The major, minor and patch version in ggml-rpc.h.

Unlike llama.cpp, dspark requires the same patch version too. It changes with the list of ggml's operations, which
travel as numbers, so a server of another patch version could compute something else without an error.
"""
GRAPH_CACHE_MAX = 1024
"""The number of graphs of one device at which the client and the server forget them all."""
HASH_THRESHOLD = 10 << 20
"""The size in bytes above which llama.cpp's client tries SET_TENSOR_HASH before it sends a tensor."""
CONN_CAPS_SIZE = 24
NO_CONN_CAPS = bytes(CONN_CAPS_SIZE)
"""The `conn_caps` of a HELLO that offers no other transport. Otherwise both ends would switch to RDMA."""

SEND_TENSOR_HASH = 1
"""The flag in HELLO's reply that asks the client to try SET_TENSOR_HASH."""
CACHES_ANY_HASH = 0x80
"""A flag that dspark adds to HELLO's reply: the lender caches a tensor under whatever hash the client gives."""
IS_RAM = 0x40
"""A flag that dspark adds to HELLO's reply: the lender's device is its CPU with its RAM, and not a GPU."""

REQUEST_HEADER = struct.Struct("<BQ")
U32 = struct.Struct("<I")
U64 = struct.Struct("<Q")
U64_PAIR = struct.Struct("<QQ")
RPC_TENSOR = np.dtype(
    [
        ("id", "<u8"),
        ("type", "<u4"),
        ("buffer", "<u8"),
        ("ne", "<u4", 4),
        ("nb", "<u4", 4),
        ("op", "<u4"),
        ("op_params", "V64"),
        ("flags", "<i4"),
        ("src", "V80"),
        ("view_src", "<u8"),
        ("view_offs", "<u8"),
        ("data", "<u8"),
        ("name", "V64"),
        ("use_count", "<i4"),
    ]
)
"""The packed structure `rpc_tensor`. `ne` is the shape, and `nb` holds the strides in bytes."""
SET_TENSOR_HEADER_BYTES = RPC_TENSOR.itemsize + 1 + U64.size
"""The size of what precedes the data in SET_TENSOR: an `rpc_tensor`, `cache_flag` and `offset`."""

_TENSOR_BUFFER_OFFSET = 12
_TENSOR_DATA_OFFSET = 220
_GRAPH_KEY_BYTES = U32.size + U64.size
_GGML_TENSOR_FLAG_INPUT = 1
_GGML_TENSOR_FLAG_OUTPUT = 2
_GGML_TYPE_F32 = 0
_SMALL_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 20


class RpcCommand(IntEnum):
    """The values of `rpc_cmd`.

    COMM_INIT, COMM_ALLREDUCE and COMM_FREE are left out, so a lender refuses them. They would make servers open ports
    to each other.
    """

    ALLOC_BUFFER = 0
    GET_ALIGNMENT = 1
    GET_MAX_SIZE = 2
    BUFFER_GET_BASE = 3
    FREE_BUFFER = 4
    BUFFER_CLEAR = 5
    SET_TENSOR = 6
    SET_TENSOR_HASH = 7
    GET_TENSOR = 8
    COPY_TENSOR = 9
    GRAPH_COMPUTE = 10
    GET_DEVICE_MEMORY = 11
    INIT_TENSOR = 12
    GET_ALLOC_SIZE = 13
    HELLO = 14
    DEVICE_COUNT = 15
    GRAPH_RECOMPUTE = 16
    MEMSET_TENSOR = 17
    SET_TENSOR_2D = 18
    GET_TENSOR_2D = 19


_PLACEHOLDER_REPLIES: dict[int, bytes] = {
    RpcCommand.GET_ALIGNMENT: U64.pack(64),
    RpcCommand.GET_MAX_SIZE: U64.pack(1 << 62),
    RpcCommand.BUFFER_GET_BASE: U64.pack(1 << 20),
    RpcCommand.SET_TENSOR_HASH: b"\1",
    RpcCommand.COPY_TENSOR: b"\1",
    RpcCommand.GET_DEVICE_MEMORY: U64_PAIR.pack(1, 1),
    RpcCommand.GET_ALLOC_SIZE: U64.pack(0),
    RpcCommand.HELLO: bytes(4) + NO_CONN_CAPS,
    RpcCommand.DEVICE_COUNT: U32.pack(1),
}
COMMANDS = frozenset(RpcCommand)
COMMANDS_WITH_REPLY = frozenset(
    {*_PLACEHOLDER_REPLIES, RpcCommand.ALLOC_BUFFER, RpcCommand.GET_TENSOR, RpcCommand.GET_TENSOR_2D}
)


def reply_size(command: int, body: Buffer) -> int:
    """Return the size in bytes of the reply to a command in `COMMANDS_WITH_REPLY`."""
    if command == RpcCommand.GET_TENSOR:
        return requested_range(body)[2]
    if command == RpcCommand.GET_TENSOR_2D:
        return math.prod(U64_PAIR.unpack_from(body, RPC_TENSOR.itemsize + U64.size))  # size times n_copies
    return U64_PAIR.size if command == RpcCommand.ALLOC_BUFFER else len(_PLACEHOLDER_REPLIES[command])


def placeholder_reply(command: int, body: Buffer) -> bytes:
    """Return the reply of an imaginary server that accepts every request and computes only zeros."""
    if command == RpcCommand.ALLOC_BUFFER:
        return U64_PAIR.pack(1, *U64.unpack_from(body, U32.size))
    return _PLACEHOLDER_REPLIES.get(command) or bytes(reply_size(command, body))


def graph_key(body: Buffer) -> bytes:
    """Return the `device` and `uid` that the bodies of GRAPH_COMPUTE and GRAPH_RECOMPUTE begin with."""
    return bytes(body[:_GRAPH_KEY_BYTES])


def graph_device(body: Buffer) -> bytes:
    """Return the `device` that the bodies of GRAPH_COMPUTE and GRAPH_RECOMPUTE begin with."""
    return bytes(body[: U32.size])


def build_output_requests(graph: Buffer) -> list[bytes]:
    """Return the body of a GET_TENSOR for each contiguous fp32 output of a graph.

    `graph` is the body of a GRAPH_COMPUTE: `device`, `uid`, `n_nodes`, the node ids, `n_tensors` and the tensors.
    """
    (n_nodes,) = U32.unpack_from(graph, _GRAPH_KEY_BYTES)
    tensors_offset = _GRAPH_KEY_BYTES + U32.size + n_nodes * U64.size + U32.size
    tensors = np.frombuffer(graph, RPC_TENSOR, offset=tensors_offset)
    directions = tensors["flags"] & (_GGML_TENSOR_FLAG_INPUT | _GGML_TENSOR_FLAG_OUTPUT)
    requests = []
    for index in np.flatnonzero(directions == _GGML_TENSOR_FLAG_OUTPUT):
        tensor = tensors[index]
        *dense_strides, size = np.cumprod([4, *tensor["ne"].tolist()]).tolist()
        if size and tensor["buffer"] and tensor["type"] == _GGML_TYPE_F32 and tensor["nb"].tolist() == dense_strides:
            requests.append(tensor.tobytes() + U64_PAIR.pack(0, size))
    return requests


def requested_range(body: Buffer) -> tuple[int, int, int]:
    """Return the buffer, address and size that the body of a GET_TENSOR asks for."""
    (buffer,) = U64.unpack_from(body, _TENSOR_BUFFER_OFFSET)
    (data,) = U64.unpack_from(body, _TENSOR_DATA_OFFSET)
    offset, size = U64_PAIR.unpack_from(body, RPC_TENSOR.itemsize)
    return buffer, data + offset, size


def wait_readable(*sockets: socket.socket, timeout_s: float = 60.0) -> list[socket.socket]:
    """Wait until a socket has input or the time is up, and return the sockets that have input.

    This uses `poll`, because `select` refuses the high descriptors of a process with many clients.
    """
    poller = system.poll()
    for connection in sockets:
        poller.register(connection, system.POLLIN)
    ready = dict(poller.poll(1000 * timeout_s))
    return [connection for connection in sockets if connection.fileno() in ready]


class RpcChannel:
    """A blocking, buffered RPC connection.

    llama.cpp writes a request in four parts, so small writes are collected until `flush`. Every method may raise
    OSError, which includes the end of the connection.
    """

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.unread = memoryview(b"")
        """The bytes that have been received but not consumed. Polling the socket does not show them."""
        self._write_buffer = bytearray()
        if connected.family in (socket.AF_INET, socket.AF_INET6):
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def read_chunks(self, size: int) -> Iterator[Buffer]:
        """Yield the next `size` bytes in chunks, as they arrive."""
        while size:
            if not self.unread:
                self.unread = memoryview(self.socket.recv(min(max(size, _SMALL_BYTES), _CHUNK_BYTES)))
                if not self.unread:
                    raise ConnectionError("the connection has ended")
            chunk = self.unread[:size]
            self.unread = self.unread[size:]
            size -= len(chunk)
            yield chunk

    def read(self, size: int) -> bytes:
        return b"".join(self.read_chunks(size))

    def write(self, *parts: Buffer) -> None:
        for part in parts:
            if len(part) < _SMALL_BYTES and len(self._write_buffer) < _CHUNK_BYTES:
                self._write_buffer += part
            else:
                self.flush()
                self.socket.sendall(part)

    def flush(self) -> None:
        if self._write_buffer:
            buffered = self._write_buffer
            self._write_buffer = bytearray()
            self.socket.sendall(buffered)

    def send_request(self, command: int, body: Buffer = b"") -> None:
        self.write(REQUEST_HEADER.pack(command, len(body)), body)

    def send_reply(self, reply: Buffer) -> None:
        self.write(U64.pack(len(reply)), reply)
        self.flush()

    def read_reply(self, size: int) -> bytes:
        """Read the reply to the oldest unanswered request, which must have `size` bytes."""
        self.flush()
        if U64.unpack(self.read(U64.size)) != (size,):
            raise ConnectionError("it does not answer as llama.cpp's RPC server does")
        return self.read(size)

    def call(self, command: int, body: Buffer = b"") -> bytes:
        """Send a request, and wait for its reply."""
        self.send_request(command, body)
        return self.read_reply(reply_size(command, body))
