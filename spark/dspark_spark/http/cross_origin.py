"""CORS: lets the pages of allowed origins call the server from a browser.

Starlette's CORS middleware is not used. Its errors are plain text, and as one layer it could not both add its headers
to the 500 of an unhandled error and have its preflights logged. Credentials are never allowed, since an API key is sent
in a header that the page sets itself.
"""

import re

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_spark.requests.errors import ApiError, clip

_PREFLIGHT_HEADERS = {"access-control-allow-methods": "GET, POST", "access-control-max-age": "600"}


def may_come_from_other_site(headers: Headers) -> bool:
    """Return whether a GET may have been sent by a page of another site, without this server's consent.

    Any page can have a browser send a plain GET, as for an image. Browsers send `Sec-Fetch-Site` only to HTTPS and to
    loopback addresses, and a page can suppress the referrer. But a page can neither hide the browser's name nor,
    without a preflight, add a header of the API.
    """
    if site := headers.get("sec-fetch-site"):
        return site not in ("same-origin", "none")
    has_json_type = headers.get("content-type", "").partition(";")[0].strip().lower() == "application/json"
    has_key = "x-api-key" in headers or headers.get("authorization", "").lower().startswith("bearer ")
    if has_json_type or has_key:
        return False
    return "Mozilla/" in headers.get("user-agent", "") or "referer" in headers or "origin" in headers


class OriginHeaders:
    """Adds the CORS headers. It wraps all other middleware, so that a page can read their refusals too."""

    def __init__(self, app: ASGIApp, origins: re.Pattern[str]) -> None:
        self._app = app
        self._origins = origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_origin(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                origin = Headers(scope=scope).get("origin", "")
                if "Origin" not in headers.get("vary", ""):  # in a router, the replica may have added it already
                    headers.add_vary_header("Origin")
                if self._origins.fullmatch(origin):
                    headers.update({"access-control-allow-origin": origin, "access-control-expose-headers": "*"})
            await send(message)

        await self._app(scope, receive, send_with_origin)


class CorsPreflights:
    """Answers CORS preflights. It runs before the API key check, because browsers send them without the key."""

    def __init__(self, app: ASGIApp, origins: re.Pattern[str]) -> None:
        self._app = app
        self._origins = origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = self._app
        if scope.get("method") == "OPTIONS":
            request_headers = Headers(scope=scope)
            if "origin" in request_headers and "access-control-request-method" in request_headers:
                handler = self._answer(request_headers)
        await handler(scope, receive, send)

    def _answer(self, request_headers: Headers) -> Response:
        origin = request_headers["origin"]
        if not self._origins.fullmatch(origin):
            message = f"pages of {clip(origin)!r} may not use this server; add it to --allowed-origins"
            return ApiError(403, message, code="origin_not_allowed").response()
        headers = _PREFLIGHT_HEADERS | {"vary": "Access-Control-Request-Headers"}
        # The requested names are echoed, because the wildcard `*` would not cover Authorization.
        if names := request_headers.get("access-control-request-headers"):
            headers["access-control-allow-headers"] = names
        if request_headers.get("access-control-request-private-network") == "true":
            headers["access-control-allow-private-network"] = "true"
        return Response(status_code=204, headers=headers)
