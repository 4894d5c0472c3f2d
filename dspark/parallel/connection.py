"""A TCP connection between rank 0 and another rank. Each frame names its kind, its step and its length."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import TypeVar

import msgspec

Message = TypeVar("Message")

_HEADER = struct.Struct("<4sQQ")
MESSAGE = b"dsrm"
ARRAY = b"dsra"


class OutOfStepError(OSError):
    """The other end sent something else than what is due."""


class Connection:
    """A connection to the rank `peer`. Sending and receiving raise OSError if they fail."""

    def __init__(self, connected: socket.socket, peer: int = 0) -> None:
        self.socket = connected
        self.peer = peer
        self._header = memoryview(bytearray(_HEADER.size))
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, message: object, step: int = 0) -> None:
        self._write(MESSAGE, step, memoryview(msgspec.msgpack.encode(message)))

    def receive(self, decoder: msgspec.msgpack.Decoder[Message], step: int = 0, limit: int = 1 << 16) -> Message:
        """Receive and decode the message of `step`, which may have at most `limit` bytes."""
        length = self._read_header(MESSAGE, step)
        if length > limit:
            raise OutOfStepError(f"it sent a message of {length} bytes")
        body = memoryview(bytearray(length))
        self._read(body)
        try:
            return decoder.decode(body)
        except msgspec.DecodeError as error:
            raise OutOfStepError(f"its message cannot be read: {error}") from None

    def send_array(self, data: memoryview, step: int) -> None:
        self._write(ARRAY, step, data)

    def receive_array(self, into: memoryview, step: int) -> None:
        if (length := self._read_header(ARRAY, step)) != len(into):
            raise OutOfStepError(f"it sent {length} bytes where {len(into)} are due")
        self._read(into)

    def interrupt(self) -> None:
        """Wake a thread that waits here; it gets an error."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def _write(self, kind: bytes, step: int, body: memoryview) -> None:
        header = _HEADER.pack(kind, step, len(body))
        sent = self.socket.sendmsg((header, body))
        if sent < len(header) + len(body):
            self.socket.sendall(header[sent:])
            self.socket.sendall(body[max(0, sent - len(header)) :])

    def _read_header(self, kind: bytes, step: int) -> int:
        self._read(self._header)
        their_kind, their_step, length = _HEADER.unpack(self._header)
        if (their_kind, their_step) != (kind, step):
            raise OutOfStepError(f"it is at step {their_step}" if their_kind == kind else "it sent an unexpected frame")
        return int(length)

    def _read(self, into: memoryview) -> None:
        while into:
            count = self.socket.recv_into(into)
            if not count:
                raise ConnectionError("it closed the connection")
            into = into[count:]
