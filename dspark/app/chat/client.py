"""What `dspark chat` asks of an endpoint: plain HTTP and server-sent events, over the standard library."""

from __future__ import annotations

import http.client
import json
import re
import socket
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import SplitResult, urlsplit

from dspark import system
from dspark.process import host_names, http_client

_API_PATH = re.compile(r"(/v1(/chat/completions|/completions|/models)?)?/*$")
"""People paste what their client takes as its base URL, or a whole route."""


class ChatError(RuntimeError):
    """The endpoint refused or is not there; the text says which."""


class _Response(http.client.HTTPResponse):
    """A long prompt keeps the server silent, and Ctrl-C must end that wait too."""

    def __init__(self, connected: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(connected, *arguments, **options)
        system.make_interruptible(self.fp, connected)


@dataclass(frozen=True, slots=True)
class Client:
    """Every way in which a request can fail is a ChatError."""

    url: str
    api_key: str | None = field(default=None, repr=False)

    def model(self) -> str:
        with self._response("GET", "/v1/models") as response:
            name: str = json.loads(response.read())["data"][0]["id"]
            return name

    def engine(self) -> dict[str, Any]:
        """What the server says of its engine and its workers."""
        with self._response("GET", "/ready") as response:
            return dict(json.loads(response.read())["engine"])

    def stream(self, fields: Mapping[str, object]) -> Generator[dict[str, Any], None, None]:
        """Events of one chat completion; closing the iterator closes the connection. Fields of None are not sent."""
        body = {
            "model": self.model(),
            "stream": True,
            "stream_options": {"include_usage": True},
            "dspark_token_origins": True,
            **{name: value for name, value in fields.items() if value is not None},
        }
        with self._response("POST", "/v1/chat/completions", json.dumps(body)) as response:
            yield from _events(response)

    @contextmanager
    def _response(self, method: str, path: str, body: str | None = None) -> Iterator[http.client.HTTPResponse]:
        connection = self._connection()
        headers = {"Content-Type": b"application/json"}
        connection.response_class = _Response
        if key := (self.api_key or "").strip():
            if not key.isprintable():  # the library's own error would quote it
                raise ChatError("--api-key: a key is one line of text")
            headers["Authorization"] = f"Bearer {key}".encode()
        try:
            connection.request(method, _API_PATH.sub("", self._split_url().path, count=1) + path, body, headers)
            response = connection.getresponse()
            if response.status == 401:
                problem = "does not know this API key" if key else "asks for an API key"
                raise ChatError(f"401: {self.url} {problem}: give one with --api-key-file, --api-key or DSPARK_API_KEY")
            if response.status != 200:
                raise ChatError(_refusal(response.status, response.read()))
            yield response
        except OSError as error:
            raise ChatError(f"cannot reach {self.url}: {error}; start it with `dspark serve`") from None
        except (http.client.HTTPException, ValueError, LookupError, TypeError) as error:
            raise ChatError(f"{self.url} does not answer like a dspark endpoint: {error!r}") from None
        finally:
            connection.close()

    def _split_url(self) -> SplitResult:
        return urlsplit(self.url if "://" in self.url else f"http://{self.url}")

    def _connection(self) -> http.client.HTTPConnection:
        kinds: dict[str, type[http.client.HTTPConnection]] = {
            "http": http.client.HTTPConnection,
            "https": http.client.HTTPSConnection,
        }
        with suppress(KeyError, ValueError, http.client.InvalidURL):
            parts = self._split_url()
            host = parts.hostname or ""
            if host_names.is_well_formed(host):
                return kinds[parts.scheme](host, parts.port)
        raise ChatError(f"--url {self.url!r}: give the endpoint's base URL, e.g. http://127.0.0.1:8000")


def _events(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    for data in http_client.read_event_data(response):
        if data == http_client.END_OF_STREAM:
            return
        if not data:  # a proxy may keep the connection alive with empty events
            continue
        event = json.loads(data)
        if "error" in event:
            raise ChatError(event["error"]["message"])
        yield event
    raise ChatError("the answer was cut off")


def _refusal(status: int, body: bytes) -> str:
    try:
        return f"{status}: {json.loads(body)['error']['message']}"
    except (ValueError, KeyError, TypeError):
        return f"{status}: {body[:200].decode(errors='replace')}"
