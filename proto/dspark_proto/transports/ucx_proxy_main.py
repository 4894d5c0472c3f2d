"""The *proxy*: a child process that runs UCX for a verifier, so that a crash or a hang in UCX cannot stop the server.

It relays frames between a ``UcxClient`` and two *mailboxes*, which are one-way queues in memory that it shares with the
verifier. ``ucx_proxy`` starts it with the draft worker's address, the verifier's process id and the mailboxes' file
descriptors. It knows neither the protocol nor the secret. Its control messages are JSON arrays:

- ``["status", connection_id, trouble]`` after every change, and as a heartbeat;
- ``["log", level, text]``, for the verifier's log;
- ``["error", text]`` if UCX cannot be opened, after which it exits.

A frame for an earlier connection is dropped, so that no frame is sent after a lost one. Heartbeats come from the
thread that calls UCX, so they stop when UCX hangs.
"""

import ctypes
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from .base import TransportError
from .bounds import LARGE_QUEUE_LIMITS
from .opening import open_client
from .security import Security
from .ucx_mailbox import CONTROL, Inbox, MailboxEnd, Outbox
from .ucx_message import message_bytes, messages_of

if TYPE_CHECKING:
    from .ucx import UcxClient

HEARTBEAT_MS: Final = 500

_UCX_BACKLOG_BYTES: Final = 2 * 2**20
"""While UCX has more than this to send, frames stay in the mailbox, where the verifier sees them as its backlog."""

_RETRY_MS: Final = 2
_PR_SET_PDEATHSIG: Final = 1


class UcxProxyLoop:
    """Relays frames from ``inbox`` to the draft worker, and the worker's frames to ``outbox``."""

    def __init__(self, client: UcxClient, inbox: Inbox, outbox: Outbox) -> None:
        self._client = client
        self._inbox = inbox
        self._outbox = outbox
        self._reported_status: tuple[int | None, str | None] | None = None
        self._next_heartbeat_s = 0.0

    def run(self) -> None:
        """Relay frames. Raises BrokenPipeError when the verifier has closed its mailboxes."""
        self._report_status()
        # A worker drops a connection that brings no HELLO, so none is made while the verifier is still starting.
        while not self._inbox.messages:
            self._inbox.fetch(HEARTBEAT_MS)
        while True:
            self._forward_to_worker()
            has_received = self._forward_to_verifier()
            self._report_status()
            if not has_received:
                self._client.wait(self._inbox.descriptor, _RETRY_MS if self._inbox.messages else HEARTBEAT_MS)

    def _forward_to_worker(self) -> None:
        client = self._client
        self._inbox.fetch(0)
        while self._inbox.messages:
            connection_id, frames = self._inbox.messages[0]
            if connection_id == client.connection_id and not client.try_send(frames, _UCX_BACKLOG_BYTES):
                return
            self._inbox.release_oldest()

    def _forward_to_verifier(self) -> bool:
        connection_id = self._client.connection_id
        frames = self._client.poll(0)
        if frames and connection_id:
            for message in messages_of(frames):
                post(self._outbox, connection_id, message)
        return bool(frames)

    def _report_status(self) -> None:
        status = (self._client.connection_id, self._client.trouble)
        now = time.monotonic()
        if status == self._reported_status and now < self._next_heartbeat_s:
            return
        self._next_heartbeat_s = now + HEARTBEAT_MS / 1000
        # An unread message is as good as a heartbeat, so these do not pile up during a long forward pass.
        if status != self._reported_status or self._outbox.drains_to(backlog_bytes=0, timeout_ms=0):
            post_control(self._outbox, "status", *status)
            self._reported_status = status


class _LogForwarder(logging.Handler):
    """Sends log records to the verifier, which knows the log's format and destination."""

    def __init__(self, outbox: Outbox) -> None:
        super().__init__()
        self._outbox = outbox

    def emit(self, record: logging.LogRecord) -> None:
        post_control(self._outbox, "log", record.levelno, record.getMessage())


def post(outbox: Outbox, connection_id: int, frames: Sequence[memoryview]) -> None:
    """Post a message, and wait for as long as the verifier leaves no room for it."""
    backlog_bytes = LARGE_QUEUE_LIMITS.queue_bytes_max - message_bytes(frames)
    while not (outbox.drains_to(backlog_bytes, HEARTBEAT_MS) and outbox.put(connection_id, frames)):
        backlog_bytes = 0


def post_control(outbox: Outbox, *fields: object) -> None:
    post(outbox, CONTROL, [memoryview(json.dumps(fields).encode())])


def attach_to_verifier(verifier_pid: int, *descriptors: int) -> tuple[Inbox, Outbox]:
    """Open the mailboxes, and have the kernel kill this process with the verifier, even if it is frozen by then."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != verifier_pid:
        sys.exit()
    return Inbox(MailboxEnd(*descriptors[:3])), Outbox(MailboxEnd(*descriptors[3:]))  # three descriptors each


def main(endpoint: str, *numbers: str) -> None:
    """Run the proxy of one link. ``numbers`` are the verifier's process id and the mailboxes' file descriptors."""
    inbox, outbox = attach_to_verifier(*map(int, numbers))
    logging.getLogger("dspark_proto").addHandler(_LogForwarder(outbox))
    try:
        # The verifier has already refused a network that is not private.
        client = cast("UcxClient", open_client(endpoint, Security(private_network=True)))
    except TransportError as error:
        post_control(outbox, "error", str(error))
    else:
        UcxProxyLoop(client, inbox, outbox).run()


if __name__ == "__main__":
    with suppress(BrokenPipeError):
        main(*sys.argv[1:])
