"""Reads the input of `dspark run-batch`, which is JSON Lines in OpenAI's batch format, one line at a time.

Only the requests' ids stay in memory, and an invalid line does not affect the others.
"""

import hashlib
import io
import json
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from dspark.errors import UserError

type CustomId = str | int

LINE_FORMAT = '{"custom_id": "1", "method": "POST", "url": "/v1/chat/completions", "body": {...}}'
_ROUTE = re.compile(r"/?[\w-]+(/[\w-]+)*", re.ASCII)
_ROUTE_WITHOUT_VERSION = re.compile(r"/((chat/)?completions|embeddings|responses|messages(/\w+)?|decisions|systemone)")
"""The routes that exist only under /v1. Azure's batch files leave that out."""
_CARRIAGE_RETURN_BETWEEN_OBJECTS = re.compile(r"(?<=\})[ \t]*\r\s*(?=\ufeff?\{)")
"""The end of a line in a file without line feeds. No valid JSON has this, so any other carriage return is a space."""
_UNDECODED_BYTE = re.compile("[\udc80-\udcff]")
_STREAM_FIELDS = ("stream", "stream_options")
"""The fields that are left out of a body, because an output line holds a whole reply."""


@dataclass(frozen=True, slots=True)
class BatchLine:
    """One line of the input: a request, or the `problem` that makes it invalid."""

    number: int
    custom_id: CustomId | None = None
    """The line's id, or None if the id is missing, invalid, or taken by an earlier line."""
    path: str = ""
    body: str = ""
    choices: int = 1
    """The number of completions that the request asks for (its `n`)."""
    model: str = ""
    """The request's `model`, if it names one."""
    problem: str | None = None

    @property
    def route(self) -> str:
        """The server's path for the line's `path`, which may lack its first slash or /v1."""
        route = "/" + self.path.removeprefix("/")
        return f"/v1{route}" if _ROUTE_WITHOUT_VERSION.fullmatch(route) else route

    @property
    def digest(self) -> str:
        """A hash of the request, by which a later run knows that the line has not changed."""
        identity = json.dumps([self.custom_id, self.path, self.problem]) + self.body
        return hashlib.blake2b(identity.encode(), digest_size=12).hexdigest()


class InputFile:
    """An open batch file, whose lines can be read several times."""

    def __init__(self, path: Path, text: IO[str]) -> None:
        self.path = path
        self._text = text

    def read_lines(self) -> Iterator[BatchLine]:
        """Yield every line that is not blank, from the file's start. Raises UserError."""
        seen_ids: set[CustomId] = set()
        with _explaining_errors(self.path):
            self._text.seek(0)
            for number, text in enumerate(_split_lines(self._text), 1):
                if content := text.strip().lstrip("\ufeff"):  # concatenated files have byte order marks inside
                    yield _parse_line(number, content, seen_ids)


@contextmanager
def open_input(path: Path) -> Iterator[InputFile]:
    """Open a batch file, or a copy of a pipe. Raises UserError."""
    with ExitStack() as stack:
        with _explaining_errors(path):
            file: IO[bytes] = stack.enter_context(path.open("rb"))
            if not file.seekable():
                pipe = file
                file = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(pipe, file)
            file.seek(0)
            encoding = json.detect_encoding(file.read(4))
        text = io.TextIOWrapper(file, encoding, errors="surrogateescape", newline="\n")
        yield InputFile(path, stack.enter_context(text))


def _split_lines(text: IO[str]) -> Iterator[str]:
    for line in text:
        yield from _CARRIAGE_RETURN_BETWEEN_OBJECTS.split(line) if "\r" in line.rstrip() else [line]


@contextmanager
def _explaining_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UserError(f"--input-file {path}: {error.strerror}") from None
    except UnicodeError:
        raise UserError(f"--input-file {path} is no text: save it as JSON Lines in UTF-8") from None


def _parse_line(number: int, text: str, seen_ids: set[CustomId]) -> BatchLine:
    custom_id = None
    try:
        record = json.loads(text)
        custom_id = _register_id(record, seen_ids)
        if _UNDECODED_BYTE.search(text):
            raise ValueError("it has bytes that are not UTF-8: save the file as UTF-8")
        return _read_request(number, custom_id, record)
    except json.JSONDecodeError as error:
        problem = f"it is not valid JSON: {error.msg}, at column {error.colno}"
    except RecursionError:
        problem = "it is nested too deeply"
    except ValueError as error:
        problem = str(error)
    return BatchLine(number, custom_id, problem=f"line {number}: {problem}")


def _register_id(record: object, seen_ids: set[CustomId]) -> CustomId:
    """Return the record's id, and add it to `seen_ids`. Raises ValueError."""
    if not isinstance(record, dict):
        raise ValueError("it is not a JSON object")
    custom_id = record.get("custom_id")
    if not isinstance(custom_id, str | int) or isinstance(custom_id, bool):
        raise ValueError("custom_id: give a string that no other line has")
    if custom_id in seen_ids:
        raise ValueError(f"custom_id: an earlier line has {custom_id!r} too")
    seen_ids.add(custom_id)
    return custom_id


def _read_request(number: int, custom_id: CustomId, record: dict[str, Any]) -> BatchLine:
    """Return the record's request. Raises ValueError."""
    path = record.get("url")
    body = record.get("body")
    if str(record.get("method", "POST")).upper() != "POST":
        raise ValueError("method: a batch has only POST requests")
    if not isinstance(path, str) or not _ROUTE.fullmatch(path):
        raise ValueError("url: give the path of a route, such as /v1/chat/completions")
    if not isinstance(body, dict):
        raise ValueError("body: give the request as a JSON object")
    fields = {name: value for name, value in body.items() if name not in _STREAM_FIELDS}
    choices = max(body["n"], 1) if isinstance(body.get("n"), int) else 1
    return BatchLine(number, custom_id, path, json.dumps(fields), choices, model=str(body.get("model") or ""))
