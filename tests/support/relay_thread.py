"""Runs the benchmarks' TCP relay in a thread, and cuts its connections on request, to simulate a failing network."""

import contextlib
import socket
import struct
import threading

from dspark.bench.relay import BenchLinkRelay

CUT_KINDS = ("reset", "half_close")
_NO_LINGER = struct.pack("ii", 1, 0)
"""SO_LINGER on, zero seconds: closing sends RST."""


class CuttableRelay(BenchLinkRelay):
    """A relay that counts the connections that it has accepted, and can cut them."""

    accepted = 0

    def cut(self, how: str) -> int:
        """Send RST ("reset") or FIN ("half_close") to the near end of every connection, and return their number."""
        connections = list(zip(self._directions[::2], self._directions[1::2], strict=True))
        for upstream, downstream in connections:
            with contextlib.suppress(OSError):
                if how == "reset":
                    upstream.source.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                else:
                    upstream.source.shutdown(socket.SHUT_WR)
            cut_directions = (upstream, downstream) if how == "reset" else (downstream,)
            for direction in cut_directions:
                direction.is_open = False
                direction.chunks.clear()
        self._close_ended_connections()
        return len(connections)

    def _accept(self) -> None:
        self.accepted += 1
        super()._accept()


class RelayThread:
    """A relay to a loopback port, in a thread of its own. `relay.target` may be set anew at any time."""

    def __init__(self, target_port: int) -> None:
        self.relay = CuttableRelay(("127.0.0.1", target_port))
        self.port = self.relay.port
        self.cut_connections = dict.fromkeys(CUT_KINDS, 0)
        self._command_sender, self._command_receiver = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)
        self._thread.start()

    def cut(self, how: str) -> int:
        """Call `CuttableRelay.cut` in the relay's thread. Raises KeyError for a `how` that is not in `CUT_KINDS`."""
        earlier_count = self.cut_connections[how]
        self._command_sender.sendall(bytes([CUT_KINDS.index(how)]))
        self._command_sender.recv(1)
        return self.cut_connections[how] - earlier_count

    def close(self) -> None:
        self._command_sender.close()
        self._thread.join(5)

    def _run(self) -> None:
        with self._command_receiver, contextlib.closing(self.relay):
            while True:
                if not self.relay.turn(self._command_receiver.fileno()):
                    continue
                if not (command := self._command_receiver.recv(1)):
                    return
                how = CUT_KINDS[command[0]]
                self.cut_connections[how] += self.relay.cut(how)
                self._command_receiver.sendall(command)
