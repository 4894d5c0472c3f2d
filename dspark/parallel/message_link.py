"""Sends and receives the messages of one connection in a thread, so that they travel while the process computes.

Pipeline stages talk to rank 0 in this way. The `RankGroup` is the set of all processes that share the model.
The messages in each direction are numbered, so a message that is lost, repeated or reordered ends the group.
"""

import selectors
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress

from msgspec.msgpack import Decoder

from dspark.errors import GroupBrokenError
from dspark.parallel.connection import RankConnection
from dspark.parallel.group import RankGroup

_MAX_SLEEP_S = 1.0


class MessageLink[Message]:
    """A thread that has exclusive use of one of a group's connections. Any failure in the thread ends the group.

    `on_message` gets each message in the link's thread, and may raise OutOfStepError for an unexpected message.
    `max_message_bytes` may be changed at any time.
    """

    def __init__(
        self,
        group: RankGroup,
        connection: RankConnection,
        decoder: Decoder[Message],
        on_message: Callable[[Message], None],
        max_message_bytes: int,
    ) -> None:
        self.max_message_bytes = max_message_bytes
        self._group = group
        self._connection = connection
        self._decoder = decoder
        self._on_message = on_message
        self._outbox: deque[object] = deque()
        self._sent_count = 0
        self._received_count = 0
        self._wake_reader, self._wake_writer = group.system.socket_pair()
        self._wake_writer.setblocking(False)
        connection.busy_poll_s = 0  # polling would take the core from the thread that computes
        group.system.spawn(self._run, "dspark-link")
        group.heartbeats.on_end(lambda _reason: self._wake())

    def send(self, message: object) -> None:
        """Queue a message from any thread, without waiting. The caller must not modify the message afterwards."""
        self._outbox.append(message)
        self._wake()

    def _wake(self) -> None:
        with suppress(OSError):  # the thread has ended, or the socket is already full of wake-up bytes
            self._wake_writer.send(b"!")

    def _run(self) -> None:
        """Exchange messages until the group ends. `together` ends the group on an exception, as does `blame`."""
        group = self._group
        with closing(self._wake_reader), closing(self._wake_writer), suppress(GroupBrokenError), group.together():
            try:
                self._exchange_messages()
            except OSError as error:
                group.blame(self._connection.peer, error, step=self._received_count + 1)
            except ValueError, KeyError:
                group.check()  # raises if the group has ended, which closes the socket while the selector still has it
                raise

    def _exchange_messages(self) -> None:
        connection = self._connection
        with self._group.system.selector() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            selector.register(connection.socket, selectors.EVENT_READ)
            while self._group.heartbeats.reason is None:  # `reason` says why the group has ended
                while self._outbox:
                    self._sent_count += 1
                    connection.post(self._outbox.popleft(), self._sent_count)
                has_unsent_bytes = connection.advance()  # sends what the socket takes without blocking
                events = selectors.EVENT_READ | (selectors.EVENT_WRITE if has_unsent_bytes else 0)
                if connection.await_frame(timeout_s=0):
                    self._receive()
                    continue
                selector.modify(connection.socket, events)
                if any(key.fileobj is self._wake_reader for key, _ in selector.select(_MAX_SLEEP_S)):
                    self._wake_reader.recv(4096)

    def _receive(self) -> None:
        message = self._connection.receive(self._decoder, self._received_count + 1, self.max_message_bytes)
        self._on_message(message)
        self._received_count += 1
