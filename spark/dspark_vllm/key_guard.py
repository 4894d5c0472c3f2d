"""Makes every route of a vLLM server but /health ask for an API key.

vLLM checks its key only under /v1, /v2, /inference and /cohere. So it runs the model for anybody on /invocations, and
answers /tokenize and /metrics. `vllm serve --middleware dspark_vllm.key_guard.KeyGuard` closes those. vLLM gives a
middleware no arguments, so the settings are in the environment.
"""

import os
from pathlib import Path

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark.process.access import api_keys
from dspark_vllm import KEY_FILE_VARIABLE, PUBLIC_METRICS_VARIABLE


def read_key_file_variable() -> Path | None:
    return Path(name) if (name := os.environ.get(KEY_FILE_VARIABLE)) else None


def are_metrics_public() -> bool:
    return os.environ.get(PUBLIC_METRICS_VARIABLE) == "1"


class KeyGuard:
    """Middleware that answers 401 unless a request has a key of the key file, or else the key in VLLM_API_KEY.

    vLLM's own check runs after this one, and knows only VLLM_API_KEY. So an admitted request goes on with that key.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._list_key_digests = api_keys.follow_keys(read_key_file_variable()) or tuple
        self._vllm_key = os.environ.get(api_keys.KEY_VARIABLE, "")
        self._open_paths = {"/health", "/metrics"} if are_metrics_public() else {"/health"}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = self._app
        if scope["type"] != "lifespan" and scope["path"] not in self._open_paths and not _is_cors_preflight(scope):
            if api_keys.find_accepted_digest(Headers(scope=scope).get, self._list_key_digests()):
                MutableHeaders(scope=scope)["authorization"] = f"Bearer {self._vllm_key}"
            else:  # in the form of vLLM's own refusal
                handler = JSONResponse({"error": "Unauthorized"}, 401, {"WWW-Authenticate": "Bearer"})
        await handler(scope, receive, send)


def _is_cors_preflight(scope: Scope) -> bool:
    """Return whether vLLM's CORS middleware will answer the request. Any other OPTIONS would reach /metrics."""
    headers = Headers(scope=scope)
    return scope.get("method") == "OPTIONS" and "origin" in headers and "access-control-request-method" in headers
