"""A proxy on a loopback port of this process, between llama.cpp's RPC client and one server.

The server computes offloaded layers. It is a plain ggml-rpc-server, or a *lender*: a machine that runs `dspark join
--lend`, and caches weights on its disk. Names in capitals are commands of llama.cpp's RPC protocol.

Connected directly, the client would abort the process when its server is lost, wait one round trip for each output of a
pass, and offer the server RDMA. The proxy answers for a lost server with placeholders, fetches all outputs of a graph
together, and hides the offer. It also bounds the graphs that the server keeps, and the time that it may hang.

Invariant: `loss_reason` is set before the client gets a placeholder for a lost server's reply. So results are valid if
`check` passes after they have been read.
"""

import hashlib
import math
import socket
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property

import psutil

from dspark.errors import GroupBrokenError
from dspark.models.engines.device import RAM, RPC, EngineDevice
from dspark.models.engines.llama_cpp.rpc import bandwidth, wire
from dspark.models.engines.llama_cpp.rpc.graph_cache import GraphCache
from dspark.models.engines.llama_cpp.rpc.wire import RpcChannel, RpcCommand
from dspark.models.engines.llama_cpp.setup import MAX_DEVICES
from dspark_proto.buffers import Buffer

HELLO_TIMEOUT_S = 60.0
"""The time that a lender has to answer HELLO. It first starts its server, which may have to initialise a GPU."""
REPLY_TIMEOUT_S = 600.0
"""The time after which a server that neither replies nor reads counts as lost. A CPU may prefill for minutes."""
HASHED_SIZES = range(1 << 16, wire.HASH_THRESHOLD + 1)
"""The sizes of the weights for which the proxy tries SET_TENSOR_HASH. The client does that itself for larger ones."""
_POLL_INTERVAL_S = 0.2
_READ_ONLY_COMMANDS = frozenset(
    {RpcCommand.GET_TENSOR, RpcCommand.GET_TENSOR_2D, RpcCommand.GET_DEVICE_MEMORY, RpcCommand.GET_ALLOC_SIZE}
)


class RpcProxy:
    """The proxy for one RPC server. It owns `server_socket`, and serves the client from a thread.

    `title` names the server in error messages. The constructor raises OSError if the handshake fails.
    """

    def __init__(
        self, name: str, title: str, server_socket: socket.socket, hello_timeout_s: float = HELLO_TIMEOUT_S
    ) -> None:
        self.name = name
        self.title = title
        self.is_loading = False
        """Whether a model is being loaded, so that SET_TENSOR carries weights."""
        self.sent_bytes = 0
        self.loss_reason: str | None = None
        """The error message, once the server is lost or the proxy is closed."""
        self.on_loss: Callable[[str], None] = lambda reason: None
        """The callback that gets that message when the server is lost. It is called once, in the proxy's thread."""
        self._server = RpcChannel(server_socket)
        self._is_closed = False
        self._graphs_by_device: defaultdict[bytes, GraphCache] = defaultdict(lambda: GraphCache(self._server))
        self._unfetched_outputs: dict[bytes, list[bytes]] = {}
        """The requests for the outputs of each device's last graph, until the client asks for an output."""
        self._prefetched: dict[tuple[int, int, int], bytes] = {}  # by (buffer, address, size)
        try:
            server_socket.settimeout(hello_timeout_s)
            self._server_hello, self.devices = self._handshake()
            self._server_flags = self._server_hello[3]  # after three bytes of version
            server_socket.settimeout(REPLY_TIMEOUT_S)
            self._listener = socket.create_server(("127.0.0.1", 0))
        except BaseException:
            server_socket.close()
            raise
        self.endpoint = "{}:{}".format(*self._listener.getsockname())
        threading.Thread(target=self._run, name="dspark-rpc", daemon=True).start()

    @cached_property
    def seconds_per_byte(self) -> float:
        """The link's measured transfer time. Read it before a load, since the proxy serves one client at a time."""
        with suppress(OSError), socket.create_connection(self._listener.getsockname(), HELLO_TIMEOUT_S) as connected:
            return bandwidth.measure_seconds_per_byte(RpcChannel(connected))
        return math.inf

    def check(self) -> None:
        """Raise GroupBrokenError if the client may have received a placeholder instead of a result."""
        if self.loss_reason:
            raise GroupBrokenError(self.loss_reason)

    def close(self) -> None:
        """Disconnect, which frees the server's memory. A client that is still connected gets placeholders."""
        self.loss_reason = self.loss_reason or f"{self.title} is closed"
        self._is_closed = True
        with suppress(OSError):
            self._server.socket.shutdown(socket.SHUT_RDWR)

    def _handshake(self) -> tuple[bytes, list[EngineDevice]]:
        """Check the server's version. Return the version and flag bytes of its HELLO, and its devices."""
        hello = self._server.call(RpcCommand.HELLO, wire.NO_CONN_CAPS)[:4]
        *version, flags = hello
        if tuple(version) != wire.PROTO_VERSION:
            remote_version, local_version = ("{}.{}.{}".format(*numbers) for numbers in (version, wire.PROTO_VERSION))
            raise ConnectionError(
                f"it speaks version {remote_version} of RPC, and this llama.cpp {local_version}: install the same"
            )
        (device_count,) = wire.U32.unpack(self._server.call(RpcCommand.DEVICE_COUNT))
        devices = []
        if not 0 < device_count <= MAX_DEVICES:
            raise ConnectionError(f"it has {device_count} devices")
        for number in range(device_count):
            reply = self._server.call(RpcCommand.GET_DEVICE_MEMORY, wire.U32.pack(number))
            free_bytes, total_bytes = wire.U64_PAIR.unpack(reply)
            name = self.name if device_count == 1 else f"{self.name}/{number}"
            kind = RAM if flags & wire.IS_RAM else "gpu"
            devices.append(EngineDevice(name, self.name, kind, free_bytes, total_bytes, RPC))
        return hello, devices

    def _run(self) -> None:
        """Serve the client's connections, one after the other, until the proxy is closed.

        The client reconnects for each query until it has allocated memory. The server sees a single connection.
        """
        with self._listener, self._server.socket:
            while not self._is_closed:
                if self._has_input(self._listener, _POLL_INTERVAL_S):
                    with suppress(OSError, psutil.Error), self._listener.accept()[0] as connected:
                        if _is_from_this_process(connected):
                            self._serve(RpcChannel(connected))

    def _has_input(self, local_socket: socket.socket, timeout_s: float = 60.0) -> bool:
        """Wait for input on `local_socket`, and return whether there is some.

        The server is watched meanwhile. It never sends anything unasked, so input from it means that it is lost.
        """
        watched_sockets = [local_socket] if self.loss_reason else [local_socket, self._server.socket]
        ready = wire.wait_readable(*watched_sockets, timeout_s=timeout_s)
        if self._server.socket in ready:
            self._unless_lost(self._server.read, 1)
            self._mark_lost("it has sent data without a request")
        return local_socket in ready

    def _serve(self, client: RpcChannel) -> None:
        """Handle the requests of one connection. Its end raises OSError."""
        while True:
            if not (client.unread or self._has_input(client.socket)):
                continue
            command, size = wire.REQUEST_HEADER.unpack(client.read(wire.REQUEST_HEADER.size))
            if command not in _READ_ONLY_COMMANDS:
                self._prefetched.clear()
            if command == RpcCommand.SET_TENSOR:
                self._forward_set_tensor(client, size)
            elif command in wire.COMMANDS_WITH_REPLY:
                client.send_reply(self._fetch_reply(command, client.read(size)))
            else:
                self._forward(command, client.read(size))

    def _forward_set_tensor(self, client: RpcChannel, size: int) -> None:
        """Forward a SET_TENSOR, unless it carries weights that the lender has on its disk.

        The request is not flushed, so that the inputs of a pass travel together with their graph.
        """
        header = client.read(wire.SET_TENSOR_HEADER_BYTES)
        size -= wire.SET_TENSOR_HEADER_BYTES
        chunks = client.read_chunks(size)
        if self.is_loading and self._server_flags & wire.CACHES_ANY_HASH and size in HASHED_SIZES:
            tensor = header[: wire.RPC_TENSOR.itemsize]
            offset = header[-8:]
            data = client.read(size)
            tensor_hash = hashlib.sha256(data).digest()[:8]
            if self._fetch_reply(RpcCommand.SET_TENSOR_HASH, tensor + offset + tensor_hash) == b"\1":
                return
            header = tensor + b"\1" + offset  # `cache_flag` asks the lender to store the data
            chunks = iter([data])
        request_header = wire.REQUEST_HEADER.pack(RpcCommand.SET_TENSOR, len(header) + size)
        self._unless_lost(self._server.write, request_header, header)
        for chunk in chunks:
            self._unless_lost(self._server.write, chunk)
        self.sent_bytes += size

    def _forward(self, command: int, body: bytes) -> None:
        """Forward a request that has no reply, and keep track of the outputs that can be prefetched."""
        if command in (RpcCommand.GRAPH_COMPUTE, RpcCommand.GRAPH_RECOMPUTE):
            device = wire.graph_device(body)
            graphs = self._graphs_by_device[device]
            forward = graphs.compute if command == RpcCommand.GRAPH_COMPUTE else graphs.recompute
            self._unfetched_outputs[device] = self._unless_lost(forward, body) or []
            return
        self._unless_lost(self._server.send_request, command, body)
        self._unless_lost(self._server.flush)
        if command == RpcCommand.FREE_BUFFER:
            for graphs in self._graphs_by_device.values():
                graphs.on_free_buffer()
            self._unfetched_outputs.clear()

    def _fetch_reply(self, command: int, body: bytes) -> Buffer:
        """Return the reply to a request. The server is asked only if the reply is not known here."""
        if command == RpcCommand.HELLO:
            return self._server_hello + wire.NO_CONN_CAPS
        if command == RpcCommand.GET_ALLOC_SIZE and self._server_flags & wire.IS_RAM:
            return wire.placeholder_reply(command, body)  # the client asks for each new shape, but a CPU pads no tensor
        if command == RpcCommand.GET_TENSOR:
            reply = self._unless_lost(self._get_tensor, body)
        else:
            reply = self._unless_lost(self._server.call, command, body)
        return wire.placeholder_reply(command, body) if reply is None else reply

    def _get_tensor(self, body: bytes) -> bytes:
        """Return the data of a GET_TENSOR.

        The first GET_TENSOR after a graph fetches all of the graph's outputs, such as logits, in one round trip.
        """
        requested_range = wire.requested_range(body)
        if requested_range not in self._prefetched:
            requests = {
                wire.requested_range(request): request
                for outputs in self._unfetched_outputs.values()
                for request in outputs
            }
            requests[requested_range] = body
            self._unfetched_outputs.clear()
            for request in requests.values():
                self._server.send_request(RpcCommand.GET_TENSOR, request)
            for buffer, address, size in requests:
                self._prefetched[buffer, address, size] = self._server.read_reply(size)
        return self._prefetched.pop(requested_range)

    def _unless_lost[Result](self, call: Callable[..., Result], *arguments: object) -> Result | None:
        """Call a function that talks to the server. Return None if the server is lost, before or during the call."""
        try:
            return None if self.loss_reason else call(*arguments)
        except OSError as error:
            is_hanging = isinstance(error, TimeoutError) and error.errno is None  # TCP's own timeout has a number
            reason = f"it has not answered for {REPLY_TIMEOUT_S:g} s" if is_hanging else error.strerror
            self._mark_lost(reason or str(error))
            return None

    def _mark_lost(self, reason: str) -> None:
        if not self.loss_reason:
            self.loss_reason = f"{self.title} is lost ({reason})"
            self.on_loss(self.loss_reason)


def _is_from_this_process(accepted: socket.socket) -> bool:
    """Return whether this process made the connection. Any user of the machine can connect to a loopback port."""
    addresses = accepted.getpeername(), accepted.getsockname()
    return any(
        (connection.laddr, connection.raddr) == addresses for connection in psutil.Process().net_connections("tcp4")
    )
