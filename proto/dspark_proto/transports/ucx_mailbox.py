"""Passes messages one way, through shared memory, between a verifier and the child process that runs UCX for it.

The writer copies a message into a block of the shared memory (the *staging*), and announces it with a *notice* on a
pipe. The reader returns a *receipt* of one byte on a second pipe. These system calls also order the accesses to the
memory, on any processor.

A block is reused only after its receipt, and the reader maps the staging read-only. There is no lock that a frozen
process could hold, and no call waits beyond its timeout. The staging is an anonymous file, so it does not count against
``/dev/shm``, and the kernel frees it with its last user. This works only on Linux, and does not load UCX.
"""

import ctypes
import fcntl
import mmap
import os
import select
import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from struct import Struct
from typing import Final, NamedTuple

from .block_pool import BlockPool
from .bounds import LARGE_QUEUE_LIMITS
from .ucx_message import frames_of, message_bytes, write_message

CAPACITY_BYTES: Final = LARGE_QUEUE_LIMITS.receive_bytes_max
"""The size of the mapping. Only its first ``staging_bytes`` take memory, until a larger message needs more."""

CONTROL: Final = 0
"""The ``connection_id`` of a message that is meant for the other process itself, and holds no wire frames."""

_NOTICE: Final = Struct("<QII")
"""A connection's id, and a message's offset and size. A pipe never splits so short a write."""

_READ_BYTES: Final = 256 * _NOTICE.size

_UNCHECKED_BYTES: Final = 64 * 1024
"""The backlog up to which the writer does not look for receipts, which saves a small message two system calls."""

# Pythons that were built against an old glibc, such as conda's, lack these constants and `os.memfd_create`.
_MFD_CLOEXEC: Final = 1
_MFD_ALLOW_SEALING: Final = 2
_F_ADD_SEALS: Final = 1033
_F_SEAL_SHRINK: Final = 2


class MailboxEnd(NamedTuple):
    """The file descriptors of a mailbox's writer or reader."""

    staging: int
    notices: int
    receipts: int


class MailboxMessage(NamedTuple):
    """The frames of one notice. They are views of the shared staging, which a faulty writer can still change."""

    connection_id: int
    frames: list[memoryview]


def create_mailbox(writer_cleanup: ExitStack, reader_cleanup: ExitStack) -> tuple[MailboxEnd, MailboxEnd]:
    """Return the writer's and the reader's end of a new mailbox, which the two stacks close. Raises OSError."""
    staging = ctypes.CDLL(None, use_errno=True).memfd_create(b"dspark-staging", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if staging < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    writer_cleanup.callback(os.close, staging)
    os.ftruncate(staging, CAPACITY_BYTES)
    fcntl.fcntl(staging, _F_ADD_SEALS, _F_SEAL_SHRINK)  # a truncated file would kill the other process with SIGBUS
    readers_staging = os.dup(staging)
    reader_cleanup.callback(os.close, readers_staging)
    notices_in, notices_out = _create_pipe(reader_cleanup, writer_cleanup)
    receipts_in, receipts_out = _create_pipe(writer_cleanup, reader_cleanup)
    return MailboxEnd(staging, notices_out, receipts_in), MailboxEnd(readers_staging, notices_in, receipts_out)


def _create_pipe(reader_cleanup: ExitStack, writer_cleanup: ExitStack) -> tuple[int, int]:
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    reader_cleanup.callback(os.close, read_end)
    writer_cleanup.callback(os.close, write_end)
    return read_end, write_end


class _PipeReader:
    """Reads a pipe with a timeout."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poller = select.poll()
        self._poller.register(descriptor, select.POLLIN)

    def read(self, timeout_ms: float) -> bytes:
        """Return what arrives in time, which may be nothing. Raises BrokenPipeError at the end of the pipe."""
        if not self._poller.poll(max(0, timeout_ms)):
            return b""
        if data := os.read(self._descriptor, _READ_BYTES):
            return data
        raise BrokenPipeError


class Outbox:
    """The writer of a mailbox. Its methods raise BrokenPipeError when the reader has ended."""

    def __init__(self, end: MailboxEnd) -> None:
        self._notices = end.notices
        self._receipts = _PipeReader(end.receipts)
        staging = memoryview(mmap.mmap(end.staging, CAPACITY_BYTES))
        self._pool = BlockPool(CAPACITY_BYTES, lambda ready: os.posix_fallocate(end.staging, 0, len(ready)), staging)
        self._pool.reserve(LARGE_QUEUE_LIMITS.staging_bytes)
        self._unread_blocks: deque[memoryview] = deque()
        self._unread_bytes = 0

    def drains_to(self, backlog_bytes: int, timeout_ms: float) -> bool:
        """Return whether the unread messages shrink to ``backlog_bytes``, or to none, within ``timeout_ms``."""
        if self._unread_bytes <= min(backlog_bytes, _UNCHECKED_BYTES):
            return True
        until = time.monotonic() + timeout_ms / 1000
        self._take_receipts(0)
        while self._unread_bytes > max(0, backlog_bytes):
            remaining_ms = (until - time.monotonic()) * 1000
            if remaining_ms <= 0:
                return False
            self._take_receipts(remaining_ms)
        return True

    def put(self, connection_id: int, frames: Sequence[memoryview]) -> bool:
        """Post a copy of ``frames``, one group from ``messages_of``. Return False if the staging or the pipe is full.

        Call ``drains_to`` first, which frees the blocks that have been read.
        """
        size = message_bytes(frames)
        block = self._pool.take(size)
        if block is None:
            return False
        write_message(block, frames)
        try:
            os.write(self._notices, _NOTICE.pack(connection_id, self._pool.offset_of(block), size))
        except BlockingIOError:
            self._pool.give(block)
            return False
        self._unread_blocks.append(block)
        self._unread_bytes += len(block)
        return True

    def _take_receipts(self, timeout_ms: float) -> None:
        for _ in self._receipts.read(timeout_ms):
            block = self._unread_blocks.popleft()
            self._unread_bytes -= len(block)
            self._pool.give(block)


class Inbox:
    """The reader of a mailbox. ``messages`` holds those that have been fetched and not yet released, oldest first."""

    def __init__(self, end: MailboxEnd) -> None:
        self.descriptor: Final = end.notices
        self.messages: Final[deque[MailboxMessage]] = deque()
        self._notices = _PipeReader(end.notices)
        self._receipts = end.receipts
        self._staging = memoryview(mmap.mmap(end.staging, CAPACITY_BYTES, prot=mmap.PROT_READ))

    def fetch(self, timeout_ms: float) -> None:
        """Add the new messages to ``messages``, waiting up to ``timeout_ms`` for the first.

        Raises BrokenPipeError when the writer has ended, and ValueError for a notice that points to no message.
        """
        for connection_id, offset, size in _NOTICE.iter_unpack(self._notices.read(timeout_ms)):
            frames = frames_of(self._staging[offset : offset + size], LARGE_QUEUE_LIMITS.frame_bytes_max)
            if frames is None:
                raise ValueError("a notice points to no message")
            self.messages.append(MailboxMessage(connection_id, frames))

    def release_oldest(self) -> None:
        """Give the oldest message's block back to the writer."""
        self.messages.popleft()
        with suppress(BrokenPipeError):  # the last messages of a writer that has ended still count
            os.write(self._receipts, b"\0")
