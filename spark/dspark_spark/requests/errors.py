"""Defines `ApiError`, its constructors, and the handlers that turn any exception into an error response.

Errors have OpenAI's shape, {"error": {"message", "type", "param", "code"}}, always with all four keys. Under
`ANTHROPIC_PATH` they have Anthropic's. A message quotes at most `MAX_ECHO` characters of a client's text, and never
reveals a path, an address or a traceback.
"""

import logging
from collections.abc import Sequence

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

logger = logging.getLogger(__name__)

JSON_TYPE = "application/json; charset=utf-8"
"""The content type of every JSON answer. Without a charset, clients such as Windows PowerShell read Latin-1."""
MAX_ECHO = 200
CLIENT_GONE_STATUS = 499
"""The status that the access log shows for a client that has left before its answer."""

ANTHROPIC_PATH = "/v1/messages"
CONTEXT_OVERFLOW_CODE = "context_length_exceeded"

_ANTHROPIC_TYPES = {
    401: "authentication_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    500: "api_error",
    503: "overloaded_error",
}
_HTTP_CODES = {405: "method_not_allowed"}


class ErrorFields(msgspec.Struct, kw_only=True):
    """The inner object of an error answer."""

    message: str
    type: str
    param: str | None
    code: str | None


class ErrorBody(msgspec.Struct):
    """An error answer, or an error object inside a stream."""

    error: ErrorFields


class MessagesErrorBody(msgspec.Struct, tag="error"):
    """An error of /v1/messages, whose `type` is one of Anthropic's."""

    error: ErrorFields


class ApiError(Exception):
    """An error that the client is told about."""

    def __init__(
        self,
        status: int,
        message: str,
        *,
        type: str = "invalid_request_error",
        param: str | None = None,
        code: str | None = None,
        headers: dict[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers or {}
        self.body = ErrorBody(ErrorFields(message=message, type=type, param=param, code=code))

    @property
    def anthropic_body(self) -> MessagesErrorBody:
        error_type = _ANTHROPIC_TYPES.get(self.status, "invalid_request_error")
        return MessagesErrorBody(msgspec.structs.replace(self.body.error, type=error_type))

    def response(self) -> Response:
        return _ErrorResponse(self)


class ContextOverflowError(ApiError):
    """400: the prompt leaves no room for an answer. Agents match this exact wording, and then shorten the prompt.

    `tokens` is the prompt's length. It is a lower bound with `is_lower_bound`, and for a text that was not tokenized
    because of its `size` in bytes. `cause` explains a context that has shrunk since the request arrived.
    """

    def __init__(
        self,
        tokens: int,
        max_context: int,
        param: str | None = None,
        size: int | None = None,
        *,
        is_lower_bound: bool = False,
        cause: str | None = None,
    ) -> None:
        length = f"{tokens} input tokens" if size is None else f"{size} bytes of text, or {tokens} tokens"
        if is_lower_bound or size is not None:
            length += " at the least"
        message = (
            f"This model's maximum context length is {max_context} tokens. However, your request has {length}, "
            f"and with an answer that exceeds the context window. Please reduce the length of the {param or 'prompt'}."
        )
        if cause:
            message += f" The cause is that {cause}."
        super().__init__(400, message, param=param, code=CONTEXT_OVERFLOW_CODE)
        self._anthropic_message = f"prompt is too long: {tokens} tokens > {max_context - 1} maximum"
        if is_lower_bound:
            self._anthropic_message += " (a lower bound, since not all of it was read)"

    @property
    def anthropic_body(self) -> MessagesErrorBody:
        return MessagesErrorBody(msgspec.structs.replace(self.body.error, message=self._anthropic_message))


class _ErrorResponse(Response):
    """An error response that picks OpenAI's or Anthropic's shape by the path, so that handlers need not know either."""

    def __init__(self, error: ApiError) -> None:
        super().__init__(msgspec.json.encode(error.body), error.status, error.headers, media_type=JSON_TYPE)
        self._error = error

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path", "").startswith(ANTHROPIC_PATH):
            await json_response(self._error.anthropic_body, self.status_code, self._error.headers)(scope, receive, send)
        else:
            await super().__call__(scope, receive, send)


def json_response(body: object, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(body), status, headers, media_type=JSON_TYPE)


def clip(text: str) -> str:
    """Truncate a client's text to `MAX_ECHO` characters."""
    return text if len(text) <= MAX_ECHO else text[:MAX_ECHO] + "..."


def bad_request(message: str, param: str | None, code: str | None = None) -> ApiError:
    """Return a 400 for an unusable value of the request field `param`."""
    return ApiError(400, message, param=param, code=code)


def unsupported_parameter(param: str, neutral: Sequence[object] = (), remedy: str = "") -> ApiError:
    """Return a 400 for a feature that other servers have and dspark does not.

    `neutral` lists the values that are accepted without effect, as null is. `remedy` replaces the advice to send them.
    """
    values = " or ".join(msgspec.json.encode(value).decode() for value in neutral or (None,))
    remedy = remedy or f"remove it or send {values}"
    return bad_request(f"{clip(param)} is not supported by this server; {remedy}", clip(param), "unsupported_parameter")


def unavailable(message: str, code: str, retry_after_s: int) -> ApiError:
    """Return a 503 with Retry-After: the same request may succeed later."""
    headers = {"Retry-After": str(retry_after_s)}
    return ApiError(503, message, type="service_unavailable_error", code=code, headers=headers)


def engine_error(message: str | None) -> ApiError:
    """Return a 500 for a request on which the engine has failed."""
    text = clip(message) if message else "the engine failed on this request; see the server's log"
    return ApiError(500, text, type="server_error", code="engine_error")


async def answer_api_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, ApiError)
    return error.response()


async def answer_http_exception(request: Request, error: Exception) -> Response:
    """Exception handler for Starlette's own errors, such as a wrong method."""
    assert isinstance(error, HTTPException)
    message = f"{request.method} {clip(request.url.path)}: {error.detail}"
    code = _HTTP_CODES.get(error.status_code)
    return ApiError(error.status_code, message, code=code, headers=dict(error.headers or {})).response()


async def answer_too_deep(request: Request, error: Exception) -> Response:
    """Exception handler for RecursionError: the routes recurse into nothing but a client's schemas and arguments."""
    return bad_request("a schema or another value is nested too deeply; flatten it", None, "invalid_json").response()


async def answer_client_gone(request: Request, error: Exception) -> Response:
    """Exception handler for a client that leaves while it sends its body."""
    return Response(status_code=CLIENT_GONE_STATUS)
