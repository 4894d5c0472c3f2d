"""A relay in front of a real worker that passes bytes up to a point, and then does what a bad peer or network does."""

import select
import socket
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass

RESET = struct.pack("ii", 1, 0)
PIECE = 65536


@dataclass(frozen=True)
class Cut:
    """What happens once `after` bytes have come `of` the "worker" or the "verifier": "close", "reset", "stall" or
    "garbage". The bytes up to there arrive, so that a cut falls into a handshake, a frame, or between two.
    """

    act: str
    after: int
    of: str = "worker"

    def __str__(self) -> str:
        return f"{self.act} after {self.after} bytes of the {self.of}"


class CuttingRelay:
    """Relays connections on a port of its own, each in a thread; `cuts` counts those that were treated as planned."""

    def __init__(self, port: int, cut: Cut) -> None:
        """`port`: where the worker listens."""
        self.cuts = 0
        self._worker, self.cut = port, cut
        self._over = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def close(self) -> None:
        self._over.set()
        for thread in list(self._threads):
            thread.join(10)
        self._listener.close()

    def _accept(self) -> None:
        while not self._over.is_set():
            if select.select([self._listener], [], [], 0.05)[0]:
                accepted, _ = self._listener.accept()
                self._threads.append(threading.Thread(target=self._serve, args=(accepted,), daemon=True))
                self._threads[-1].start()

    def _serve(self, verifier: socket.socket) -> None:
        address = ("127.0.0.1", self._worker)
        with suppress(OSError), verifier, socket.create_connection(address) as worker:  # until an end has left
            self._pass(verifier, worker)

    def _pass(self, verifier: socket.socket, worker: socket.socket) -> None:
        counted, left = {"worker": worker, "verifier": verifier}[self.cut.of], self.cut.after
        while not self._over.is_set():
            if left == 0:
                self.cuts += 1
                return self._end(verifier, worker)
            for source in select.select([verifier, worker], [], [], 0.05)[0]:
                piece = source.recv(min(PIECE, left) if source is counted else PIECE)
                if not piece:
                    return None
                (worker if source is verifier else verifier).sendall(piece)
                left -= len(piece) * (source is counted)
        return None

    def _end(self, verifier: socket.socket, worker: socket.socket) -> None:
        if self.cut.act == "reset":
            for one in (verifier, worker):
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        elif self.cut.act == "garbage":
            (verifier if self.cut.of == "worker" else worker).sendall(b"\x16\x03\x01 DSPK\xff\x00" * 99)
        if self.cut.act in ("garbage", "stall"):
            self._over.wait(1.0 if self.cut.act == "garbage" else None)
