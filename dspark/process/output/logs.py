"""Sets up a server's log: lines of text or JSON on standard error, in which repeated lines are summarised.

Modules log through the standard library; `configure` is called once, by the command. A thread of its own writes the
lines, so that a full disk or a pipe that nobody reads never holds up a decode step.
"""

import json
import logging
import os
import queue
import sys
import threading
import time
from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NoReturn

from dspark.process.children import link
from dspark.process.output import streams

ACCESS = "dspark_spark.http.access"
"""The name of the logger for HTTP requests."""
ROOT_LOGGERS = ("dspark", "dspark_proto", "dspark_spark", "dspark_workers")
REPEAT_WINDOW_S = 60.0
MAX_REPEATS_PER_WINDOW = 3
"""The number of similar lines that are written at once. Further lines are summed up at the end of the window."""
QUEUE_LINES = 10_000
FLUSH_S = 2.0
"""The longest wait for queued lines to be written."""
LAST_LINE_S = 10.0
"""The longest wait for the line that says why the process ends."""


def event(name: str, **fields: object) -> dict[str, object]:
    """Return the `extra` argument of a log call, which adds fields to its JSON line.

    Lines that have a field `cause` count as repeats if their fields are equal, even if their messages differ.
    """
    return {"fields": {"event": name, **fields}}


class LineFormat(logging.Formatter):
    """Formats `TIME LEVEL message`, or one JSON object. Times are UTC, so that several hosts' logs sort together."""

    def __init__(self, as_json: bool, role: str) -> None:
        super().__init__()
        self.as_json = as_json
        self._role = role

    def format(self, record: logging.LogRecord) -> str:
        timestamp = (
            datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        )
        message = record.getMessage()
        trace = {"exception": self.formatException(record.exc_info)} if record.exc_info else {}
        if not self.as_json:
            # Messages quote peers and clients, who must not be able to forge a line.
            return "\n".join([f"{timestamp} {record.levelname:<7} {streams.escape_line(message)}", *trace.values()])
        common_fields = {
            "time": timestamp,
            "level": record.levelname.lower(),
            "role": self._role,
            "logger": record.name,
        }
        return json.dumps({**common_fields, "message": message, **_fields(record), **trace}, default=str)


class RepeatedLineFilter:
    """Holds back lines that repeat within a window."""

    def __init__(self) -> None:
        self._line_counts: Counter[Hashable] = Counter()
        self._held_records: dict[Hashable, logging.LogRecord] = {}

    def admits(self, record: logging.LogRecord) -> bool:
        """Return whether to write the line now."""
        if record.name == ACCESS or record.levelno <= logging.DEBUG:
            return True
        fields = _fields(record)
        key = (record.name, repr(fields) if "cause" in fields else record.getMessage())
        self._line_counts[key] += 1
        if self._line_counts[key] <= MAX_REPEATS_PER_WINDOW:
            return True
        # Summaries come in the order of their last lines, so that the newest state stands last.
        self._held_records.pop(key, None)
        self._held_records[key] = record
        return False

    def end_window(self) -> list[logging.LogRecord]:
        """Return the last held line of each kind, with its count. Such a line is held in the next window too."""
        summaries = []
        for key, record in self._held_records.items():
            count = self._line_counts[key] - MAX_REPEATS_PER_WINDOW
            times = "times" if count > 1 else "time"
            message = f"{record.getMessage()} (repeated {count} {times})"
            changes = {"msg": message, "args": (), "exc_info": None, "fields": {**_fields(record), "repeats": count}}
            summaries.append(logging.makeLogRecord(vars(record) | changes))
        self._line_counts = Counter(dict.fromkeys(self._held_records, MAX_REPEATS_PER_WINDOW))
        self._held_records = {}
        return summaries


class QueuedLogWriter(logging.Handler):
    """Queues records for its thread. When the queue is full it drops them, and says later how many."""

    def __init__(self) -> None:
        super().__init__()
        self._queue: queue.SimpleQueue[logging.LogRecord | threading.Event] = queue.SimpleQueue()
        self._repeats = RepeatedLineFilter()
        self._dropped_count = self._reported_drop_count = 0
        threading.Thread(target=self._run, name="dspark-log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        if self._queue.qsize() < QUEUE_LINES:
            self._queue.put(record)
        else:
            self._dropped_count += 1

    def flush(self) -> None:
        """Write what is queued or held back. The logging module calls it when the process ends."""
        written = threading.Event()
        self._queue.put(written)
        written.wait(FLUSH_S)

    def _run(self) -> None:
        while True:
            flushed = self._write_until(time.monotonic() + REPEAT_WINDOW_S)
            for summary in self._repeats.end_window():
                self._write(summary)
            if dropped := self._dropped_count - self._reported_drop_count:
                self._reported_drop_count += dropped
                self._write(
                    _make_record(logging.WARNING, f"{dropped} log lines were dropped: standard error is too slow")
                )
            if flushed is not None:
                flushed.set()

    def _write_until(self, end_s: float) -> threading.Event | None:
        """Write queued records until `end_s`, or until a `flush` asks for it, whose event is then returned."""
        with suppress(queue.Empty):
            while (remaining_s := end_s - time.monotonic()) > 0:
                item = self._queue.get(timeout=remaining_s)
                if isinstance(item, threading.Event):
                    return item
                try:
                    if self._repeats.admits(item):
                        self._write(item)
                except Exception:  # arguments that do not fit their message must not end the log
                    self.handleError(item)
        return None

    def _write(self, record: logging.LogRecord) -> None:
        line = self.format(record)
        with suppress(OSError, ValueError):  # a full disk or a closed stream: there is nowhere to report it
            streams.write_now(sys.stderr, line + "\n")


def configure(level: str, log_format: str, role: str, access_log: bool = False) -> None:
    """Set up this process's log. `level` holds for dspark; libraries log from warnings on.

    `role` names this process in each JSON line. `access_log` turns on the lines for HTTP requests.
    """
    root = logging.getLogger()
    level_number = logging.getLevelNamesMapping()[level.upper()]
    writer = _writer() or QueuedLogWriter()
    writer.setFormatter(LineFormat(log_format == "json", role))
    root.addHandler(writer)
    root.setLevel(max(level_number, logging.WARNING))
    for name in ROOT_LOGGERS:
        logging.getLogger(name).setLevel(level_number)
    logging.getLogger(ACCESS).setLevel(logging.INFO if access_log else logging.WARNING)
    if log_format == "json":  # a collector would take each line of a bare traceback for an event
        logging.captureWarnings(True)
        sys.excepthook = lambda kind, error, trace: root.critical("the process failed", exc_info=error)
        threading.excepthook = lambda failed: root.critical("a thread failed", exc_info=failed.exc_value)


def child_arguments() -> list[str]:
    """Return the options that make a child `dspark` process log as this process does."""
    if _writer() is None:
        return []
    level = logging.getLevelName(logging.getLogger("dspark").level).lower()
    return ["--log-level", level, "--log-format", "json" if _json_format() else "text"]


def is_json() -> bool:
    return _json_format() is not None


def format_printed_line(text: str, level: int = logging.INFO) -> str:
    """Return a line that is printed at any log level, such as the ready line, as JSON if the log is JSON.

    It escapes nothing, which is left to the writer in `streams`.
    """
    formatter = _json_format()
    return text if formatter is None or _parse_json_line(text) else formatter.format(_make_record(level, text))


def message_of(line: str) -> str:
    """Return the text from which `format_printed_line` has made this line."""
    return str(_parse_json_line(line).get("message", line))


def relayed(role: str, line: str) -> str:
    """Return a child's log line, marked with the child's name."""
    entry = _parse_json_line(line)
    return json.dumps(entry | {"role": role}) if entry else f"[{role}] {line}"


def _parse_json_line(line: str) -> dict[str, Any]:
    with suppress(ValueError):
        if line.startswith("{"):
            return dict(json.loads(line))
    return {}


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return getattr(record, "fields", {})


def _make_record(level: int, message: str) -> logging.LogRecord:
    return logging.LogRecord("dspark", level, "", 0, message, (), None)


def _writer() -> QueuedLogWriter | None:
    return next((handler for handler in logging.getLogger().handlers if isinstance(handler, QueuedLogWriter)), None)


def _json_format() -> LineFormat | None:
    formatter = getattr(_writer(), "formatter", None)
    return formatter if isinstance(formatter, LineFormat) and formatter.as_json else None


def exit_at_once(reason: str, status: int) -> NoReturn:
    """End the process with a last line, from any thread, and without the interpreter's clean-up."""
    logging.shutdown()
    print_last_line(reason)
    os._exit(status)


def print_last_line(reason: str, *, needs_torch: bool = False) -> None:
    """Tell the parent and the user why the process ends. A full pipe cannot keep a failed server alive for long."""

    def write() -> None:
        link.send(link.ChildEvent.FAILURE, reason=reason, needs_torch=needs_torch)
        with suppress(OSError, ValueError):
            streams.write_now(sys.stderr, format_printed_line(f"dspark: {reason}", logging.ERROR) + "\n")

    writer = threading.Thread(target=write, name="dspark-last-line", daemon=True)
    writer.start()
    writer.join(LAST_LINE_S)
