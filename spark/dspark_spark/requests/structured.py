"""Finds a request's structured output constraint, in whichever field the client has put it.

OpenAI's `response_format`, vLLM's `structured_outputs` and its older `guided_*` fields all become one `Constraint`.
"""

import json
from collections.abc import Iterator
from typing import Any

from msgspec import Struct

from dspark_spark.engine.api import CompiledGrammar, GrammarEngine, GrammarError, GrammarSpec, Schema, schema_text
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.generation_fields import GenerationFields, Structure

ANY_OBJECT: dict[str, Any] = {"type": "object"}


class Constraint(Struct, frozen=True):
    """A grammar, and the parameter that it came from. For JSON, `schema` is the client's original schema."""

    param: str
    spec: GrammarSpec
    schema: dict[str, Any] | None = None

    async def compile(self, engine: GrammarEngine) -> CompiledGrammar:
        """Compile the grammar. Raises ApiError 400, which names the offending schema if there is one."""
        try:
            return await engine.compile_grammar(self.spec)
        except GrammarError as error:
            param = error.schema_name or self.param
            raise bad_request(f"{param}: cannot be enforced: {error.reason}", param, "invalid_grammar") from None


def constraint_of(fields: GenerationFields) -> Constraint | None:
    """Return the request's constraint, if any. Raises ApiError 400 if it has more than one."""
    constraints = list(_list_constraints(fields))
    if len(constraints) > 1:
        first, second, *_ = constraints
        raise bad_request(f"{second.param}: {first.param} is given too; keep one of them", second.param)
    if fields.structured_outputs is not None and not constraints:
        message = "structured_outputs: give one of json, json_object, regex, choice and grammar"
        raise bad_request(message, "structured_outputs")
    return constraints[0] if constraints else None


def _list_constraints(fields: GenerationFields) -> Iterator[Constraint]:
    structure = fields.structured_outputs or Structure()
    whitespace = structure.whitespace_pattern or fields.guided_whitespace_pattern

    def json_constraint(path: str, schema: dict[str, Any], strict: bool = False) -> Constraint:
        named_schema = Schema(path, schema_text(schema), strict, whitespace=whitespace)
        return Constraint(path, GrammarSpec("lark", "start: schema_0", schemas=(named_schema,)), schema)

    for path, format_type, schema, strict in fields.answer_formats():
        if format_type == "json_schema" and schema is None:
            raise bad_request(f"{path}: missing; give a JSON schema", path, "missing_parameter")
        if format_type != "text":  # some servers take a schema under the type json_object
            yield json_constraint(path, ANY_OBJECT if schema is None else schema, strict)
    # Each item is (field path, grammar language, the field's value).
    constraint_fields: list[tuple[str, Any, object]] = [
        ("structured_outputs.json", "json_schema", structure.json_schema),
        ("structured_outputs.json_object", "json_schema", ANY_OBJECT if structure.json_object else None),
        ("guided_json", "json_schema", fields.guided_json),
    ]
    for name in ("regex", "choice", "grammar"):
        constraint_fields.append((f"structured_outputs.{name}", name, getattr(structure, name)))
        constraint_fields.append((f"guided_{name}", name, getattr(fields, f"guided_{name}")))
    for path, language, value in constraint_fields:
        if isinstance(value, dict):
            yield json_constraint(path, value)
        elif value is not None:
            yield Constraint(path, GrammarSpec(language, value if isinstance(value, str) else json.dumps(value)))
