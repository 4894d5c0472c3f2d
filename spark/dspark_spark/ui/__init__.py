"""The routes of the built-in chat page at `/`, and of the engine's step timeline at `/trace`.

The page's files are static and need no API key; all that it shows comes from routes that do. Its content security
policy forbids loading anything from another origin, and parsing a string as HTML.
"""

from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dspark.images.formats import MAX_FILE_BYTES
from dspark_spark.engine.api import AsyncEngine
from dspark_spark.monitoring import pool_view
from dspark_spark.monitoring.round_trace import RoundTrace
from dspark_spark.page_files import FILES, FOLDER
from dspark_spark.requests.errors import JSON_TYPE

ROUNDS_SHOWN = 16
_HEADERS = {
    "content-security-policy": (
        "default-src 'self'; img-src data:; frame-ancestors 'none'; form-action 'none'; base-uri 'none'; "
        "require-trusted-types-for 'script'; trusted-types typeset-worker"
    ),
    "x-content-type-options": "nosniff",
    "cache-control": "no-cache",
}


def routes(
    engine: AsyncEngine,
    trace: RoundTrace,
    *,
    max_body_bytes: int,
    page: bool,
    takes_images: bool = False,
) -> list[Route]:
    """Return the route /trace and, with `page`, the routes of the chat page.

    They are plain functions, which Starlette runs in threads, so no stream waits for them.
    """

    def trace_file(request: Request) -> Response:
        return _json_response(
            trace.as_chrome_trace(), {"content-disposition": 'attachment; filename="dspark-trace.json"'}
        )

    def state(request: Request) -> Response:
        facts = engine.describe()
        rounds = trace.latest(ROUNDS_SHOWN)
        served_model = {"model": engine.model_name, "takes_images": takes_images}
        machines = {"workers": pool_view.worker_views(facts), "stages": pool_view.stage_views(facts)}
        speedup = pool_view.describe_speedup(facts)
        return _json_response({**served_model, "engine": facts, **machines, "speedup": speedup, "rounds": rounds})

    all_routes = [Route("/trace", trace_file)]
    if page:
        all_routes += [*page_routes(max_body_bytes), Route("/ui/state", state)]
    return all_routes


def page_routes(max_body_bytes: int) -> list[Route]:
    """Return the routes that need no engine: the page's static files, and the limits on what the page may attach."""
    limits = {"max_text_bytes": max_body_bytes, "max_image_bytes": MAX_FILE_BYTES}
    files = [Route(path, partial(_file_response, *entry)) for path, entry in FILES.items()]
    return [*files, Route("/ui/limits", lambda request: _json_response(limits))]


def _file_response(name: str, media_type: str, request: Request) -> Response:
    return Response((FOLDER / name).read_bytes(), headers=_HEADERS, media_type=media_type)


def _json_response(value: object, headers: dict[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(value), headers=_HEADERS | (headers or {}), media_type=JSON_TYPE)
