"""Reads and writes a recording of vLLM's own drafter, for `dspark check --replay`. The file holds users' text.

After `MAGIC` come records, each with its length and CRC-32. The first is `RecordingHeader` as JSON. Every other record
is one request's step: the five numbers of `_STEP`, the tokens and drafts as int32, and the taps in bf16. Everything is
little-endian.
"""

import json
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dspark.errors import UserError
from dspark.models.segments import Taps

MAGIC = b"dspark recording 1\n"
MAX_FILE_BYTES = 256 << 20
LONGEST_TEXT = 1024
"""The limit on a recorded request's tokens, which fits into any worker's context."""
NO_ANCHOR = -1
_RECORD_HEADER = struct.Struct("<II")
"""A record's length and CRC-32."""
_STEP = struct.Struct("<5i")
"""A step's request number, first position, number of tokens, anchor, and number of drafts."""


class RecordingHeader(NamedTuple):
    """The target's `layers` that the drafter reads, counted from 0, and the `width` of one layer's hidden state."""

    layers: list[int]
    width: int


class RecordedRound(NamedTuple):
    """vLLM's drafts after the anchor at `position`."""

    position: int
    anchor: int
    drafts: list[int]


@dataclass(slots=True)
class RecordedRequest:
    """A recorded request, from its first position on. `taps` is a list of chunks, with one row per token."""

    tokens: list[int] = field(default_factory=list)
    taps: list[Taps] = field(default_factory=list)
    rounds: list[RecordedRound] = field(default_factory=list)


class RecordingWriter:
    """Creates a recording that only its owner can read. It never replaces an existing file. Raises OSError."""

    def __init__(self, path: Path) -> None:
        self._file = os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")
        self._file.write(MAGIC)
        self._file.flush()
        self.close = self._file.close

    def begin(self, header: RecordingHeader) -> None:
        self._write_record(json.dumps(header._asdict()).encode())

    def add(
        self, request: int, first: int, tokens: Sequence[int], taps: Taps, anchor: int, drafts: Sequence[int]
    ) -> bool:
        """Append one request's step, or return False if the file is full.

        `request` is the request's number in the file, and `first` the position of the first of `tokens`.
        `anchor` is `NO_ANCHOR` inside a prompt.
        """
        numbers = _STEP.pack(request, first, len(tokens), anchor, len(drafts))
        return self._write_record(
            numbers + np.array([*tokens, *drafts], "<i4").tobytes() + taps.astype("<u2").tobytes()
        )

    def _write_record(self, body: bytes) -> bool:
        if self._file.tell() + _RECORD_HEADER.size + len(body) > MAX_FILE_BYTES:
            return False
        self._file.write(_RECORD_HEADER.pack(len(body), zlib.crc32(body)) + body)
        self._file.flush()  # it can be replayed while vLLM runs, and after vLLM was killed
        return True


def read(path: Path) -> tuple[RecordingHeader, list[RecordedRequest]]:
    """Read a recording. Raises UserError unless it is intact and has at least one round."""
    try:
        with path.open("rb") as file:
            if file.read(len(MAGIC)) != MAGIC:
                raise UserError(f'{path} is no recording: vLLM writes one with "method": "dspark_record"')
            records = _split_records(memoryview(file.read(MAX_FILE_BYTES)))
        header = _decode_header(next(records, None))
        requests = _decode_requests(records, header)
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}") from None
    except (ValueError, TypeError, RecursionError, struct.error) as error:
        raise UserError(f"{path} is damaged ({error}): copy it again while vLLM is idle, or record anew") from None
    if not requests:
        raise UserError(
            f"{path} has no round: send vLLM requests with temperature 0 and new prompts of under {LONGEST_TEXT} tokens"
        )
    return header, requests


def _split_records(data: memoryview) -> Iterator[memoryview]:
    while data:
        if len(data) < _RECORD_HEADER.size:
            raise ValueError("it ends within a record")
        body_bytes, checksum = _RECORD_HEADER.unpack_from(data)
        body = data[_RECORD_HEADER.size :][:body_bytes]
        if len(body) < body_bytes:
            raise ValueError("it ends within a record")
        data = data[_RECORD_HEADER.size + body_bytes :]
        if zlib.crc32(body) != checksum:
            raise ValueError("a record's checksum is wrong")
        yield body


def _decode_header(record: memoryview | None) -> RecordingHeader:
    """Decode the header. A file has none before vLLM's first step, and then gets a placeholder."""
    header = RecordingHeader([0], 1) if record is None else RecordingHeader(**json.loads(bytes(record)))
    if not header.layers or any(type(value) is not int for value in (*header.layers, header.width)) or header.width < 1:
        raise ValueError("its header names no taps")
    return header


def _decode_requests(records: Iterator[memoryview], header: RecordingHeader) -> list[RecordedRequest]:
    requests: dict[int, RecordedRequest] = {}
    for record in records:
        request_number, first_position, token_count, anchor, draft_count = _STEP.unpack_from(record)
        request = requests.setdefault(request_number, RecordedRequest())
        width = len(header.layers) * header.width
        tap_bytes = 2 * token_count * width
        expected_bytes = _STEP.size + 4 * (token_count + draft_count) + tap_bytes
        if token_count < 1 or draft_count < 0 or len(record) != expected_bytes:
            raise ValueError("a record's sizes do not add up")
        ids = np.frombuffer(record, "<i4", token_count + draft_count, _STEP.size).tolist()
        is_contiguous = first_position == len(request.tokens) and first_position + token_count <= LONGEST_TEXT
        if not is_contiguous or min(ids) < 0 or (anchor < 0 and draft_count):
            raise ValueError("a record does not continue its request")
        request.tokens += ids[:token_count]
        request.taps.append(np.frombuffer(record[len(record) - tap_bytes :], "<u2").reshape(token_count, width))
        if draft_count:
            request.rounds.append(RecordedRound(first_position + token_count, anchor, ids[token_count:]))
    return [request for request in requests.values() if request.rounds]
