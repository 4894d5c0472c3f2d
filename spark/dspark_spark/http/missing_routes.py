"""Answers a request for an unknown path with a 404 that names the routes which the server does have."""

from starlette.requests import Request
from starlette.responses import Response

from dspark_spark.http.trainer.paths import TRAINER_PATHS
from dspark_spark.requests.errors import ApiError, clip

OLLAMA_PREFIX = "/api/"
_OLLAMA_COUNTERPARTS = {
    "chat": "/v1/chat/completions",
    "generate": "/v1/completions",
    **dict.fromkeys(("embed", "embeddings"), "/v1/embeddings"),
    **dict.fromkeys(("tags", "ps", "show"), "/v1/models"),
}


async def answer_missing_route(request: Request, error: Exception | None = None) -> Response:
    """Handle Starlette's 404. Routes of other kinds of model have `include_in_schema` off, and are not listed."""
    path = request.scope["path"]
    if path.startswith(OLLAMA_PREFIX):
        advice = f"this server has OpenAI's API, and not Ollama's; give an OpenAI client {_find_origin(request)}/v1"
        if counterpart := _OLLAMA_COUNTERPARTS.get(path.removeprefix(OLLAMA_PREFIX)):
            advice += f", where this route is {counterpart}"
    elif path in TRAINER_PATHS:
        advice = "a trainer's routes exist only on a language model's server with --weights-dir"
    else:
        offered = [route.path for route in request.app.routes if route.include_in_schema and "POST" in route.methods]
        advice = f"this server has POST {', '.join(offered)}; GET /v1/models lists its models, and /docs all its routes"
    return ApiError(404, f"{request.method} {clip(path)}: Not Found; {advice}", code="not_found").response()


def _find_origin(request: Request) -> str:
    """Return the server's URL as the client has written it, so that the message reveals no other address."""
    scheme = "https" if request.headers.get("x-forwarded-proto") == "https" else request.scope["scheme"]
    return f"{scheme}://{clip(request.headers.get('host', 'HOST'))}"
