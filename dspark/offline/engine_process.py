"""The engine process behind the Python API's `LLM`: `dspark serve`, with pipes in place of its port.

    python -m dspark.offline.engine_process

Requests go through the HTTP server's own ASGI application, so validation, defaults and results cannot differ from those
over HTTP. Each message is a line of JSON, in which `body` is the text of an HTTP body:

- Standard input begins with the settings files of `handover`, and a line with the options of `dspark serve`. They are
  no arguments, so that the process can start before its parent knows them.
- It then receives the fields of `engine_client.InProcessRequest` with an `id`, and `{"cancel": [ids]}`.
- Standard output sends `{"id", "status", "body", "ignored", "identity"}`, where `ignored` names the fields that had no
  effect, and `identity` the model. It also sends `{"ready": true}`, unless that goes through `link`, the usual channel
  from a child to its parent.

The process ends on SIGTERM, or when the process `parent_pid` ends. It does not wait for EOF on its input, because the
parent's forks keep the pipe open.
"""

import asyncio
import functools
import json
import logging
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import typer

from dspark.app import cli
from dspark.app.options import aliases, command_line
from dspark.errors import UserError
from dspark.models import identity
from dspark.process.children import child_processes, handover, link, quick_process
from dspark.process.health import event_loop_watch

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
LAST_REPLIES_S = 2.0
"""The time that running requests get to report the engine's failure themselves."""
_BUSY_CODES = ("server_busy", "rate_limit_exceeded")
"""The error codes of a request that has hit a limit, and is retried."""


class PipeTransport:
    """The engine's end of the pipes. It takes over standard input and output, and sends all printing to the log.

    The constructor waits for the `options`, and raises ValueError if the input ends instead.
    """

    def __init__(self) -> None:
        input_descriptor, output_descriptor = child_processes.take_over_pipes()
        self._requests = os.fdopen(input_descriptor, encoding="utf-8")
        self._replies = os.fdopen(output_descriptor, "w", encoding="utf-8")
        self.options: dict[str, Any] = json.loads(self._requests.readline())
        self._inbox: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        """The messages that are not dispatched yet. They wait here while a group of ranks restarts."""
        self._schedule_dispatch: Callable[[], object] = lambda: None
        self._running: dict[int, asyncio.Task[None]] = {}
        self._request_ended = asyncio.Condition()
        self._outbox: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._write_replies, name="dspark-replies", daemon=True).start()
        threading.Thread(target=self._read_messages, name="dspark-pipe", daemon=True).start()

    def serve(self, app: ASGIApp, is_alive: Callable[[], bool], on_signal: Callable[[], None]) -> None:
        """Answer requests until SIGTERM, or until `is_alive` returns False."""
        is_stopping = False
        stop_requested = asyncio.Event()

        def stop(number: int, frame: object) -> None:
            nonlocal is_stopping
            is_stopping = True
            on_signal()
            with suppress(RuntimeError):  # no loop is running
                asyncio.get_running_loop().call_soon_threadsafe(stop_requested.set)

        async def run() -> None:
            loop = asyncio.get_running_loop()
            self._request_ended = asyncio.Condition()  # a condition belongs to one event loop
            self._schedule_dispatch = lambda: loop.call_soon_threadsafe(self._dispatch, app)
            if not link.send(link.ChildEvent.READY):
                self._send({"ready": True})
            self._dispatch(app)
            with event_loop_watch.exiting_if_hung():
                while is_alive() and not is_stopping:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(stop_requested.wait(), POLL_INTERVAL_S)
            self._schedule_dispatch = lambda: None
            if self._running and not is_stopping:
                await asyncio.wait(list(self._running.values()), timeout=LAST_REPLIES_S)

        earlier_handler = signal.signal(signal.SIGTERM, stop)
        asyncio.run(run())
        self._outbox.join()
        _with_chat_template.cache_clear()  # its applications would keep the model loaded during a restart
        if not is_stopping:
            signal.signal(signal.SIGTERM, earlier_handler)

    def _read_messages(self) -> None:
        for line in self._requests:
            self._inbox.put(json.loads(line))
            with suppress(RuntimeError):  # the loop has just closed
                self._schedule_dispatch()

    def _dispatch(self, app: ASGIApp) -> None:
        while not self._inbox.empty():
            message = self._inbox.get()
            if "cancel" in message:
                for request_id in self._running.keys() & message["cancel"]:
                    self._running.pop(request_id).cancel()
            else:
                self._running[message["id"]] = asyncio.create_task(self._answer(app, message))

    async def _answer(self, app: ASGIApp, request: Mapping[str, Any]) -> None:
        """Run one request, and send a reply even if it fails, because the caller waits for one."""
        reply = _error_reply(500, "the engine gave no answer: see its log")
        try:
            if request["chat_template"]:
                app = _with_chat_template(app, request["chat_template"])
            reply = await self._call_when_admitted(app, request)
        except UserError as error:
            reply = _error_reply(400, str(error))
        except Exception:
            logger.exception("a request has failed")
        finally:
            self._running.pop(request["id"], None)
            self._send({"id": request["id"], **reply})

    async def _call_when_admitted(self, app: ASGIApp, request: Mapping[str, Any]) -> dict[str, object]:
        """Call the application until it is not busy. A request that ends lets a waiting request retry at once."""
        while _is_busy(reply := await _call_app(app, request)):
            with suppress(TimeoutError):
                async with self._request_ended, asyncio.timeout(POLL_INTERVAL_S):
                    await self._request_ended.wait()
        async with self._request_ended:
            self._request_ended.notify()
        return reply

    def _send(self, message: Mapping[str, object]) -> None:
        self._outbox.put(json.dumps(message))

    def _write_replies(self) -> None:
        """Write the messages of the outbox. This blocks for as long as the caller is stopped, as after Ctrl-Z."""
        while True:
            line = self._outbox.get()
            with suppress(OSError):  # the parent has died, so this process is about to end
                print(line, file=self._replies, flush=True)
            self._outbox.task_done()


@functools.lru_cache(maxsize=2)
def _with_chat_template(app: Any, template: str) -> ASGIApp:
    """Return an application for the same engine with another chat template. Raises UserError for a bad template.

    An HTTP request may not supply a template, since that is code. Here the caller owns the process anyway.
    """
    from dspark.models.text.chat_template import ChatTemplate

    if fault := ChatTemplate(template, {}).fault:
        raise UserError(f"chat_template is {fault}")
    other_app: ASGIApp = app.state.with_chat_template(template)
    return other_app


def _error_reply(status: int, message: str) -> dict[str, object]:
    return {"status": status, "body": json.dumps({"error": {"message": message}}), "ignored": ""}


def _is_busy(reply: Mapping[str, Any]) -> bool:
    return reply["status"] in (429, 503) and json.loads(reply["body"])["error"]["code"] in _BUSY_CODES


async def _call_app(app: ASGIApp, request: Mapping[str, Any]) -> dict[str, object]:
    """Call the application as an HTTP server would, and return the fields of the reply."""
    from dspark_spark.http.admission import VALIDATE_ONLY  # numpy must not be imported before its threads are set

    body = request["body"].encode()
    headers = [(b"host", b"localhost"), (b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
    path, _, query = request["path"].partition("?")
    scope = {
        "type": "http",
        "method": "POST" if body else "GET",
        "path": path,
        "query_string": query.encode(),
        "headers": headers,
        VALIDATE_ONLY: request["validate_only"],
    }
    request_messages: asyncio.Queue[Message] = asyncio.Queue()
    request_messages.put_nowait({"type": "http.request", "body": body})
    response_messages: list[Message] = []

    async def send(message: Message) -> None:
        response_messages.append(message)

    await app(scope, request_messages.get, send)
    response_start, *body_messages = response_messages
    response_headers = dict(response_start["headers"])
    return {
        "status": response_start["status"],
        "body": b"".join(part.get("body", b"") for part in body_messages).decode(),
        "ignored": response_headers.get(b"x-dspark-ignored-params", b"").decode(),
        "identity": response_headers.get(identity.HEADER.encode(), b"").decode(),
    }


def to_arguments(options: Mapping[str, Any]) -> list[str]:
    """Return the arguments of `dspark serve` for keyword options. The parser will explain an unknown option."""
    commands: Any = typer.main.get_command(cli.app)
    declared_options = command_line.options_of(commands.get_command(None, "serve"))
    arguments: list[str] = []
    for name, value in options.items():
        flag = aliases.canonical_flag(aliases.as_flag(name), declared_options) or aliases.as_flag(name)
        option = declared_options.get(flag)
        if option is not None and option.is_flag and isinstance(value, bool):
            negated_flags = option.secondary_opts if flag in option.opts else option.opts  # such as --no-NAME
            arguments += [flag] if value else negated_flags[:1]
            continue
        is_repeated = option is not None and option.multiple and isinstance(value, list)
        for item in value if is_repeated else [value]:
            arguments.append(f"{flag}={item if isinstance(item, str) else json.dumps(item)}")
    return arguments


def main() -> None:
    quick_process.limit_blas_spinning()
    link.connect()
    try:
        handover.receive_from()
        transport = PipeTransport()
    except UserError, ValueError:  # the parent was killed
        raise SystemExit(1) from None
    sys.argv[1:] = ["serve", *to_arguments(transport.options)]
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the caller may ignore it, and a child inherits that
    quick_process.run_without_teardown(lambda: cli.main(transport.serve))


if __name__ == "__main__":
    main()
