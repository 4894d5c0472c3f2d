"""Reads a *capture*, a `.dspcap` file of the frames between a verifier and a drafter. `records` defines its format.

The file is untrusted, so each length in it is checked before that many bytes are read.
Reading stops at the first record that is damaged or *torn* (cut short). A killed writer can leave a torn last record.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from ..checksums import crc32c
from .records import (
    ENTRY_BYTES,
    HEADER_BYTES,
    CaptureError,
    Entry,
    EntryKind,
    read_description,
    read_entry_head,
    read_header,
)


class CaptureReader(AbstractContextManager["CaptureReader"]):
    """An open capture. Iterating over it yields each record once, as an :class:`Entry`, in the order of writing.

    ``ending`` says why reading has stopped before the end of the file, and is otherwise empty.
    The constructor raises :class:`CaptureError` if the file is not a capture, and ``OSError`` if it cannot be read.
    """

    def __init__(self, path: Path) -> None:
        self._file_bytes = path.stat().st_size
        self._file = path.open("rb")
        self.ending = ""
        try:
            description_bytes, description_crc = read_header(self._file.read(HEADER_BYTES))
            self.description = read_description(self._file.read(description_bytes), description_crc)
        except CaptureError:
            self._file.close()
            raise

    def __iter__(self) -> Iterator[Entry]:
        while not self.ending:
            entry = self._read_entry()
            if entry is None:
                return
            yield entry

    def _read_entry(self) -> Entry | None:
        """Read the next record. Return None at the end of the file, or after setting ``ending`` for a bad record."""
        record_offset = self._file.tell()
        remaining_bytes = self._file_bytes - record_offset
        if remaining_bytes < ENTRY_BYTES:  # the size of a record's head, which precedes its content
            if remaining_bytes:
                self.ending = f"a torn record of {remaining_bytes} bytes at offset {record_offset}"
            return None
        try:
            head = read_entry_head(self._file.read(ENTRY_BYTES))
        except CaptureError as error:
            self.ending = f"{error} at offset {record_offset}"
            return None
        if head.length > remaining_bytes - ENTRY_BYTES:
            self.ending = f"a torn record of {remaining_bytes} bytes at offset {record_offset}"
            return None
        content = self._file.read(head.length)
        if crc32c(content) != head.content_crc:
            self.ending = f"the content of a record is damaged at offset {record_offset}"
            return None
        return Entry(head.kind, head.direction, head.transport, head.t_ns, head.connection, content)

    def close(self) -> None:
        self._file.close()

    def __exit__(self, *_: object) -> None:
        self.close()


def read_frames(path: Path) -> list[Entry]:
    """Return a small capture's frames, but not its text notes. Raises what :class:`CaptureReader` raises."""
    with CaptureReader(path) as reader:
        return [entry for entry in reader if entry.kind is EntryKind.FRAME]
