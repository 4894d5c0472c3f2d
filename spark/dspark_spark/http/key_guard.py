"""The middleware that checks a request's API key.

Invariant: without a valid key, /health and /ready answer only a status code and a status word, whatever the application
behind the guard says. So no route needs to leave anything out of its answer.
"""

import hmac

import msgspec
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark.process.access import status_token
from dspark.process.access.api_keys import NO_VALID_KEY, KeyFile, find_accepted_digest, key_digests
from dspark.startup.settings import HttpOptions
from dspark_spark import page_files
from dspark_spark.http.middleware import access_record
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import ApiError, json_response

HEALTH_PATHS = frozenset({"/health", "/ready"})
"""The paths for load balancers, which need no API key to learn the status."""
STATIC_PATHS = frozenset({"/docs", "/openapi.json", *page_files.FILES})
"""The docs and the files of the web chat, which a browser needs before its user can enter a key."""

_CHALLENGE = {"WWW-Authenticate": "Bearer"}
_KEPT_HEADERS = ("retry-after", "connection")


class _StatusWord(msgspec.Struct):
    status: str


def list_open_paths(http: HttpOptions) -> frozenset[str]:
    """Return the paths whose whole answer needs no API key."""
    return STATIC_PATHS | {"/metrics"} if http.public_metrics else STATIC_PATHS


class ApiKeys:
    """The keys of a server's options, with the changes of its key file. Raises UserError if that cannot be used."""

    def __init__(self, http: HttpOptions) -> None:
        self._file = KeyFile(http.api_key_file) if http.api_key_file else None
        self._given_digests = key_digests(http.api_key or ())

    def find_digest(self, headers: Headers) -> bytes | None:
        """Return the digest of a request's key, or None if it has no valid one."""
        return find_accepted_digest(headers.get, self._given_digests + (self._file.digests() if self._file else ()))


class ApiKeyGuard:
    """Middleware that answers 401, unless a bearer token or `x-api-key` has one of the `keys`.

    `open_paths` need no key. On `health_paths`, a client without a key gets only the status, and dspark's own parts get
    the whole answer.
    """

    def __init__(
        self,
        app: ASGIApp,
        keys: ApiKeys,
        *,
        open_paths: frozenset[str] = frozenset(),
        health_paths: frozenset[str] = frozenset(),
        router_secret: str | None = None,
    ) -> None:
        self._app = app
        self._keys = keys
        self._open_paths = open_paths
        self._health_paths = health_paths
        self._router_secret = router_secret
        self._status_token = status_token.for_this_process()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"] in self._open_paths:
            await self._app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        if key_digest := self._keys.find_digest(headers):
            access_record(scope)["key"] = key_digest.hex()[:12]
            await self._app(scope, receive, send)
        elif scope["path"] not in self._health_paths or scope["method"] not in ("GET", "HEAD"):
            refusal = ApiError(401, NO_VALID_KEY, code="invalid_api_key", headers=_CHALLENGE)
            await refusal.response()(scope, receive, send)
        elif self._is_from_dspark(headers):
            await self._app(scope, receive, send)
        else:
            await self._answer_only_status(scope, receive, send)

    def _is_from_dspark(self, headers: Headers) -> bool:
        """Return whether the request has the status token, or is the router's own poll for the load."""
        # The router adds its secret to its clients' requests too. But only its own poll has the header of the queue.
        if self._router_secret and router_protocol.QUEUE_HEADER.decode() in headers:
            return _has_secret(headers, router_protocol.SECRET_HEADER.decode(), self._router_secret)
        return _has_secret(headers, status_token.HEADER, self._status_token)

    async def _answer_only_status(self, scope: Scope, receive: Receive, send: Send) -> None:
        start: Message = {}
        body = bytearray()

        async def send_status(message: Message) -> None:
            if message["type"] == "http.response.start":
                start.update(message)
                return
            body.extend(message.get("body", b""))
            if message.get("more_body"):
                return
            headers = Headers(raw=start["headers"])
            kept_headers = {name: headers[name] for name in _KEPT_HEADERS if name in headers}
            status = {"status": _read_status_word(body, start["status"])}
            # The challenge tells a client that it would learn more with a key.
            await json_response(status, start["status"], kept_headers | _CHALLENGE)(scope, receive, send)

        await self._app(scope, receive, send_status)


def _has_secret(headers: Headers, name: str, secret: str) -> bool:
    return hmac.compare_digest(headers.get(name, "").encode("latin-1"), secret.encode())


def _read_status_word(body: bytearray, status_code: int) -> str:
    try:
        return msgspec.json.decode(body, type=_StatusWord).status
    except msgspec.DecodeError:  # an error has no status word, and vLLM's /health has no body
        return "ok" if status_code == 200 else "unavailable"


def guard_metrics_port(app: ASGIApp, settings: EndpointSettings) -> ASGIApp:
    """Make a second port, which serves only metrics, ask for the keys that the endpoint's /metrics asks for."""
    if settings.http.public_metrics or not settings.asks_for_key:
        return app
    return ApiKeyGuard(app, ApiKeys(settings.http))
