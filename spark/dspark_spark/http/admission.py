"""Whether a request may reach the engine at all: the model's name, and the engine's state.

Purpose: the checks that every generating route makes before it spends time on the prompt.
"""

from dspark_spark.engine.api import EngineStatus
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError, clip, unavailable

EMBEDDINGS_PATH = "/v1/embeddings"
GENERATING_PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", "/infill")
LANGUAGE_MODEL_PATHS = (
    *GENERATING_PATHS,
    *(
        "/v1/messages/count_tokens",
        "/detokenize",
        "/tokenizer_info",
        "/props",
        "/trace",
        "/ui/state",
        "/ui/token-lengths",
    ),
)
"""The routes that an embedding model lacks."""


def explain_wrong_route(path: str, model_name: str) -> ApiError:
    """Return the refusal of a route that only the other kind of model has. Clients would retry a 501."""
    if path == EMBEDDINGS_PATH:
        message = f"{path} needs an embedding model, and {model_name!r} generates text; serve an embedding model's GGUF"
    else:
        message = f"{path} needs a language model, and {model_name!r} is an embedding model; ask {EMBEDDINGS_PATH}"
    return ApiError(404, message, code="unsupported_route")


def model_names(engine: EngineStatus, settings: EndpointSettings) -> tuple[str, ...]:
    """The model's own name, then its aliases."""
    return (engine.model_name, *settings.model_aliases)


def checked_model(engine: EngineStatus, settings: EndpointSettings, asked: str | None) -> str:
    """The name to answer under. Raises ApiError 404 for a name that is not served; no name means the
    model's own."""
    if not asked:
        return engine.model_name
    if not settings.checks_model_names:
        return asked
    spelling = asked.casefold()
    if spelling in map(str.casefold, model_names(engine, settings)) or spelling in settings.model_spellings:
        return asked
    message = f"the model {clip(asked)!r} does not exist; this server has {engine.model_name!r}"
    raise ApiError(404, message, param="model", code="model_not_found")


def require_engine(engine: EngineStatus, settings: EndpointSettings) -> None:
    """Raise ApiError 503 unless the engine accepts requests."""
    if not engine.is_alive():
        raise unavailable("the engine has stopped; see the server's log", "engine_stopped", settings.retry_after_s)
