"""The benchmarks' HTTP client: sends streamed completions or chats to any OpenAI-compatible server, and times them.

Chunks are stored with their arrival times, and parsed only after the stream has ended, because the client shares its
cores with the servers. Nothing is retried.
"""

import http.client
import io
import json
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, cast
from urllib.parse import urlsplit

from dspark.bench.metrics_reading import MetricsReading
from dspark.errors import UserError
from dspark.process import http_client

SILENCE_S = 300.0
"""Longest silence of a connection before the request counts as failed."""
Body = Mapping[str, Any]
Pieces = list[tuple[float, bytes]]
"""The parts of a response, each with its arrival time."""
_STREAMING = {"stream": True, "stream_options": {"include_usage": True}}


class RequestFailed(UserError):
    """A server has refused a request, or has disconnected during its answer."""


@dataclass(frozen=True, slots=True)
class TimedCompletion:
    """A timed answer, with its TTFT in `ttft_s` and its tokens as the server counts them.

    `gaps_s` are the times between the arrivals of tokens. `predicted_tokens` were accepted from the request's
    `prediction`. `speculation` has a dspark server's draft counters. `token_ids` needs `dspark_token_origins`.
    """

    ttft_s: float
    total_s: float
    prompt_tokens: int
    completion_tokens: int
    cached_tokens: int
    gaps_s: tuple[float, ...] = ()
    text: str = ""
    predicted_tokens: int = 0
    speculation: Mapping[str, Any] = field(default_factory=dict)
    token_ids: tuple[int, ...] = ()
    began_s: float = 0.0
    """When the request was sent, by `time.perf_counter`."""


def call(url: str, path: str, body: Body | None = None, timeout_s: float = 10.0) -> Any:
    """Return the JSON that a server answers to a GET, or to a POST of `body`. Raises RequestFailed."""
    with _response(url, path, body, timeout_s) as response:
        return json.loads(response.read())


def read_metrics(url: str, timeout_s: float = 10.0) -> MetricsReading:
    """Return a reading of a server's `/metrics`. Raises RequestFailed."""
    with _response(url, "/metrics", None, timeout_s) as response:
        return MetricsReading.parse(response.read().decode())


def ask_together(
    ask_one: Callable[[Body], TimedCompletion], bodies: Sequence[Body], streams: int
) -> tuple[float, list[TimedCompletion], list[str]]:
    """Send the requests over `streams` concurrent streams. Return the total seconds, the answers and the failures."""
    outcomes: list[TimedCompletion | str] = ["a request ended without an answer"] * len(bodies)
    unsent_indices = iter(range(len(bodies)))

    def work() -> None:
        for index in unsent_indices:
            try:
                outcomes[index] = ask_one(bodies[index])
            except RequestFailed as error:
                outcomes[index] = str(error)

    # Daemons: an interrupt of the benchmark does not wait for answers.
    threads = [threading.Thread(target=work, daemon=True) for _ in range(streams)]
    began_s = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    seconds = time.perf_counter() - began_s
    return (
        seconds,
        [outcome for outcome in outcomes if isinstance(outcome, TimedCompletion)],
        [outcome for outcome in outcomes if isinstance(outcome, str)],
    )


def ask(url: str, body: Body) -> TimedCompletion:
    """Stream and time a completion, or a chat if `body` has messages. Raises RequestFailed."""
    pieces: Pieces = []
    began_s = time.perf_counter()
    with open_stream(url, body) as response:
        while piece := response.read1(65536):
            pieces.append((time.perf_counter(), piece))
    return _read(began_s, pieces)


def open_stream(url: str, body: Body) -> AbstractContextManager[http.client.HTTPResponse]:
    return _response(url, _path_of(body), {**body, **_STREAMING}, SILENCE_S)


def _path_of(body: Body) -> str:
    return "/v1/chat/completions" if "messages" in body else "/v1/completions"


def ask_at_once(url: str, bodies: Sequence[Body]) -> list[TimedCompletion]:
    """Stream and time all requests at once. Raises RequestFailed if one fails.

    One thread stores the raw bytes of all sockets. With a thread for each of hundreds of streams, the client would be
    slower than a GPU.
    """
    address = urlsplit(url)
    requests = [_encode_request(address.netloc, body) for body in bodies]
    streams: list[tuple[float, Pieces]] = []
    try:
        with ExitStack() as exits, selectors.DefaultSelector() as selector:
            for request in requests:
                connection = socket.create_connection((address.hostname, address.port), SILENCE_S)
                exits.enter_context(connection)
                pieces: Pieces = []
                streams.append((time.perf_counter(), pieces))
                selector.register(connection, selectors.EVENT_READ, (connection, pieces))
                connection.sendall(request)
            _receive_until_closed(selector)
        return [_read(began_s, _decode_response(pieces)) for began_s, pieces in streams]
    except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        raise RequestFailed(f"{type(error).__name__}: {error}") from None


def _encode_request(host: str, body: Body) -> bytes:
    content = json.dumps({**body, **_STREAMING}).encode()
    head = f"POST {_path_of(body)} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n"
    return f"{head}Content-Type: application/json\r\nContent-Length: {len(content)}\r\n\r\n".encode() + content


def _receive_until_closed(selector: selectors.BaseSelector) -> None:
    while selector.get_map():
        if not (readable := selector.select(SILENCE_S)):
            raise TimeoutError("the server is silent")
        for key, _ in readable:
            connection, pieces = key.data
            if piece := connection.recv(65536):
                pieces.append((time.perf_counter(), piece))
            else:
                selector.unregister(connection)


class _ReplayedSocket(io.RawIOBase):
    """Gives recorded pieces to `http.client`. `arrival_s` is the time of the piece that was read last."""

    def __init__(self, pieces: Pieces) -> None:
        self._pieces = iter(pieces)
        self._unread = b""
        self.arrival_s = 0.0

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._unread:
            self.arrival_s, self._unread = next(self._pieces, (self.arrival_s, b""))
        size = min(len(buffer), len(self._unread))
        buffer[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size


def _decode_response(raw_pieces: Pieces) -> Pieces:
    """Return the pieces of a response's content, without its headers and HTTP's framing."""
    replay = _ReplayedSocket(raw_pieces)
    response = http.client.HTTPResponse(cast(socket.socket, replay))
    response.begin()
    if response.status != 200:
        raise RequestFailed(f"{response.status}: {response.read(2000).decode('utf-8', 'replace')}")
    return [(replay.arrival_s, piece) for piece in iter(response.read1, b"")]


@contextmanager
def _response(url: str, path: str, body: Body | None, timeout_s: float) -> Iterator[http.client.HTTPResponse]:
    try:
        with http_client.request(f"http://{urlsplit(url).netloc}{path}", body, timeout_s=timeout_s) as response:
            if response.status != 200:
                raise RequestFailed(f"{path}: {response.status}: {response.read(2000).decode('utf-8', 'replace')}")
            yield response
    except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        raise RequestFailed(f"{path}: {type(error).__name__}: {error}") from None


def _read(began_s: float, pieces: Sequence[tuple[float, bytes]]) -> TimedCompletion:
    """Parse a response that was requested at `began_s`. `pieces` holds each chunk's arrival time and bytes."""
    text = b"".join(piece for _, piece in pieces)
    unparsed_bytes = b""
    arrivals = []
    for arrival_s, piece in pieces:
        unparsed_bytes = (unparsed_bytes + piece).replace(b"\r\n", b"\n")
        if any(_has_token(event) for event in _events(unparsed_bytes)):
            arrivals.append(arrival_s)
        unparsed_bytes = unparsed_bytes.rpartition(b"\n\n")[2]
    events = _events(text)
    usage = next((event["usage"] for event in reversed(events) if event.get("usage")), None)
    failure = next((event["error"] for event in events if "error" in event), None)
    if failure is not None or usage is None or not arrivals:
        raise RequestFailed(f"the stream ended without its tokens and usage: {failure or text[-500:]!r}")
    choices = [choice for event in events for choice in event.get("choices") or ()]
    return TimedCompletion(
        ttft_s=arrivals[0] - began_s,
        total_s=pieces[-1][0] - began_s,
        prompt_tokens=usage["prompt_tokens"],
        completion_tokens=usage["completion_tokens"],
        cached_tokens=(usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0),
        gaps_s=tuple(later - earlier for earlier, later in pairwise(arrivals)),
        text="".join(map(_text, choices)),
        predicted_tokens=(usage.get("completion_tokens_details") or {}).get("accepted_prediction_tokens", 0),
        speculation=events[-1].get("speculation") or {},
        token_ids=tuple(token for choice in choices for token in choice.get("dspark", {}).get("token_ids", ())),
        began_s=began_s,
    )


def _events(text: bytes) -> list[dict[str, Any]]:
    """Return the JSON of every complete server-sent event. An event ends with an empty line."""
    complete_part = text.replace(b"\r\n", b"\n").rpartition(b"\n\n")[0]
    event_data = http_client.read_event_data(complete_part.split(b"\n"))
    return [json.loads(data) for data in event_data if data != http_client.END_OF_STREAM]


def _has_token(event: Mapping[str, Any]) -> bool:
    """Return whether an event carries a token: it has text, or ends a choice whose only token has no text."""
    return any(_text(choice) or choice.get("finish_reason") for choice in event.get("choices") or ())


def _text(choice: Mapping[str, Any]) -> str:
    delta = choice.get("delta") or {}
    return choice.get("text") or delta.get("content") or delta.get("reasoning") or ""
