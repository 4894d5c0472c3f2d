"""Checks the Host header, to keep web pages from reaching the server by DNS rebinding.

In that attack a site points its own name at 127.0.0.1. The browser then treats the server as part of that site, so CORS
does not apply. Only the Host header, which still has the site's name, reveals the attack.
"""

import ipaddress
import re
import socket
from collections.abc import Sequence
from fnmatch import fnmatchcase

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark_spark.http.key_guard import HEALTH_PATHS
from dspark_spark.requests.errors import ApiError, clip

_PRIVATE_NAMES = ("localhost", "*.localhost", "*.internal")
"""Names that nobody can register. Containers reach their host by a name such as `host.docker.internal`."""
_FORWARDING_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")


class HostGuard:
    """Answers 421 unless Host, without its port, matches a pattern. Health probes use IP addresses, and are exempt."""

    def __init__(self, app: ASGIApp, patterns: Sequence[str]) -> None:
        self._app = app
        self._patterns = [_normalize_host(pattern) for pattern in patterns]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = self._app
        if scope["type"] == "http" and scope["path"] not in HEALTH_PATHS:
            host = _normalize_host(Headers(scope=scope).get("host", ""))
            if not self._is_allowed(host, scope):
                message = (
                    f"this server does not answer as {clip(host)!r}; if that name is yours, give it to --allowed-host"
                )
                handler = ApiError(421, message, code="host_not_allowed").response()
        await handler(scope, receive, send)

    def _is_allowed(self, host: str, scope: Scope) -> bool:
        return any(fnmatchcase(host, pattern) for pattern in self._patterns)


class RebindingGuard(HostGuard):
    """The default guard of a loopback server without an API key.

    It refuses an unknown host name only if a browser sends it without a proxy. `origins` matches `--allowed-origins`.
    """

    def __init__(self, app: ASGIApp, origins: re.Pattern[str] | None) -> None:
        hostname = socket.gethostname()
        super().__init__(app, [*_PRIVATE_NAMES, hostname, f"{hostname}.local"])
        self._origins = origins

    def _is_allowed(self, host: str, scope: Scope) -> bool:
        if super()._is_allowed(host, scope) or _is_ip_address(host):
            return True
        headers = Headers(scope=scope)
        if self._origins is not None and "origin" in headers and self._origins.fullmatch(headers["origin"]):
            return True
        return not _is_from_http_page(headers) or _was_forwarded(headers, scope)


def _is_from_http_page(headers: Headers) -> bool:
    """Return whether a browser may have sent the request for a page at an http:// address.

    No other page can share an origin with this server, which has no TLS.
    """
    if (origin := headers.get("origin")) is not None:
        return origin == "null" or origin.startswith("http://")  # a page can have its own origin sent as "null"
    # A same-origin GET has no Origin header. All browsers mention Gecko, while PowerShell too calls itself Mozilla.
    return "referer" in headers or "sec-fetch-site" in headers or "Gecko" in headers.get("user-agent", "")


def _was_forwarded(headers: Headers, scope: Scope) -> bool:
    if "via" in headers or scope["http_version"] == "1.0":  # a web page can neither set Via nor choose HTTP/1.0
        return True
    # A page can forge the other proxy headers. But its browser then still names the server's own port in Host, and asks
    # for keep-alive. A proxy seldom does both.
    _, port = scope["server"]
    has_own_port = (headers.get("host", "").partition(":")[2] or "80") == str(port)
    looks_direct = has_own_port and headers.get("connection") == "keep-alive"
    return not looks_direct and any(name in headers for name in _FORWARDING_HEADERS)


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _normalize_host(host: str) -> str:
    """Normalize a host: convert it to lower case, and strip the port, IPv6 brackets and a trailing dot."""
    match = re.fullmatch(r"(\[.*\]|[^:]*)(:\d*)?", host)
    return (match[1] if match else host).strip("[]").rstrip(".").lower()
