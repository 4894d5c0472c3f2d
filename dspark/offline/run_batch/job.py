"""Runs one file of `dspark run-batch`: finds the lines that lack a reply, sends them, and reports the progress.

The input and the output are JSON Lines in OpenAI's batch format. Each reply records a digest of its request and the
identity of its model, so a run can resume an earlier run, and notices if a line or the model has changed since.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from http import HTTPStatus

from dspark.app import console
from dspark.errors import UserError
from dspark.offline.engine_client import EngineClient, InProcessReply, InProcessRequest
from dspark.offline.run_batch.input_file import LINE_FORMAT, BatchLine, CustomId, InputFile
from dspark.offline.run_batch.model_guard import ModelGuard
from dspark.offline.run_batch.output_file import OutputFile
from dspark.offline.run_batch.server_client import ServerClient
from dspark.process.output import live_line

LOGGED_PROGRESS_INTERVAL_S = 10.0
"""The time between two lines of progress, where no terminal shows it."""


def check_has_requests(source: InputFile) -> None:
    """Raise UserError for a file in which no line is a request, which is therefore no batch at all."""
    first_problem = None
    for line in source.read_lines():
        if line.problem is None:
            return
        first_problem = first_problem or line.problem
    raise UserError(
        f"--input-file {source.path} has no request ({first_problem or 'it is empty'}). "
        f"Write each request on one line, as {LINE_FORMAT}"
    )


class BatchFileJob:
    """Sends the lines of `source` that have no successful reply in `output`.

    The constructor writes nothing. It raises UserError if `output` has replies to other requests with the same ids.
    """

    def __init__(self, source: InputFile, output: OutputFile) -> None:
        self.line_count = 0
        self.failed_count = 0
        self._source = source
        self._output = output
        self._pending_ids: set[CustomId] = set()
        self._skipped_count = 0
        self._model_guard = ModelGuard(output)
        answered = output.read_answered()
        for line in source.read_lines():
            self.line_count += 1
            if line.custom_id is None:
                continue
            stored_reply = answered.pop(line.custom_id, None)
            if stored_reply is None:
                self._pending_ids.add(line.custom_id)
            elif stored_reply.digest == line.digest:
                self._skipped_count += 1
                self._model_guard.add_stored(stored_reply, line)
            else:
                raise UserError(
                    f"{output.path} has the reply to another request with the custom_id {line.custom_id!r} than line "
                    f"{line.number} of {source.path}: remove that reply, or name another --output-file"
                )
        for stored_reply in answered.values():  # those of another input
            self._model_guard.add_stored(stored_reply, None)
        self._ended_count = 0
        self._first_error: str | None = None
        self._in_flight: dict[int, BatchLine] = {}
        self._ignored_fields: set[str] = set()
        self._started_s = time.monotonic()

    @property
    def remaining_count(self) -> int:
        return self.line_count - self._skipped_count - self._ended_count

    def check_model(self, client: EngineClient | ServerClient) -> None:
        """Raise UserError unless the stored replies are from the model that answers now."""
        self._model_guard.check_server(client, has_pending_lines=bool(self._pending_ids))

    def run(self, client: EngineClient | ServerClient) -> None:
        """Send the pending lines, and append each reply as it ends."""
        self._output.prepare(self._pending_ids)
        self._started_s = time.monotonic()
        with _showing_progress(self._describe_progress):
            client.exchange(self._make_requests(), self._store_reply)

    def summarize(self) -> list[str]:
        answered_count = self._skipped_count + self._ended_count - self.failed_count
        by_earlier_runs = f", {self._skipped_count:,} of them by earlier runs" if self._skipped_count else ""
        lines = [f"{self._output.path}: {answered_count:,} of {self.line_count:,} lines are answered{by_earlier_runs}"]
        if self._ignored_fields:
            lines.append(f"warning: these parameters had no effect: {', '.join(sorted(self._ignored_fields))}")
        if self.failed_count or self.remaining_count:
            lines[0] += ". The same command sends the others again."
        if self.failed_count:
            lines.append(f"{self.failed_count:,} failed, such as {self._first_error}")
        return lines

    def _make_requests(self) -> Iterator[tuple[int, InProcessRequest]]:
        for line in self._source.read_lines():
            if line.custom_id is not None and line.custom_id not in self._pending_ids:
                continue
            if line.problem is None:
                self._in_flight[line.number] = line
                yield line.number, InProcessRequest(line.route, line.body, line.choices)
            else:
                self._output.append_problem(line)
                self._count_ended(line.problem)

    def _store_reply(self, number: int, reply: InProcessReply) -> None:
        line = self._in_flight.pop(number, None)
        if line is None:  # `exchange` repeats a delivery that Ctrl-C has interrupted
            return
        self._model_guard.check_reply(line, reply)
        self._output.append_reply(line, reply)
        self._ignored_fields.update(reply.ignored_fields.replace(",", " ").split())
        self._count_ended(None if reply.status == HTTPStatus.OK else f"line {number}: {reply.error_message}")

    def _count_ended(self, error: str | None) -> None:
        self._ended_count += 1
        if error is not None:
            self.failed_count += 1
            self._first_error = self._first_error or error

    def _describe_progress(self) -> str:
        text = f"{self.line_count - self.remaining_count:,} of {self.line_count:,} lines"
        if self.failed_count:
            text += f", {self.failed_count:,} failed"
        if answered_count := self._ended_count - self.failed_count:
            seconds_per_line = (time.monotonic() - self._started_s) / answered_count
            text += f", about {timedelta(seconds=round(self.remaining_count * seconds_per_line))} left"
        return text


@contextmanager
def _showing_progress(describe: Callable[[], str]) -> Iterator[None]:
    """Keep the progress at the foot of a terminal, or else write it to standard error now and then."""
    next_line_s = time.monotonic() + LOGGED_PROGRESS_INTERVAL_S

    def log_if_due() -> None:
        nonlocal next_line_s
        if time.monotonic() >= next_line_s:
            next_line_s = time.monotonic() + LOGGED_PROGRESS_INTERVAL_S
            console.note(describe())

    with live_line.show(describe) if sys.stdout.isatty() else live_line.call_every_second(log_if_due):
        yield
