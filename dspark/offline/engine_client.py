"""Starts the engine's process, and exchanges requests and replies with it. `engine_process` describes the messages.

The engine has a process of its own, because it sets signal handlers, logging, OpenMP's variables and the garbage
collector, and because llama.cpp may abort. That process is a new interpreter which never imports the caller's script.

Invariants:

- Only this module's threads touch the pipes, so a KeyboardInterrupt cannot cut a message in two.
- Request ids are never reused, so a late reply to a cancelled batch cannot pass for one of a later batch.
"""

from __future__ import annotations

import itertools
import json
import os
import queue
import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from dspark import system
from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

MAX_CHOICES_IN_FLIGHT = 128
"""The number of choices that are submitted at once. The engine refuses requests when its queue is full."""
STOP_TIMEOUT_S = 30.0
_USER_ERROR_STATUS = 2
_LOG_TAIL_LINES = 40


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP status and body, with the request's fields that had no effect."""

    status: int
    body: dict[str, Any]
    ignored_fields: str


class EngineClient:
    """The caller's end of an engine process. Unless it is `quiet`, the engine's log goes to `sys.stderr`."""

    def __init__(self, options: Mapping[str, object], *, quiet: bool) -> None:
        self._owner_pid = os.getpid()
        self._quiet = quiet
        self._is_closed = False
        self._request_ids = itertools.count()
        self._batch_lock = threading.Lock()
        self._outgoing: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._incoming: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self._log_tail: deque[str] = deque(maxlen=_LOG_TAIL_LINES)
        encoded_options = _encode({**options, "parent_pid": self._owner_pid})
        command = [sys.executable, "-P", "-m", "dspark.offline.engine_process", encoded_options]
        pipe = subprocess.PIPE
        self._process = system.Child(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, errors="replace")
        self._threads = [
            threading.Thread(target=task, name="dspark-llm", daemon=True)
            for task in (self._write_messages, self._read_messages, self._relay_log)
        ]
        for thread in self._threads:
            thread.start()

    def wait_ready(self) -> None:
        """Wait until the model is loaded. Raises ValueError for wrong options, and RuntimeError for other failures."""
        self._receive()

    def post_all(self, path: str, bodies: Sequence[Mapping[str, Any]]) -> Generator[tuple[int, Reply], None, None]:
        """Send the requests, and yield each one's index and reply as it finishes. Closing this cancels the rest."""
        if os.getpid() != self._owner_pid:
            raise RuntimeError("an LLM works only in the process that created it")
        waiting = deque(enumerate(map(_encode, bodies)))
        max_choices = max((body["n"] for body in bodies if isinstance(body.get("n"), int)), default=1)
        max_in_flight = max(1, MAX_CHOICES_IN_FLIGHT // max(1, max_choices))
        index_by_id: dict[int, int] = {}
        with self._batch_lock:
            try:
                while waiting or index_by_id:
                    while waiting and len(index_by_id) < max_in_flight:
                        index, body = waiting.popleft()
                        request_id = next(self._request_ids)
                        index_by_id[request_id] = index
                        self._outgoing.put(_encode({"id": request_id, "path": path, "body": body}))
                    message = self._receive()
                    if message.get("id") in index_by_id:
                        reply = Reply(message["status"], json.loads(message["body"]), message["ignored"])
                        yield index_by_id.pop(message["id"]), reply
            finally:
                if index_by_id:
                    self._outgoing.put(_encode({"cancel": list(index_by_id)}))

    def close(self) -> None:
        """End the engine's process, with its workers and ranks, and wait for that."""
        if self._is_closed or os.getpid() != self._owner_pid:  # a forked copy of the caller must leave the engine alone
            return
        self._is_closed = True
        descendants = []
        if self._process.poll() is None:
            with suppress(psutil.Error):
                descendants = psutil.Process(self._process.pid).children(recursive=True)
        try:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_TIMEOUT_S)
        finally:
            self._process.kill()
            self._process.wait()
            for process in descendants:
                with suppress(psutil.Error):
                    process.kill()
            self._outgoing.put(None)
        for thread in self._threads:
            if thread is not threading.current_thread():  # the garbage collector may call this in any thread
                thread.join(1.0)

    def _receive(self) -> dict[str, Any]:
        """Return the engine's next message, or raise the reason why it has ended."""
        while not self._is_closed:
            with suppress(queue.Empty):
                return self._incoming.get(timeout=SIGNAL_POLL_INTERVAL_S)
            if self._process.poll() is not None:
                self.close()
                raise self._explain_exit()
        raise RuntimeError("this LLM is closed: create another one")

    def _explain_exit(self) -> Exception:
        status = self._process.returncode
        log = "".join(self._log_tail).strip()
        if status == _USER_ERROR_STATUS:
            return ValueError(re.split(r"^(?:dspark|Error): ", log, flags=re.MULTILINE)[-1])
        cause = system.describe_crash(status) or f"status {status}"
        return RuntimeError(f"dspark's engine has ended ({cause}). The end of its log:\n{log}")

    def _write_messages(self) -> None:
        assert self._process.stdin is not None
        with suppress(OSError), self._process.stdin as pipe:  # `_receive` reports that the engine has ended
            for line in iter(self._outgoing.get, None):
                print(line, file=pipe, flush=True)

    def _read_messages(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as pipe:
            for line in pipe:
                with suppress(ValueError):  # the output of a `sitecustomize`, or the last line of a killed engine
                    self._incoming.put(json.loads(line))

    def _relay_log(self) -> None:
        """Copy the log through `sys.stderr`, because a notebook does not show what a child process writes."""
        assert self._process.stderr is not None
        with self._process.stderr as pipe:
            for line in pipe:
                self._log_tail.append(line)
                if not self._quiet:
                    with suppress(OSError, ValueError):  # if this thread died, the engine would block on a full pipe
                        print(line, end="", file=sys.stderr, flush=True)


def _encode(value: object) -> str:
    return json.dumps(value, default=_to_plain_value)


def _to_plain_value(value: Any) -> object:
    """Convert what scripts commonly pass and JSON lacks: paths, sets, ranges, and the values of numpy and torch."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset | range):
        return list(value)
    raise TypeError(f"dspark takes texts, numbers, lists and dictionaries, but got a {type(value).__name__}")
