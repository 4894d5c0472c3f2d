"""Starts the server process behind an `LLM`, and exchanges requests with it. `engine_process` describes the messages.

The engine runs in a separate process, because it sets signal handlers, logging, OpenMP's variables and the garbage
collector, and because llama.cpp may abort. That process is a new interpreter which never imports the caller's script.

Invariants:

- Only this module's threads touch the pipes, so a KeyboardInterrupt cannot cut a message in two.
- Request ids are never reused, so a late reply to a cancelled batch cannot be mistaken for a reply to a later batch.
"""

import itertools
import json
import os
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from http import HTTPStatus
from typing import Any

from dspark.app.instances import head_start
from dspark.app.options import file_options
from dspark.process.children import handover
from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

MAX_CHOICES_IN_FLIGHT = 128
"""The most completions (the sum of `n`) submitted at once. The engine refuses requests if its queue is full."""
MAX_BYTES_IN_FLIGHT = 64 << 20
"""The limit on the total size of submitted bodies. The engine keeps a request's images until it has answered."""
STOP_TIMEOUT_S = 30.0
_USER_ERROR_STATUS = 2
_REPEAT_INTERVAL_S = 0.01


@dataclass(frozen=True, slots=True)
class InProcessRequest:
    """An HTTP request for the engine. It is a GET if its body is empty."""

    path: str
    body: str = ""
    choices: int = 1
    validate_only: bool = False
    chat_template: str | None = None


@dataclass(frozen=True, slots=True)
class InFlight:
    """A submitted request without its body, which may be large. `key` is the caller's number for the request."""

    key: int
    choices: int
    body_bytes: int


@dataclass(frozen=True, slots=True)
class InProcessReply:
    """An HTTP status and body, with the request's fields that had no effect."""

    status: int
    body: Any
    """A JSON object, except that TEI's form of reranking is answered with a list."""
    ignored_fields: str
    identity: str = ""
    """The text of the `ModelIdentity` of the model that has answered, if the server reports one."""

    @property
    def error_message(self) -> str:
        return str(self.body["error"]["message"])

    def to_exception(self, subject: str) -> Exception:
        """Return a ValueError for an invalid request, and a RuntimeError for a failure of the engine."""
        error_type = ValueError if self.status < HTTPStatus.INTERNAL_SERVER_ERROR else RuntimeError
        return error_type(f"{subject}: {self.error_message}")


class EngineClient:
    """The caller's end of an engine process. Unless it is `quiet`, the engine's log goes to `sys.stderr`."""

    def __init__(self, options: Mapping[str, object], *, quiet: bool) -> None:
        self._owner_pid = os.getpid()
        self._quiet = quiet
        self._is_closed = False
        self._request_ids = itertools.count()
        self._batch_lock = threading.RLock()
        self._running_batch: object | None = None
        self._call_replies: dict[int, queue.SimpleQueue[dict[str, Any]]] = {}
        """The place for the reply to each request of `call`, by its id."""
        self._outgoing: queue.SimpleQueue[str | None] = queue.SimpleQueue()  # None ends the writing thread
        self._incoming: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        encoded_options = encode({**options, "parent_pid": self._owner_pid})
        files = file_options.collect_for_keywords(options)
        self._child = head_start.start_engine()
        self._child.on_output = self._receive_reply
        for line in list(self._child.tail):  # a process that has started early may have failed in its imports
            self._relay_log(line)
        self._child.on_log = self._relay_log
        handover.send(self._child, files)
        self._outgoing.put(encoded_options)
        threading.Thread(target=self._write_messages, name="dspark-llm", daemon=True).start()

    @property
    def exit_status(self) -> int | None:
        """The exit status of the engine's process, or None while it runs."""
        return self._child.process.returncode

    def wait_ready(self) -> None:
        """Wait until the model is loaded. Raises ValueError for wrong options, and RuntimeError for other failures."""
        if not self._child.wait_ready():
            self.close()
            raise self._explain_exit()

    def exchange(
        self, requests: Iterable[tuple[int, InProcessRequest]], on_reply: Callable[[int, InProcessReply], None]
    ) -> None:
        """Send each (key, request) as soon as the engine has room, and call `on_reply` with each key and reply.

        An exception cancels the running requests. The replies that have arrived by then are still delivered, and a
        delivery that the exception has interrupted is repeated.
        """
        self._require_owner()
        in_flight: dict[int, InFlight] = {}
        undelivered: deque[dict[str, Any]] = deque()

        def deliver(message: Mapping[str, Any]) -> None:
            if message.get("id") in in_flight:
                on_reply(in_flight[message["id"]].key, _read_reply(message))
                del in_flight[message["id"]]

        def deliver_next() -> None:
            undelivered.append(self._receive(self._incoming))
            deliver(undelivered[0])
            undelivered.popleft()

        with self._batch_lock:
            try:
                for key, request in requests:
                    while in_flight and not has_room(in_flight, request):
                        deliver_next()
                    request_id = next(self._request_ids)
                    in_flight[request_id] = InFlight(key, request.choices, len(request.body))
                    self._outgoing.put(encode({"id": request_id, **asdict(request)}))
                while in_flight:
                    deliver_next()
            except BaseException:
                undelivered.extend(self._incoming.get() for _ in range(self._incoming.qsize()))
                self._outgoing.put(encode({"cancel": list(in_flight)}))
                for message in undelivered:
                    with suppress(Exception):  # the first error is the one to report
                        deliver(message)
                raise

    @contextmanager
    def running_batch(self) -> Iterator[None]:
        """Make all exchanges in the block one batch, for which other threads wait, and which they abort as a whole."""
        self._require_owner()
        with self._batch_lock:
            try:
                self._running_batch = object()
                yield
            finally:
                self._running_batch = None

    def call(self, path: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
        """Return the answer to a POST, or without a `body` to a GET, even while another thread runs a batch."""
        self._require_owner()
        request_id = next(self._request_ids)
        request = InProcessRequest(path, "" if body is None else encode(body))
        replies = self._call_replies[request_id] = queue.SimpleQueue()
        try:
            self._outgoing.put(encode({"id": request_id, **asdict(request)}))
            reply = _read_reply(self._receive(replies))
        finally:
            del self._call_replies[request_id]
        if reply.status != HTTPStatus.OK:
            raise reply.to_exception(path)
        return dict(reply.body)

    def call_between_batches(
        self, path: str, body: Mapping[str, object], while_waiting: Callable[[], object] = lambda: None
    ) -> dict[str, Any]:
        """Wait for any batch of another thread to end, and `call` before the next begins."""
        while not self._batch_lock.acquire(timeout=_REPEAT_INTERVAL_S):
            while_waiting()
        try:
            return self.call(path, body)
        finally:
            self._batch_lock.release()

    def call_until_batch_ends(self, path: str, body: Mapping[str, object]) -> None:
        """Repeat a `call` while the current batch runs, since that submits more requests whenever some end."""
        batch = self._running_batch
        while batch is not None and batch is self._running_batch:
            self.call(path, body)
            time.sleep(_REPEAT_INTERVAL_S)

    def close(self) -> None:
        """End the engine's process, with its workers and ranks, and wait for that."""
        if self._is_closed or os.getpid() != self._owner_pid:  # a forked copy of the caller must leave the engine alone
            return
        self._is_closed = True
        try:
            self._child.stop(STOP_TIMEOUT_S)
        finally:
            self._outgoing.put(None)

    def _require_owner(self) -> None:
        if os.getpid() != self._owner_pid:
            raise RuntimeError("an LLM works only in the process that created it")

    def _receive(self, messages: queue.SimpleQueue[dict[str, Any]]) -> dict[str, Any]:
        """Return the next of the engine's `messages`, or raise the reason why it has ended."""
        while not self._is_closed:
            try:
                return messages.get(timeout=SIGNAL_POLL_INTERVAL_S)
            except queue.Empty:
                pass  # `suppress` is Python code, so a Ctrl-C inside it would show `Empty` in its traceback
            if self._child.has_ended and messages.empty():
                self.close()
                raise self._explain_exit()
        raise RuntimeError("this LLM is closed: create another one")

    def _explain_exit(self) -> Exception:
        child = self._child
        log = "\n".join(child.tail).strip()
        if child.process.returncode == _USER_ERROR_STATUS:
            return ValueError(child.failure or log)
        return RuntimeError(f"dspark's engine has ended ({child.explain_end()}). The end of its log:\n{log}")

    def _write_messages(self) -> None:
        assert self._child.process.stdin is not None
        with suppress(OSError), self._child.process.stdin as pipe:  # `_receive` reports that the engine has ended
            for line in iter(self._outgoing.get, None):
                pipe.write(f"{line}\n".encode())
                pipe.flush()

    def _receive_reply(self, line: str) -> None:
        with suppress(ValueError, AttributeError):  # no JSON object: from `sitecustomize`, or cut off by a kill
            message = json.loads(line)
            self._call_replies.get(message.get("id"), self._incoming).put(message)

    def _relay_log(self, line: str) -> None:
        """Copy the log through `sys.stderr`, because a notebook does not show what a child process writes."""
        if not self._quiet:
            print(f"{line}\n", end="", file=sys.stderr, flush=True)


def _read_reply(message: Mapping[str, Any]) -> InProcessReply:
    return InProcessReply(
        message["status"], json.loads(message["body"]), message["ignored"], message.get("identity", "")
    )


def has_room(in_flight: Mapping[int, InFlight], request: InProcessRequest) -> bool:
    """Return whether the request may be submitted beside the requests in flight."""
    choices = request.choices + sum(submitted.choices for submitted in in_flight.values())
    body_bytes = len(request.body) + sum(submitted.body_bytes for submitted in in_flight.values())
    return choices <= MAX_CHOICES_IN_FLIGHT and body_bytes <= MAX_BYTES_IN_FLIGHT


def encode(value: object) -> str:
    """Return `value` as JSON in ASCII. Raises TypeError for an object that has no such form."""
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
