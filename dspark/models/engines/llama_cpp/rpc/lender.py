"""Lends this machine's GPUs or RAM to another machine, the host, which offloads layers to it.

Each connection (*stream*) from the host gets a new llama.cpp RPC server in a child process, which ends with the stream.
All requests pass through a relay, which:

- hides the host's offer of RDMA from the server;
- refuses the commands that would open ports to other servers;
- reports the RAM that is really free;
- caches weights on disk, so that they are sent only once.
"""

import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.models.engines.device import RAM
from dspark.models.engines.llama_cpp.rpc import child, wire
from dspark.models.engines.llama_cpp.rpc.proxy import REPLY_TIMEOUT_S
from dspark.models.engines.llama_cpp.rpc.tensor_cache import TensorCache
from dspark.models.engines.llama_cpp.rpc.wire import RpcChannel, RpcCommand
from dspark.process.memory import host_memory

logger = logging.getLogger(__name__)

START_TIMEOUT_S = 55.0
"""The time that a server has to start. It is below the host's timeout, so a hung server is gone when that retries."""
_CHUNK_BYTES = 1 << 20


class LenderSettings(Struct, frozen=True):
    threads: int
    folder: Path
    """The folder in which received weights are cached."""
    max_cache_bytes: int
    device: str = "auto"
    """The device to lend. With `cpu`, the machine lends its RAM even if it has a GPU."""


class Lender:
    """Serves one stream at a time. A new stream ends the previous one, whose host may have vanished silently."""

    def __init__(self, settings: LenderSettings) -> None:
        self._settings = settings
        self._current: tuple[list[socket.socket], threading.Thread] | None = None
        """The sockets and the thread of the latest stream.

        The sockets include the connection to its server once that exists, because the server may hang in a pass.
        """

    def connect(self) -> socket.socket:
        """Start serving a new stream, and return the host's end without waiting for the server."""
        host_end, lender_end = socket.socketpair()
        self.accept(lender_end)
        return host_end

    def accept(self, stream: socket.socket) -> None:
        """End the previous stream, and serve this one in a new thread."""
        sockets = [stream]
        previous_thread = self._hang_up()
        thread = threading.Thread(target=self._serve, args=(sockets, previous_thread), name="dspark-lend", daemon=True)
        self._current = sockets, thread
        thread.start()

    def close(self) -> None:
        """End the current stream, and wait briefly for its server, which ends with this process at the latest."""
        if thread := self._hang_up():
            thread.join(5)

    def _hang_up(self) -> threading.Thread | None:
        """Shut down the current stream, if there is one, and return the thread that serves it."""
        if self._current is None:
            return None
        sockets, thread = self._current
        for connection in sockets:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        return thread

    def _serve(self, sockets: list[socket.socket], previous_thread: threading.Thread | None) -> None:
        with sockets[0] as stream:
            if previous_thread is not None:  # the memory of its server would be reported as in use
                previous_thread.join()
            try:
                with (
                    system.prevent_idle_sleep("it holds layers of a model for another machine"),
                    _start_server(self._settings) as (server_socket, is_ram),
                ):
                    sockets.append(server_socket)
                    server_socket.settimeout(REPLY_TIMEOUT_S)  # a hanging server must not keep the memory forever
                    logger.info("lending this machine's %s", "memory" if is_ram else "GPU")
                    _Relay(RpcChannel(stream), RpcChannel(server_socket), is_ram, self._open_tensor_cache()).run()
            except OSError as error:
                logger.error("lending has failed: %s", error)
            else:
                logger.info("the other machine has given the memory back")

    def _open_tensor_cache(self) -> TensorCache | None:
        """Return the cache of weights, or None if it is disabled or unusable. Opening it trims it to its limit."""
        try:
            tensor_cache = TensorCache(self._settings.folder, self._settings.max_cache_bytes)
        except OSError as error:
            logger.warning("no weights are kept in %s: %s", self._settings.folder, error.strerror)
            return None
        return tensor_cache if self._settings.max_cache_bytes else None


@contextmanager
def _start_server(settings: LenderSettings) -> Iterator[tuple[socket.socket, bool]]:
    """Run an RPC server in a child process for the duration of the block.

    Yields the only connection to it, and whether it lends RAM rather than a GPU. Raises OSError.
    """
    with socket.socket() as port_finder:
        port_finder.bind(("127.0.0.1", 0))
        address = port_finder.getsockname()
    command = [sys.executable, "-P", "-m", child.__name__, str(address[1]), str(settings.threads), settings.device]
    # Huge pages speed up a pass on the CPU.
    environment = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1", **os.environ, "GGML_RPC_NO_RDMA": "1"}
    with system.Subprocess(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        deadline_s = time.monotonic() + START_TIMEOUT_S
        watchdog = threading.Timer(START_TIMEOUT_S, process.kill)
        watchdog.daemon = True
        watchdog.start()
        try:
            output = device_kind = process.stdout.readline().strip()
            while device_kind in ("gpu", RAM) and process.poll() is None:
                with socket.socket() as server_socket:
                    if server_socket.connect_ex(address):  # the child is not listening yet
                        time.sleep(0.02)
                        continue
                    print("{}:{}".format(*server_socket.getsockname()), file=process.stdin, flush=True)
                    # Until the child confirms the connection, the port may belong to another user's program.
                    output = process.stdout.readline().strip()
                    if output == child.ADMITTED:
                        watchdog.cancel()
                        yield server_socket, device_kind == RAM
                        return
                    break
            else:
                output = process.stdout.read().strip() or output
            if time.monotonic() >= deadline_s:
                output = f"it hung for {START_TIMEOUT_S:g} s"
            raise OSError(f"llama.cpp's RPC server has not started ({output or 'it gives no reason'})")
        finally:
            watchdog.cancel()
            process.kill()


class _Relay:
    """Passes the requests of one stream from the host to the local server, and the replies back."""

    def __init__(self, host: RpcChannel, server: RpcChannel, is_ram: bool, tensor_cache: TensorCache | None) -> None:
        self._host = host
        self._server = server
        self._is_ram = is_ram
        self._tensor_cache = tensor_cache
        self._missed_hash: bytes | None = None
        """The hash of the last SET_TENSOR_HASH that missed the cache. The next SET_TENSOR brings its data."""

    def run(self) -> None:
        """Relay until the host closes the stream between two requests. Any other end raises OSError."""
        host = self._host
        server = self._server
        while True:
            if not host.unread:
                server.flush()
                if not self._wait_for_request():
                    return
            command, size = wire.REQUEST_HEADER.unpack(host.read(wire.REQUEST_HEADER.size))
            if command not in wire.COMMANDS or (command in wire.COMMANDS_WITH_REPLY and size > _CHUNK_BYTES):
                raise OSError(f"the other machine has sent command {command} of {size} bytes, which no lender takes")
            if command == RpcCommand.SET_TENSOR_HASH:
                host.send_reply(bytes([self._set_from_disk(host.read(size))]))
            elif command in wire.COMMANDS_WITH_REPLY:
                self._answer(command, host.read(size))
            else:
                self._forward(command, size)

    def _wait_for_request(self) -> bool:
        """Wait for the host's next request, and return False if it has closed the stream.

        If the server dies meanwhile, this raises OSError, so that the stream ends at once.
        """
        while not (ready := wire.wait_readable(self._host.socket, self._server.socket)):
            pass
        if self._host.socket not in ready:
            raise OSError("llama.cpp's RPC server has ended")
        return bool(self._host.socket.recv(1, socket.MSG_PEEK))

    def _answer(self, command: int, body: bytes) -> None:
        if command == RpcCommand.HELLO:
            flags = wire.IS_RAM if self._is_ram else 0
            if self._tensor_cache is not None:
                flags |= wire.SEND_TENSOR_HASH | wire.CACHES_ANY_HASH
            version = self._server.call(command, wire.NO_CONN_CAPS)[:3]
            self._host.send_reply(version + bytes([flags]) + wire.NO_CONN_CAPS)
        elif command == RpcCommand.GET_DEVICE_MEMORY and self._is_ram:  # llama.cpp would report all RAM as free
            self._host.send_reply(wire.U64_PAIR.pack(host_memory.free_bytes(), host_memory.free_bytes(steady=True)))
        else:
            self._server.send_request(command, body)
            self._server.flush()
            header = self._server.read(wire.U64.size)
            self._host.write(header)
            (reply_size,) = wire.U64.unpack(header)
            for chunk in self._server.read_chunks(reply_size):
                self._host.write(chunk)
            self._host.flush()

    def _forward(self, command: int, size: int) -> None:
        """Forward a request that has no reply. If it carries weights that missed the cache, store them."""
        self._server.write(wire.REQUEST_HEADER.pack(command, size))
        chunks = self._host.read_chunks(size)
        tensor_hash = self._missed_hash
        self._missed_hash = None
        has_tensor_data = command == RpcCommand.SET_TENSOR and size > wire.SET_TENSOR_HEADER_BYTES
        if has_tensor_data and tensor_hash and self._tensor_cache:
            header = self._host.read(wire.SET_TENSOR_HEADER_BYTES)
            self._server.write(header)
            data_size = size - wire.SET_TENSOR_HEADER_BYTES
            chunks = self._host.read_chunks(data_size)
            cache_flag = header[wire.RPC_TENSOR.itemsize]
            if cache_flag:
                chunks = self._tensor_cache.write_through(tensor_hash, data_size, chunks)
        for chunk in chunks:
            self._server.write(chunk)

    def _set_from_disk(self, body: bytes) -> bool:
        """Handle a SET_TENSOR_HASH by sending the cached data to the server. Return whether the cache had them."""
        tensor = body[:-16]
        offset = body[-16:-8]
        tensor_hash = body[-8:]
        if self._tensor_cache is None or (file := self._tensor_cache.open(tensor_hash)) is None:
            self._missed_hash = tensor_hash
            return False
        with file:
            size = wire.SET_TENSOR_HEADER_BYTES + os.fstat(file.fileno()).st_size
            self._server.write(wire.REQUEST_HEADER.pack(RpcCommand.SET_TENSOR, size), tensor, b"\0", offset)
            for chunk in iter(partial(file.read, _CHUNK_BYTES), b""):
                self._server.write(chunk)
        return True
