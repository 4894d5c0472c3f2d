"""Appends the replies of `dspark run-batch` to its output, and reads earlier runs' replies so that a run can resume.

Invariants:

- A reply is handed to the operating system as soon as it ends, so a killed run loses at most half a line.
- A successful reply is never removed. Only a half-written last line and retried requests' errors are removed.
- A file with anything but dspark's own replies is refused before it is changed.
"""

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any

from dspark.errors import UserError
from dspark.offline.engine_client import InProcessReply
from dspark.offline.run_batch.input_file import BatchLine, CustomId
from dspark.system import IS_POSIX
from dspark.system.files import try_lock

ID_PREFIX = "batch_req_dspark_"
"""The beginning of an output line's `id`. The digest of its request follows, and then any of its --config."""
_LINE_START = f'{{"id": "{ID_PREFIX}'.encode()


@dataclass(frozen=True, slots=True)
class StoredReply:
    """The parts of an existing output line that are needed to resume."""

    custom_id: CustomId | None
    digest: str
    """The digest of its request."""
    options_digest: str
    """The digest of its engine's --config. It is empty if a server has answered."""
    is_success: bool
    identity: str
    """The text of its model's identity. It is empty if 0.10.0 has written the line, or another server has answered."""
    model: str | None
    """The `model` of the response's body."""
    fingerprint: str | None
    """The `system_fingerprint` of the response's body."""
    has_scores: bool
    """Whether `read_scores` finds any in the response's body."""


class OutputFile:
    """The output of a batch, which is locked against a second run. Its methods raise UserError.

    `options_digest` stands for the options of this run's engine. It is empty if a server answers.
    """

    def __init__(self, path: Path, options_digest: str = "") -> None:
        self.path = path
        self._options_digest = options_digest
        self._is_stream = path.exists() and not path.is_file()  # a pipe or a terminal, which cannot be read back
        self._has_partial_line = False
        self._file = self._open(path)

    def close(self) -> None:
        with suppress(OSError):  # `_append` has already reported a failed write
            self._file.close()

    def read_answered(self) -> dict[CustomId, StoredReply]:
        """Return the successful replies by their ids."""
        replies = {}
        with self._explaining_errors():
            for _, reply in self._read_lines():
                if reply is None or not reply.is_success or reply.custom_id is None:
                    continue
                # The digest in a line without an identity covers the model's path too, so it cannot be compared.
                if self._options_digest and reply.identity and reply.options_digest not in ("", self._options_digest):
                    raise UserError(
                        f"{self.path} has replies of another --config: name another --output-file. To keep them and "
                        "go on with other options, start `dspark serve` and give its --url"
                    )
                replies[reply.custom_id] = reply
        return replies

    def read_body(self, line: BatchLine) -> Mapping[str, Any]:
        """Return the body of the successful reply to a line that has one."""
        with self._explaining_errors():
            raw_line = next(
                raw for raw, reply in self._read_lines() if reply and reply.is_success and reply.digest == line.digest
            )
        body: Mapping[str, Any] = json.loads(raw_line)["response"]["body"]
        return body

    def prepare(self, pending_ids: Collection[CustomId]) -> None:
        """Remove a half-written last line, and the errors that this run will replace.

        These are the errors of `pending_ids`, and the errors for input lines without an id.
        """

        def is_outdated(reply: StoredReply | None) -> bool:
            if reply is None or reply.is_success:
                return False
            return reply.custom_id in pending_ids or reply.custom_id is None

        with self._explaining_errors():
            if any(is_outdated(reply) for _, reply in self._read_lines()):
                self._replace_with(raw_line for raw_line, reply in self._read_lines() if not is_outdated(reply))
            self._repair_last_line()

    def append_reply(self, line: BatchLine, reply: InProcessReply) -> None:
        request_id = reply.body.get("id", line.digest) if isinstance(reply.body, dict) else line.digest
        response = {"status_code": reply.status, "request_id": request_id, "body": reply.body}
        error = None
        if reply.status != HTTPStatus.OK:
            error = {"code": reply.body["error"].get("code") or "request_failed", "message": reply.error_message}
        self._append(line, response, error, reply.identity)

    def append_problem(self, line: BatchLine) -> None:
        """Append the error of an input line that is not a valid request."""
        self._append(line, None, {"code": "invalid_line", "message": line.problem})

    def _append(
        self, line: BatchLine, response: dict[str, Any] | None, error: dict[str, Any] | None, identity: str = ""
    ) -> None:
        if self._has_partial_line:  # a write has failed, as on a full disk, and its fragment must stay the last line
            return
        reply_id = f"{ID_PREFIX}{line.digest}_{self._options_digest}".removesuffix("_")
        record = {"id": reply_id, "custom_id": line.custom_id, "response": response, "error": error}
        if identity:
            record["model_identity"] = identity
        raw_line = f"{json.dumps(record)}\n".encode()
        self._has_partial_line = True
        with self._explaining_errors():
            self._file.write(raw_line)
            self._file.flush()
            is_replaced = not self._is_stream and not _is_still_at(self._file.fileno(), Path(self._file.name))
        self._has_partial_line = False
        if is_replaced:
            raise UserError(
                f"--output-file {self.path} was moved, deleted or replaced, as an editor does when it saves: "
                "run the same command again to send the lines that it lacks"
            )

    def _open(self, path: Path) -> IO[bytes]:
        with self._explaining_errors():
            file: IO[bytes] = path.open("ab" if self._is_stream else "a+b")
        with suppress(OSError):  # some network file systems have no locks
            if not self._is_stream and not _lock(file.fileno(), path):
                file.close()
                raise UserError(f"--output-file {self.path}: another `dspark run-batch` is writing it")
        return file

    def _read_lines(self) -> Iterator[tuple[bytes, StoredReply | None]]:
        """Yield each line with its reply, which is None for a blank line and for half a last line."""
        if self._is_stream:
            return
        self._file.seek(0)
        # An editor may have saved the file with bare carriage returns, which a reply never contains.
        raw_lines = (raw_line for text in self._file for raw_line in text.splitlines(keepends=True))
        for number, raw_line in enumerate(raw_lines, 1):
            reply = _parse_reply(raw_line)
            if reply is None and raw_line.strip() and not _is_partial_line(raw_line):
                raise UserError(f"--output-file {self.path}: line {number} is no reply of a batch: name another file")
            if reply is not None and not reply.digest:
                raise UserError(
                    f"--output-file {self.path}: line {number} is another program's reply, whose request and model "
                    "are unknown: name another file, or delete this one"
                )
            yield raw_line, reply

    def _repair_last_line(self) -> None:
        last_line, last_reply = b"\n", None
        for last_line, last_reply in self._read_lines():  # noqa: B007
            pass
        if last_line.endswith(b"\n"):
            return
        if last_reply is None:
            self._file.truncate(self._file.seek(-len(last_line), os.SEEK_END))
        else:
            self._file.write(b"\n")

    def _replace_with(self, lines: Iterator[bytes]) -> None:
        """Write the lines to a new file, which takes the output's place once it is whole."""
        real_path = self.path.resolve()
        descriptor, new_name = tempfile.mkstemp(dir=real_path.parent, prefix=f".{real_path.name}.")
        try:
            with os.fdopen(descriptor, "wb") as new_file:
                new_file.writelines(lines)
                new_file.flush()
                os.fsync(descriptor)
            shutil.copymode(real_path, new_name)
            # Windows cannot replace an open file. Elsewhere it stays open, so that the lock lasts until it is replaced.
            if not IS_POSIX:
                self._file.close()
            os.replace(new_name, real_path)
            self._file.close()
        finally:
            Path(new_name).unlink(missing_ok=True)
        self._file = self._open(real_path)  # `self.path` may be a descriptor's link to the old file

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UserError(f"--output-file {self.path}: {error.strerror}") from None


def _lock(descriptor: int, path: Path) -> bool:
    """Lock the open file. Return False if another run has the lock, or has replaced the file since it was opened."""
    return try_lock(descriptor) and _is_still_at(descriptor, path)


def _is_still_at(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except FileNotFoundError:
        return False


def read_scores(body: Mapping[str, Any]) -> object:
    """Return the vectors or scores in the body of an answer, or None if it has none."""
    return body.get("data") or body.get("results")


def _parse_reply(raw_line: bytes) -> StoredReply | None:
    """Return the reply in a line, or None if it has none. That of another program has no `digest`."""
    try:
        record = json.loads(raw_line.decode("utf-8-sig"))
        custom_id = record["custom_id"]
        response = record["response"] or {}
        is_success = not record["error"] and response.get("status_code") == HTTPStatus.OK
        body = response["body"] if isinstance(response.get("body"), dict) else {}
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None
    if not isinstance(custom_id, str | int | None):
        return None
    _, _, digests = str(record.get("id")).partition(ID_PREFIX)
    digest, _, options_digest = digests.partition("_")
    return StoredReply(
        custom_id,
        digest,
        sys.intern(options_digest),
        is_success,
        identity=_share_text(record.get("model_identity")) or "",
        model=_share_text(body.get("model")),
        fingerprint=_share_text(body.get("system_fingerprint")),
        has_scores=read_scores(body) is not None,
    )


def _share_text(value: object) -> str | None:
    """Return the one copy of a text that most replies repeat, or None for any other value."""
    return sys.intern(value) if value and isinstance(value, str) else None


def _is_partial_line(raw_line: bytes) -> bool:
    """Return whether this is what a killed run leaves of its last line. A power cut may pad that with NUL bytes.

    Whole replies with an unknown line end between or after them are no such fragment.
    """
    content = raw_line.rstrip(b"\0")
    if raw_line.endswith((b"\n", b"\r")) or not _LINE_START.startswith(content[: len(_LINE_START)]):
        return False
    try:
        _, end = json.JSONDecoder().raw_decode(content.decode("latin-1"))
    except ValueError, RecursionError:
        return content.count(_LINE_START) <= 1
    return end == len(content)
