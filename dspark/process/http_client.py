"""A small HTTP client for the commands that talk to a running server. It ignores the environment's proxy settings."""

import json
import socket
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from typing import Any, cast
from urllib.error import HTTPError, URLError
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, build_opener

END_OF_STREAM = b"[DONE]"
"""The data of the last server-sent event in OpenAI's API."""
LOST_HOST_S = 60
"""The time after which a request fails if its server's host has stopped answering, as after a loss of power."""
_KEEPALIVE_PROBES = 5


def detect_lost_host(connection: socket.socket, after_s: int = 15) -> None:
    """Let a connection fail once its peer's host has been silent for `after_s`. Such a host sends no TCP reset."""
    interval_s = max(1, after_s // (_KEEPALIVE_PROBES + 2))
    idle_s = max(1, after_s - _KEEPALIVE_PROBES * interval_s)
    options = {
        "TCP_KEEPIDLE": idle_s,
        "TCP_KEEPALIVE": idle_s,  # macOS's name
        "TCP_KEEPINTVL": interval_s,
        "TCP_KEEPCNT": _KEEPALIVE_PROBES,
        "TCP_USER_TIMEOUT": after_s * 1000,
    }
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class _WatchedConnection(HTTPConnection):
    """A connection that notices a lost host within `LOST_HOST_S`, however long its answer may take."""

    def connect(self) -> None:
        answer_timeout_s = self.timeout
        self.timeout = min(answer_timeout_s or LOST_HOST_S, LOST_HOST_S)
        super().connect()
        self.sock.settimeout(answer_timeout_s)
        detect_lost_host(self.sock, LOST_HOST_S)


class _WatchedTlsConnection(_WatchedConnection, HTTPSConnection):
    """The same over TLS."""


class _WatchedHandler(HTTPHandler, HTTPSHandler):
    """Makes urllib use those connections."""

    def do_open(self, http_class: Any, req: Request, **arguments: Any) -> HTTPResponse:
        watched_class = _WatchedTlsConnection if req.type == "https" else _WatchedConnection
        return super().do_open(watched_class, req, **arguments)


@cache
def load_opener() -> OpenerDirector:
    """Return a urllib opener without proxies. It is built lazily, as reading the system's certificates is slow."""
    return build_opener(ProxyHandler({}), _WatchedHandler())


def to_base_url(typed_url: str) -> str:
    """Return the URL to which routes are appended. People may omit the scheme, or paste a URL that ends in /v1."""
    url = typed_url if "://" in typed_url else f"http://{typed_url}"
    return url.rstrip("/").removesuffix("/v1")


def request(
    url: str, body: object = None, *, headers: Mapping[str, str] | None = None, timeout_s: float
) -> HTTPResponse:
    """Send a GET, or a POST of `body` as JSON, and return the response whatever its status. The caller closes it.

    Raises OSError or HTTPException if no response comes.
    """
    if body is None:
        http_request = Request(url)
    else:
        http_request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    for name, value in (headers or {}).items():
        http_request.add_unredirected_header(name, value)  # an API key must not follow a redirect to another host
    try:
        return cast(HTTPResponse, load_opener().open(http_request, timeout=timeout_s))
    except HTTPError as refusal:
        return cast(HTTPResponse, refusal)  # it wraps the response, and has its methods
    except URLError as error:
        cause = error.reason if isinstance(error.reason, OSError) else OSError(error.reason)
        raise cause from None


def read_event_data(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the value of each `data` line in a stream of server-sent events."""
    for line in lines:
        if line.startswith(b"data:"):
            yield line.removeprefix(b"data:").strip()


def is_embedding_card(card: Mapping[str, Any]) -> bool:
    """Return whether an entry (card) of /v1/models describes an embedding model or a reranker, which write no text."""
    return read_output_modalities(card) in (["embeddings"], ["rerank"])


def read_output_modalities(card: Mapping[str, Any]) -> object:
    """Return what a card of /v1/models says that its model writes, or None."""
    architecture = card.get("architecture")
    return architecture.get("output_modalities") if isinstance(architecture, dict) else None
