"""What stands between two machines that pair."""

import socket
from contextlib import suppress


def spoil_pairing(listener, to, changed):
    """Passes the four frames of one pairing on, with a bit changed in one of them."""
    with listener, listener.accept()[0] as guest, socket.create_connection(to) as first, suppress(OSError):
        for number, (source, sink) in enumerate([(guest, first), (first, guest)] * 2):
            head = source.recv(2, socket.MSG_WAITALL)
            frame = bytearray(source.recv(int.from_bytes(head, "little"), socket.MSG_WAITALL))
            if not frame:
                return
            frame[len(frame) // 2] ^= number == changed
            sink.sendall(head + frame)
