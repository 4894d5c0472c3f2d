"""The tools of one request, and what `tool_choice` lets the model do with them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dspark_spark.http.errors import bad_request
from dspark_spark.http.schema import Function


@dataclass(frozen=True, slots=True)
class ToolOffer:
    """shown: what the prompt lists. allowed: what may be called, by its path in the request."""

    shown: Sequence[Function]
    allowed: dict[str, Function]
    required: bool
    parallel: bool | None


def tool_offer(functions: dict[str, Function], mode: str, name: str | None, parallel: bool | None) -> ToolOffer | None:
    """None where nothing may be called. mode: "auto", "none", "required", or "function" with its `name`.

    Raises ApiError 400.
    """
    paths: dict[str, str] = {}
    for path, function in functions.items():
        if paths.setdefault(function.name, path) != path:
            raise bad_request(f"{path}.name: {function.name!r} is there twice; rename one", f"{path}.name")
    shown = list(functions.values())
    if mode == "function":
        if name is None or name not in paths:
            raise bad_request("tool_choice: name one of the functions in tools", "tool_choice")
        return ToolOffer(shown, {paths[name]: functions[paths[name]]}, required=True, parallel=False)
    if mode == "required" and not functions:
        raise bad_request('tool_choice: "required" needs tools; give some, or send "none" or "auto"', "tool_choice")
    if mode == "none" or not functions:
        return None
    return ToolOffer(shown, functions, mode == "required", parallel)
