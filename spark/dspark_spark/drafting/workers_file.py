"""Reads and watches `--workers-file`, which lists a server's draft workers and may be edited while the server runs.

    # comments and empty lines are skipped
    tcp://10.0.0.7:7777
    tcp://10.0.0.8:7777 checkpoints/v2

Each line has a worker's address, and its drafter's directory if that differs from `--speculative-config`. A relative
directory is relative to the file.

The file is read once a second. A change counts only when two reads in a row agree, because an editor may truncate a
file before it writes it. An invalid file changes nothing, and is reported once.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home
from dspark_proto.transports import TransportError, settings_files
from dspark_proto.transports.endpoint import check_peer, completed
from dspark_proto.transports.inproc import IN_PROCESS
from dspark_proto.transports.text_file import COMMENT_ANYWHERE, TextFileError, entries

PERIOD_S = 1.0
BYTES_MAX = 65536
WORKERS_MAX = 64
OPTION = "--workers-file"


@dataclass(frozen=True, slots=True)
class WorkerLine:
    """A worker's address, and its drafter's directory or None for the default.

    Messages name the `option` that gave the address, and its `place` in that option's file, if any.
    Raises UserError for an address that no worker can have.
    """

    address: str
    drafter: Path | None = None
    option: str = field(default="--worker", compare=False)
    place: str = field(default="", compare=False)

    def __post_init__(self) -> None:
        try:
            if self.address != IN_PROCESS:  # `MemberMaker` rejects this address if there is no in-process worker
                check_peer(self.address)
        except TransportError as error:
            raise self.error(str(error)) from None

    def error(self, reason: str, error_type: type[UserError] = UserError) -> UserError:
        """Return an error that names this line."""
        return error_type(reason, option=self.option, value=self.place)


def read(path: Path) -> bytes:
    """Return the file's bytes. Raises UserError when it cannot be read or is too large."""
    remedy = "write one worker address a line into it"
    try:
        raw = settings_files.read(path, is_watched=True).content
    except OSError as error:
        raise UserError(str(error.strerror), option=OPTION, value=path, remedy=remedy) from None
    if len(raw) > BYTES_MAX:
        raise UserError(f"more than {BYTES_MAX} bytes", option=OPTION, value=path, remedy=remedy)
    return raw


def parse(raw: bytes, path: Path) -> tuple[WorkerLine, ...]:
    """Return the workers of a file, in order. Raises UserError that names the line and the remedy."""
    try:
        lines = entries(raw, path, COMMENT_ANYWHERE)
    except TextFileError as error:
        raise UserError(option=OPTION, value=error) from None  # its text begins with the path
    workers_by_address: dict[str, WorkerLine] = {}
    for line in lines:
        written_address, *directory = line.text.split(maxsplit=1)
        if (address := completed(written_address)) in workers_by_address:
            raise UserError(f"{address} is there twice: keep one of the lines", option=OPTION, value=line.where)
        drafter = path.absolute().parent / expand_home(directory[0]) if directory else None
        workers_by_address[address] = WorkerLine(address, drafter, OPTION, line.where)
    if len(workers_by_address) > WORKERS_MAX:
        raise UserError(f"{len(workers_by_address)} workers: name at most {WORKERS_MAX}", option=OPTION, value=path)
    return tuple(workers_by_address.values())


class WorkersWatch:
    """Polls the workers file for changes.

    `apply` receives the new list of workers. If it raises UserError, it must have changed nothing. `report` receives an
    error message, or None once the file is valid again. While `needs_retry` holds, an unchanged file is applied again.
    """

    def __init__(
        self,
        path: Path,
        seen: bytes,
        apply: Callable[[Sequence[WorkerLine]], None],
        report: Callable[[str | None], None],
        period_s: float = PERIOD_S,
        needs_retry: Callable[[], bool] = lambda: False,
    ) -> None:
        """Set up the watch. `seen` is the file's content when it was first read."""
        self._path = path
        self._apply = apply
        self._report = report
        self._needs_retry = needs_retry
        self._last_handled_read: bytes | str = seen
        self._last_read: bytes | str = seen
        self._period_s = period_s
        self._trouble: str | None = None
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start a thread that reads the file every `period_s` seconds."""
        self._thread = threading.Thread(target=self._run, name="workers-file", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread. Safe to call twice, and on a watch that was never started."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join(10)

    def _run(self) -> None:
        while not self._stop.wait(self._period_s):
            self.poll_once()

    def poll_once(self) -> None:
        """Read the file. If this read agrees with the previous read and is new, apply it or report its error."""
        try:
            content_or_error: bytes | str = read(self._path)
        except UserError as error:
            content_or_error = str(error)
        if content_or_error != self._last_read:
            self._last_read = content_or_error  # perhaps half written
        elif content_or_error != self._last_handled_read or self._needs_retry():
            self._last_handled_read = content_or_error
            self._apply_read(content_or_error)

    def _apply_read(self, content_or_error: bytes | str) -> None:
        try:
            if isinstance(content_or_error, str):
                raise UserError(content_or_error)
            self._apply(parse(content_or_error, self._path))
        except UserError as error:
            self._report_if_changed(str(error))
        else:
            self._report_if_changed(None)

    def _report_if_changed(self, trouble: str | None) -> None:
        if trouble != self._trouble:
            self._trouble = trouble
            self._report(trouble)
