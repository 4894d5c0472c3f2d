"""The checks that every route makes before it spends time on the prompt.

They cover the model's name, the request's priority, whether the engine is alive, and whether this kind of model
(language, embedding or cross-encoder) has the route.
"""

from enum import Enum

from starlette.requests import Request

from dspark_spark.engine.api import EngineStatus
from dspark_spark.http.journal import find_journal
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError, bad_request, clip, unavailable

VALIDATE_ONLY = "dspark.validate_only"
"""The ASGI scope key with which the Python API validates a request without running it. HTTP clients cannot set it."""

EMBEDDINGS_PATH = "/v1/embeddings"
RANKING_PATHS = ("/v1/rerank", "/v2/rerank", "/rerank")
SCORE_PATHS = ("/v1/score", "/score")
RERANK_PATHS = (*RANKING_PATHS, *SCORE_PATHS)
"""The routes of a reranker: those that sort documents, and those that score pairs in their given order."""
DECISION_PATHS = ("/v1/decisions", "/v1/systemone")
GENERATING_PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", "/infill")
LANGUAGE_MODEL_PATHS = (
    *GENERATING_PATHS,
    *DECISION_PATHS,
    *("/v1/messages/count_tokens", "/detokenize", "/tokenizer_info", "/props", "/trace", "/ui/state"),
)
"""The routes that only a language model has."""


class ModelKind(Enum):
    """What a model computes, which decides its routes."""

    LANGUAGE = "a language model"
    EMBEDDING = "an embedding model"
    CROSS_ENCODER = "a cross-encoder"


REFUSED_PATHS = {
    ModelKind.LANGUAGE: (EMBEDDINGS_PATH,),
    ModelKind.EMBEDDING: (*LANGUAGE_MODEL_PATHS, *RERANK_PATHS),
    ModelKind.CROSS_ENCODER: (*LANGUAGE_MODEL_PATHS, EMBEDDINGS_PATH),
}
"""The routes that only other kinds of model have."""
_REMEDIES = {
    ModelKind.LANGUAGE: "name an embedding model, or serve one if /v1/models lists none",
    ModelKind.EMBEDDING: f"ask {EMBEDDINGS_PATH}",
    ModelKind.CROSS_ENCODER: f"ask {RANKING_PATHS[0]}",
}


def explain_wrong_route(path: str, model_name: str, kind: ModelKind) -> ApiError:
    """Return the 404 for a route that only other kinds of model have. It is not a 501, which clients would retry."""
    needed_kinds = " or ".join(other.value for other in ModelKind if path not in REFUSED_PATHS[other])
    message = f"{path} needs {needed_kinds}, and {model_name!r} is {kind.value}; {_REMEDIES[kind]}"
    return ApiError(404, message, code="unsupported_route")


def is_validate_only(request: Request) -> bool:
    """Return whether the caller wants only validation, as the Python API and `dspark router` can ask for."""
    journal = find_journal(request.scope)
    return bool(request.scope.get(VALIDATE_ONLY)) or (journal is not None and journal.is_check)


def check_priority(settings: EndpointSettings, priority: int | None) -> None:
    """Raise ApiError 400 for a request that is more urgent than the server allows."""
    min_priority = settings.http.min_priority
    if min_priority is not None and (priority or 0) < min_priority:
        raise bad_request(f"priority: this server allows {min_priority} or more", "priority")


def model_names(engine: EngineStatus, settings: EndpointSettings) -> tuple[str, ...]:
    """Return the model's name, followed by its aliases."""
    return (engine.model_name, *settings.model_aliases)


def check_model_name(engine: EngineStatus, settings: EndpointSettings, requested_name: str | None) -> str:
    """Return the model name for the answer. Raises ApiError 404 for a name that this server does not serve."""
    if not requested_name:
        return engine.model_name
    if not settings.checks_model_names:
        return requested_name
    spelling = requested_name.casefold()
    if spelling in map(str.casefold, model_names(engine, settings)) or spelling in settings.model_spellings:
        return requested_name
    message = f"the model {clip(requested_name)!r} does not exist; this server has {engine.model_name!r}"
    raise ApiError(404, message, param="model", code="model_not_found")


def require_engine(engine: EngineStatus, settings: EndpointSettings) -> None:
    """Raise ApiError 503 unless the engine accepts requests."""
    if not engine.is_alive():
        raise unavailable("the engine has stopped; see the server's log", "engine_stopped", settings.retry_after_s)
