"""A TCP forwarder on loopback, in place of a switch: it records what it passes on, and can flip a bit."""

import socket
import threading
from contextlib import suppress


class Forwarder:
    """Passes every connection to its own `port` on to `target_port`, until it is closed."""

    def __init__(self, target_port):
        self.upstream = []
        """What the dialling end has sent, for each connection."""
        self.downstream = []
        self._target_port = target_port
        self._flips_upstream = None
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def recorded(self):
        return b"".join([*self.upstream, *self.downstream])

    def flip_next(self, *, upstream):
        """Flip the last bit of the next piece that travels in this direction."""
        self._flips_upstream = upstream

    def close(self):
        for one in self._sockets:
            _hang_up(one)
            one.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                try:
                    far = socket.create_connection(("127.0.0.1", self._target_port))
                except OSError:
                    near.close()
                    continue
                self._sockets += [near, far]
                for source, sink, is_upstream in ((near, far, True), (far, near, False)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    kept = bytearray()
                    (self.upstream if is_upstream else self.downstream).append(kept)
                    threading.Thread(target=self._copy, args=(source, sink, kept, is_upstream), daemon=True).start()

    def _copy(self, source, sink, kept, is_upstream):
        with suppress(OSError):
            while piece := bytearray(source.recv(1 << 16)):
                if self._flips_upstream is is_upstream:
                    self._flips_upstream = None
                    piece[-1] ^= 1
                kept += piece
                sink.sendall(piece)
        _hang_up(sink)


def _hang_up(one):
    with suppress(OSError):
        one.shutdown(socket.SHUT_RDWR)
