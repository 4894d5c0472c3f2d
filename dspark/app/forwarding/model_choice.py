"""The rules by which a server of several models, the gateway or the router, reads a request's `model`.

A name that a model has exactly comes first, then such a name in another letter case. Only after both may it be one of
the other spellings that a model accepts when it is served alone, such as its short name.
"""

import re
from collections.abc import Callable, Collection, Iterable, Sequence

from starlette.requests import Request

from dspark_spark.requests.errors import ApiError, bad_request, clip

_COLLAPSED_SCHEME = re.compile(r"^(https?|hf):/(?!/)")
"""The start of a model's address in a path, which has lost a slash since repeated slashes are merged."""


def require_name(request: Request, name_in_body: object = None) -> str:
    """Return the model's name in the body or the query. Raises ApiError 400."""
    name = name_in_body or request.query_params.get("model")
    if not name or not isinstance(name, str):
        place = "`model`" if request.method == "POST" else "?model=NAME"
        message = f"this server has several models; give one of the names in /v1/models as {place}"
        raise bad_request(message, "model", "model_required")
    return name


def read_name_in_path(request: Request) -> str:
    """Return the name that follows /v1/models/."""
    return _COLLAPSED_SCHEME.sub(r"\1://", request.path_params["model_id"])


def match_name[Model](
    name: str, models: Sequence[Model], list_names: Callable[[Model], Collection[str]]
) -> list[Model]:
    """Return the models that have this name, in another letter case if none has it exactly."""
    if exact_matches := [model for model in models if name in list_names(model)]:
        return exact_matches
    folded_name = name.casefold()
    return [model for model in models if folded_name in map(str.casefold, list_names(model))]


def explain_absence(name: str) -> ApiError:
    """Return the 404 for a name that stands for no model."""
    remedy = "/v1/models lists the models of this server, which downloads none"
    return ApiError(404, f"the model {clip(name)!r} does not exist; {remedy}", param="model", code="model_not_found")


def explain_ambiguity(name: str, model_names: Iterable[str]) -> ApiError:
    """Return the 400 for a name that stands for all of these models."""
    names = sorted(set(model_names))
    remedy = f"give {' or '.join(names)}" if len(names) > 1 else "rename one of them on the server"
    return bad_request(f"{clip(name)!r} stands for several models; {remedy}", "model", "model_ambiguous")
