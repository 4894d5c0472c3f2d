"""What llama.cpp's client takes for an RPC server: a port of this process, which passes its requests on.

The client alone would abort the process when its server is lost, wait a round trip for each result of a pass, and
offer the server RDMA. Invariant: `lost` is set before the client gets a reply that the server has not given.
"""

from __future__ import annotations

import hashlib
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import psutil

from dspark.errors import GroupBrokenError
from dspark.models.engines.device import RAM, RPC, Device
from dspark.models.engines.llama_cpp.rpc import wire
from dspark.models.engines.llama_cpp.rpc.wire import Channel, Command
from dspark.models.engines.llama_cpp.setup import MOST_DEVICES
from dspark_proto.buffers import Buffer

GREETING_S = 60.0
"""A lender first starts its server, which may have to set up a GPU."""
OFFERED = range(1 << 16, (10 << 20) + 1)
"""Weights of these sizes are offered by a digest. The client itself does so with larger ones."""
_MOST_GRAPHS = 4096
_LOOK_S = 0.2
_READS = frozenset({Command.GET, Command.GET_ROWS, Command.MEMORY, Command.NEEDED_BYTES})


class Conduit:
    """It owns a connection to a server. title: what errors call that. Raises OSError for one that does not greet.

    on_loss: called once, in the conduit's thread. While `is_loading`, what the client sets is weights.
    """

    def __init__(self, name: str, title: str, connected: socket.socket, greeting_s: float = GREETING_S) -> None:
        self.name = name
        self.title = title
        self.is_loading = False
        self.sent_bytes = 0
        self.lost: str | None = None
        self.on_loss: Callable[[str], None] = lambda reason: None
        self._server = Channel(connected)
        self._is_closed = False
        self._graphs: dict[bytes, list[bytes]] = {}
        self._unread: dict[bytes, list[bytes]] = {}
        """By device: the results of its last graph, as long as none of them has been asked for."""
        self._fetched: dict[tuple[int, int, int], bytes] = {}
        try:
            connected.settimeout(greeting_s)
            self._greeting, self.devices = self._greet()
            connected.settimeout(None)
            self._listener = socket.create_server(("127.0.0.1", 0))
        except BaseException:
            connected.close()
            raise
        self.endpoint = "{}:{}".format(*self._listener.getsockname())
        threading.Thread(target=self._run, name="dspark-rpc", daemon=True).start()

    def check(self) -> None:
        """Raises GroupBrokenError if anything that the client has got may be blank."""
        if self.lost:
            raise GroupBrokenError(self.lost)

    def close(self) -> None:
        """The server frees its memory. A client that is still there gets blank replies until it leaves."""
        self.lost = self.lost or f"{self.title} is closed"
        self._is_closed = True
        with suppress(OSError):
            self._server.socket.shutdown(socket.SHUT_RDWR)

    def _greet(self) -> tuple[bytes, list[Device]]:
        major, minor, _, flags = greeting = self._server.ask(Command.HELLO, wire.NO_RDMA)[:4]
        if major != wire.VERSION[0] or minor > wire.VERSION[1]:
            own = "{}.{}".format(*wire.VERSION)
            raise ConnectionError(f"it speaks version {major}.{minor} of RPC, and this llama.cpp {own}")
        (count,) = wire.NUMBER.unpack(self._server.ask(Command.DEVICES))
        devices = []
        if not 0 < count <= MOST_DEVICES:
            raise ConnectionError(f"it has {count} devices")
        for number in range(count):
            free, total = wire.PAIR.unpack(self._server.ask(Command.MEMORY, wire.NUMBER.pack(number)))
            name = self.name if count == 1 else f"{self.name}/{number}"
            devices.append(Device(name, self.name, RAM if flags & wire.IS_RAM else "gpu", free, total, RPC))
        return greeting, devices

    def _run(self) -> None:
        """The client connects anew for each question until it has memory there. The server sees one connection."""
        with self._listener, self._server.socket:
            while not self._is_closed:
                if self._has_input(self._listener, _LOOK_S):
                    with suppress(OSError, psutil.Error), self._listener.accept()[0] as connected:
                        if _is_from_this_process(connected):
                            self._serve(Channel(connected))

    def _has_input(self, near: socket.socket, timeout_s: float = 60.0) -> bool:
        """A server says nothing unasked, so input from there is its end."""
        ready = wire.readable(near, *[self._server.socket] * (not self.lost), timeout_s=timeout_s)
        if self._server.socket in ready:
            self._safely(self._server.read, 1)
            self._lose("it has spoken unasked")
        return near in ready

    def _serve(self, client: Channel) -> None:
        while True:
            if not (client.ahead or self._has_input(client.socket)):
                continue
            command, size = wire.HEAD.unpack(client.read(wire.HEAD.size))
            if command not in _READS:
                self._fetched.clear()
            if command == Command.SET:
                self._set(client, size)
            elif command in wire.ANSWERED:
                client.answer(self._reply(command, client.read(size)))
            else:
                self._pass_on(command, client.read(size))

    def _set(self, client: Channel, size: int) -> None:
        """It waits for the next request that is no SET, so that the inputs of a pass travel with their graph."""
        place = client.read(wire.PLACE_BYTES)
        size = size - wire.PLACE_BYTES
        pieces = client.pieces(size)
        if self.is_loading and self._greeting[3] & wire.KEEPS_ANY and size in OFFERED:
            tensor = place[: wire.TENSOR.itemsize]
            offset = place[-8:]
            data = client.read(size)
            if self._reply(Command.SET_BY_HASH, tensor + offset + hashlib.sha256(data).digest()[:8]) == b"\1":
                return
            place = tensor + b"\1" + offset
            pieces = iter([data])
        self._safely(self._server.write, wire.HEAD.pack(Command.SET, len(place) + size), place)
        for piece in pieces:
            self._safely(self._server.write, piece)
        self.sent_bytes += size

    def _pass_on(self, command: int, body: bytes) -> None:
        self._safely(self._server.request, command, body)
        self._safely(self._server.flush)
        if command in (Command.COMPUTE, Command.COMPUTE_AGAIN):
            name = wire.graph_name(body)
            if command == Command.COMPUTE:
                if len(self._graphs) >= _MOST_GRAPHS:
                    self._graphs.clear()
                self._graphs[name] = wire.results_of(body)
            self._unread[name[: wire.NUMBER.size]] = self._graphs.get(name, [])
        elif command == Command.FREE:
            self._unread.clear()

    def _reply(self, command: int, body: bytes) -> Buffer:
        if command == Command.HELLO:
            return self._greeting + wire.NO_RDMA
        if command == Command.NEEDED_BYTES and self._greeting[3] & wire.IS_RAM:
            return wire.blank_reply(command, body)  # it is asked for each new shape, and a CPU pads no tensor
        is_get = command == Command.GET
        reply = self._safely(self._get, body) if is_get else self._safely(self._server.ask, command, body)
        return wire.blank_reply(command, body) if reply is None else reply

    def _get(self, body: bytes) -> bytes:
        """The first GET behind a graph brings all its results, such as logits and taps, in one round trip."""
        if (wanted := wire.span(body)) not in self._fetched:
            asked = {wire.span(one): one for results in self._unread.values() for one in results} | {wanted: body}
            self._unread.clear()
            for one in asked.values():
                self._server.request(Command.GET, one)
            self._fetched |= {span: self._server.reply(span[2]) for span in asked}
        return self._fetched.pop(wanted)

    def _safely(self, call: Callable[..., bytes | None], *arguments: object) -> bytes | None:
        """None from a server that is lost."""
        try:
            return None if self.lost else call(*arguments)
        except OSError as error:
            self._lose(error.strerror or str(error))
            return None

    def _lose(self, why: str) -> None:
        if not self.lost:
            self.lost = f"{self.title} is lost ({why})"
            self.on_loss(self.lost)


def _is_from_this_process(accepted: socket.socket) -> bool:
    """Every user of the machine can connect to a port on loopback."""
    ends = accepted.getpeername(), accepted.getsockname()
    return any((one.laddr, one.raddr) == ends for one in psutil.Process().net_connections("tcp4"))
