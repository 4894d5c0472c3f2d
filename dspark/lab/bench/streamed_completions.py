"""Timed completions over HTTP: the same request to any server that speaks OpenAI's completions or chat as a stream.

What arrives is stored with its time and read after the clock has stopped, so that a client on the servers' own cores
takes as little from them as it can. Nothing is retried.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any
from urllib.parse import urlsplit

from dspark.errors import UserError

SILENCE_S = 300.0
"""Longest silence of a connection before the request counts as failed."""


class RequestFailed(UserError):
    """A server refused a request, or left in the middle of one; the text says which."""


@dataclass(frozen=True, slots=True)
class Answer:
    """Seconds from the request to the first token and to the end; tokens as the server counts them.

    gaps_s: between the arrivals of tokens. predicted_tokens: accepted from the request's `prediction`.
    speculation: what a dspark server says of its drafts.
    """

    first_s: float
    total_s: float
    prompt_tokens: int
    completion_tokens: int
    cached_tokens: int
    gaps_s: tuple[float, ...] = ()
    text: str = ""
    predicted_tokens: int = 0
    speculation: Mapping[str, Any] = field(default_factory=dict)


def call(url: str, path: str, body: Mapping[str, object] | None = None, timeout_s: float = 10.0) -> Any:
    """The JSON that a server answers to a GET, or to a POST of `body`. Raises RequestFailed."""
    connection = _connection(url, timeout_s)
    try:
        _send(connection, path, body)
        return json.loads(_accepted(connection.getresponse(), path).read())
    except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        raise RequestFailed(f"{path}: {type(error).__name__}: {error}") from None
    finally:
        connection.close()


def ask_together(url: str, bodies: Sequence[Mapping[str, object]]) -> tuple[float, list[Answer]]:
    """Send all requests at once; seconds until the last one has ended, and the answers. Raises RequestFailed."""
    found: list[Answer | RequestFailed | None] = [None] * len(bodies)

    def work(index: int) -> None:
        try:
            found[index] = ask(url, bodies[index])
        except RequestFailed as error:
            found[index] = error

    # Daemons: an interrupt of the benchmark does not wait for answers.
    threads = [threading.Thread(target=work, args=(index,), daemon=True) for index in range(len(bodies))]
    began = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    seconds = time.perf_counter() - began
    answers = []
    for one in found:
        if not isinstance(one, Answer):
            raise one or RequestFailed("a request ended without an answer")
        answers.append(one)
    return seconds, answers


def ask(url: str, body: Mapping[str, object]) -> Answer:
    """One completion, or one chat where `body` has messages, streamed. Raises RequestFailed."""
    path = "/v1/chat/completions" if "messages" in body else "/v1/completions"
    connection = _connection(url, SILENCE_S)
    pieces: list[tuple[float, bytes]] = []
    began = time.perf_counter()
    try:
        _send(connection, path, {**body, "stream": True, "stream_options": {"include_usage": True}})
        response = _accepted(connection.getresponse(), path)
        while piece := response.read1(65536):
            pieces.append((time.perf_counter(), piece))
    except (OSError, http.client.HTTPException) as error:
        raise RequestFailed(f"{path}: {type(error).__name__}: {error}") from None
    finally:
        connection.close()
    return _read(began, pieces)


def _connection(url: str, timeout_s: float) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    return http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)


def _send(connection: http.client.HTTPConnection, path: str, body: Mapping[str, object] | None) -> None:
    if body is None:
        connection.request("GET", path)
    else:
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})


def _accepted(response: http.client.HTTPResponse, path: str) -> http.client.HTTPResponse:
    if response.status != 200:
        raise RequestFailed(f"{path}: {response.status}: {response.read(2000).decode('utf-8', 'replace')}")
    return response


def _read(began: float, pieces: Sequence[tuple[float, bytes]]) -> Answer:
    """The times and counts of a stream whose pieces came at these times."""
    text, rest, arrivals = b"".join(piece for _, piece in pieces), b"", []
    for at, piece in pieces:
        rest = (rest + piece).replace(b"\r\n", b"\n")
        if any(_has_token(event) for event in _events(rest)):
            arrivals.append(at)
        rest = rest.rpartition(b"\n\n")[2]
    events = _events(text)
    usage = next((event["usage"] for event in reversed(events) if event.get("usage")), None)
    failure = next((event["error"] for event in events if "error" in event), None)
    if failure is not None or usage is None or not arrivals:
        raise RequestFailed(f"the stream ended without its tokens and usage: {failure or text[-500:]!r}")
    return Answer(
        first_s=arrivals[0] - began,
        total_s=pieces[-1][0] - began,
        prompt_tokens=usage["prompt_tokens"],
        completion_tokens=usage["completion_tokens"],
        cached_tokens=(usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0),
        gaps_s=tuple(later - earlier for earlier, later in pairwise(arrivals)),
        text="".join(_text(choice) for event in events for choice in event.get("choices") or ()),
        predicted_tokens=(usage.get("completion_tokens_details") or {}).get("accepted_prediction_tokens", 0),
        speculation=events[-1].get("speculation") or {},
    )


def _events(text: bytes) -> list[dict[str, Any]]:
    """The JSON of every event that is complete: server-sent events end with an empty line."""
    whole = text.replace(b"\r\n", b"\n").split(b"\n\n")[:-1]
    lines = [line for event in whole for line in event.split(b"\n") if line.startswith(b"data:")]
    return [json.loads(line[5:]) for line in lines if line[5:].strip() != b"[DONE]"]


def _has_token(event: Mapping[str, Any]) -> bool:
    """Text, or the end of a choice whose only token shows none."""
    return any(_text(choice) or choice.get("finish_reason") for choice in event.get("choices") or ())


def _text(choice: Mapping[str, Any]) -> str:
    return choice.get("text") or (choice.get("delta") or {}).get("content") or ""
