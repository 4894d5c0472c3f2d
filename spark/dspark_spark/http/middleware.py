"""The middleware that gives each request its id, its access log line and a last-resort error.

It is plain ASGI, because Starlette's BaseHTTPMiddleware would put a queue between a stream and its client. Every answer
has an `x-request-id`, and a client's own id is echoed only if it is short and plain ASCII.
"""

import json
import logging
import re
import time
import uuid
from collections.abc import Callable

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark.errors import is_out_of_memory
from dspark.models import identity
from dspark.models.identity import ModelIdentity
from dspark.process.output import logs
from dspark_spark.requests.errors import ANTHROPIC_PATH, ApiError, clip, unavailable
from dspark_spark.requests.paths import normalize_path

logger = logging.getLogger("dspark_spark.http.access")

REQUEST_ID_HEADER = "x-request-id"

_PLAIN_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}")


def access_record(scope: Scope) -> dict[str, object]:
    """Return the fields of the request's line in the access log. Any middleware or route may add to them."""
    record: dict[str, object] = scope.setdefault("dspark.access", {})
    return record


def cache_scope(request: Request, cache_salt: str | None) -> str:
    """Return the scope within which a request shares cached work: its API key and its salt.

    Keys share no cache, because `cached_tokens` or the response time would tell one caller what another has asked.
    """
    return str(access_record(request.scope).get("key", "")) + (cache_salt or "")


class RequestEnvelope:
    """Middleware that gives each request an id, normalizes its path, logs it, and turns unhandled errors into 500.

    A successful POST also gets the identity of the model that has answered it.
    """

    def __init__(self, app: ASGIApp, identify_model: Callable[[], ModelIdentity] = ModelIdentity) -> None:
        self._app = app
        self._identify_model = identify_model

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope["path"] = normalize_path(scope["path"])
        request_id = _request_id(Headers(scope=scope).get(REQUEST_ID_HEADER))
        started_s = time.monotonic()
        status = 0  # 0 until the response has begun
        record = access_record(scope)
        client = (scope.get("client") or ("-",))[0]
        record.update(request_id=request_id, client=client, method=scope["method"], path=clip(scope["path"]))

        async def send_with_id(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                MutableHeaders(scope=message)[REQUEST_ID_HEADER] = request_id
                if scope["path"].startswith(ANTHROPIC_PATH):
                    MutableHeaders(scope=message)["request-id"] = request_id
                if status == 200 and scope["method"] == "POST" and (model := self._identify_model()):
                    MutableHeaders(scope=message)[identity.HEADER] = str(model)
            await send(message)

        try:
            await self._app(scope, receive, send_with_id)
        except Exception as error:
            logger.exception("request %s failed", request_id)
            if status == 0:
                await _explain_failure(error).response()(scope, receive, send_with_id)
        record.update(status=status, seconds=round(time.monotonic() - started_s, 4))
        if logger.isEnabledFor(logging.INFO):
            # As JSON values: a path may hold a line break.
            line = " ".join(f"{name}={json.dumps(value)}" for name, value in record.items())
            logger.info("%s", line, extra=logs.event("access", **record))


def _explain_failure(error: Exception) -> ApiError:
    """Return the client's error for an exception that no route has handled."""
    if is_out_of_memory(error):
        return unavailable("the server is out of memory; try again later, or send less", "out_of_memory", 1)
    return ApiError(500, "internal error; see the server's log", type="server_error", code="internal_error")


def _request_id(client_id: str | None) -> str:
    if client_id is not None and _PLAIN_ID.fullmatch(client_id):
        return client_id
    return f"req-{uuid.uuid4().hex}"
