"""Serves the health and metrics of a process that has no endpoint, such as a draft worker, from a few threads.

Invariant: beyond loopback, only /health and /ready answer without an API key, unless the user has opened more.
"""

import ipaddress
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from dspark.process.access import api_keys

logger = logging.getLogger(__name__)

CLIENTS_MAX = 32
HEALTH_PATHS = ("/health", "/ready")

type Answer = tuple[int, str, bytes]
"""A status code, a content type and a body."""


@dataclass(frozen=True, slots=True)
class PortAccess:
    """Who may read more than the health. The first three fields are the options of these names.

    `remedy` tells a client how the port gets its keys, if it has none.
    """

    api_key_file: Path | None
    no_api_key: bool
    public_metrics: bool
    remedy: str


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = CLIENTS_MAX

    def __init__(self, answer: Callable[[str], Answer], host: str, port: int, access: PortAccess) -> None:
        self._answer = answer
        self._access = access
        self._list_key_digests = api_keys.follow_keys(access.api_key_file)
        if self._list_key_digests is not None:
            self._list_key_digests()  # logs a flaw of the file now, and not at the first scrape
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._client_permits = threading.Semaphore(CLIENTS_MAX)
        super().__init__((host, port), _Handler)
        self._is_loopback = ipaddress.ip_address(self.socket.getsockname()[0]).is_loopback

    def answer(self, path: str, get_header: Callable[[str], str | None]) -> Answer:
        """Return the answer to a GET of `path`, which is 401 if that needs a key and the headers have none."""
        access = self._access
        if path in HEALTH_PATHS or (path == "/metrics" and access.public_metrics):
            return self._answer(path)
        if self._list_key_digests is None:
            is_admitted = self._is_loopback or access.no_api_key
            refusal = f"beyond loopback, this route needs an API key, and this port has none: {access.remedy}"
        else:
            is_admitted = api_keys.find_accepted_digest(get_header, self._list_key_digests()) is not None
            refusal = api_keys.NO_VALID_KEY
        return self._answer(path) if is_admitted else (401, "text/plain", f"{refusal}\n".encode())

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._client_permits.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError):  # the client has left
                super().finish_request(request, client_address)
        finally:
            self._client_permits.release()


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 5

    def do_GET(self) -> None:
        path = self.path.partition("?")[0].rstrip("/")
        code, content_type, body = self.server.answer(path, self.headers.get)
        self.send_response_only(code)
        if code == 401:
            self.send_header("WWW-Authenticate", "Bearer")
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        logger.debug(format, *args)


@contextmanager
def serve(answer: Callable[[str], Answer], host: str, port: int, access: PortAccess) -> Iterator[str]:
    """Answer each GET with `answer(path)` during the block, and yield the port's URL.

    Raises OSError if the port cannot be bound, and TypeError for a host name that cannot be encoded.
    """
    with _Server(answer, host.strip("[]"), port, access) as server:
        threading.Thread(target=server.serve_forever, args=(0.2,), name="dspark-health", daemon=True).start()
        bound_host, bound_port = server.socket.getsockname()[:2]
        try:
            yield f"http://[{bound_host}]:{bound_port}" if ":" in bound_host else f"http://{bound_host}:{bound_port}"
        finally:
            server.shutdown()
