"""Writes a *capture*, a `.dspcap` file of the frames between a verifier and a drafter. `records` defines its format.

The file must be new, and only its owner can read it, because frames hold users' prompts. Each record is appended
unbuffered, so killing the process damages at most the last record. A writer is not thread-safe.
"""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from .. import system
from ..buffers import Buffer
from .records import NOTE_BYTES_MAX, Description, Direction, EntryKind, TransportKind, write_entry, write_header

CAPTURE_BYTES_MAX: Final = 2**30


class CaptureWriter(AbstractContextManager["CaptureWriter"]):
    """Creates a capture at ``path``. ``tool`` and ``comment`` go into its header.

    ``clock`` gives monotonic nanoseconds, and the records' times count from the capture's creation.
    ``entries`` counts the written records. Records beyond ``max_bytes`` are only counted, in ``dropped``.
    Raises ``FileExistsError`` if the file exists.
    """

    def __init__(
        self,
        path: Path,
        tool: str = "dspark",
        comment: str = "",
        clock: Callable[[], int] = time.monotonic_ns,
        max_bytes: int = CAPTURE_BYTES_MAX,
    ) -> None:
        header = write_header(Description(start_unix_ns=time.time_ns(), tool=tool, comment=comment))
        self._descriptor = system.open_private(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND)
        self._clock = clock
        self._start_ns = clock()
        self._remaining_bytes = max_bytes
        self.entries = 0
        self.dropped = 0
        self._append(header)

    def frame(self, direction: Direction, transport: TransportKind, connection: int, frame: Buffer) -> None:
        """Record ``frame``, whether or not it is valid."""
        self._record(EntryKind.FRAME, direction, transport, connection, frame)

    def note(self, direction: Direction, transport: TransportKind, connection: int, text: str) -> None:
        """Record a remark, for instance an injected fault, beside the frame that it concerns."""
        content = text.encode("ascii", "replace")[:NOTE_BYTES_MAX]
        self._record(EntryKind.NOTE, direction, transport, connection, content)

    def _record(
        self, kind: EntryKind, direction: Direction, transport: TransportKind, connection: int, content: Buffer
    ) -> None:
        entry = write_entry(kind, direction, transport, self._clock() - self._start_ns, connection, content)
        if len(entry) > self._remaining_bytes:
            self.dropped += 1
            return
        self._append(entry)
        self.entries += 1

    def _append(self, data: bytes) -> None:
        self._remaining_bytes -= len(data)
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._descriptor, rest) :]

    def close(self) -> None:
        """Close the file; a second call does nothing."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __exit__(self, *_: object) -> None:
        self.close()
