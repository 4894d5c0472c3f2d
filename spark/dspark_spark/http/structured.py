"""The one constraint on a request's text, under whichever of its names it was asked for."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from dspark_spark.engine.api import AsyncEngine, Grammar, GrammarError, GrammarSpec
from dspark_spark.http.errors import bad_request
from dspark_spark.http.schema import GenerationFields, Structure

ANY_OBJECT: dict[str, Any] = {"type": "object"}


@dataclass(frozen=True, slots=True)
class Constraint:
    """A grammar, and the parameter that it came from."""

    param: str
    spec: GrammarSpec

    async def compile(self, engine: AsyncEngine) -> Grammar:
        """Raises ApiError 400."""
        try:
            return await engine.compile_grammar(self.spec)
        except GrammarError as error:
            raise bad_request(f"{self.param}: cannot be enforced: {error}", self.param, "invalid_grammar") from None


def constraint_of(fields: GenerationFields) -> Constraint | None:
    """Raises ApiError 400 where there are two."""
    found = list(_constraints(fields))
    if len(found) > 1:
        raise bad_request(f"{found[1].param}: {found[0].param} is given too; keep one of them", found[1].param)
    if fields.structured_outputs is not None and not found:
        message = "structured_outputs: give one of json, json_object, regex, choice and grammar"
        raise bad_request(message, "structured_outputs")
    return found[0] if found else None


def _constraints(fields: GenerationFields) -> Iterator[Constraint]:
    own = fields.structured_outputs or Structure()
    whitespace = own.whitespace_pattern or fields.guided_whitespace_pattern
    param, kind, schema = fields.answer_format()
    if kind == "json_schema" and schema is None:
        raise bad_request(f"{param}: missing; give a JSON schema", param, "missing_parameter")
    given: list[tuple[str, Any, object]] = [
        (param, "json_schema", {"json_schema": schema, "json_object": ANY_OBJECT}.get(kind)),
        ("structured_outputs.json", "json_schema", own.json_schema),
        ("structured_outputs.json_object", "json_schema", ANY_OBJECT if own.json_object else None),
        ("guided_json", "json_schema", fields.guided_json),
    ]
    for name in ("regex", "choice", "grammar"):
        given.append((f"structured_outputs.{name}", name, getattr(own, name)))
        given.append((f"guided_{name}", name, getattr(fields, f"guided_{name}")))
    for path, language, value in given:
        if value is not None:
            source = value if isinstance(value, str) else json.dumps(value)
            yield Constraint(path, GrammarSpec(language, source, whitespace))
