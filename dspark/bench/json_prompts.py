"""The questions of the `json` cases, from `json_prompts.toml`, each with a JSON schema of four short string fields."""

import tomllib
from importlib import resources
from typing import Any

MAX_FIELD_CHARACTERS = 40

_ENTRIES = tomllib.loads((resources.files(__package__) / "json_prompts.toml").read_text("utf-8"))["schema"]


def _make_schema(fields: list[str]) -> dict[str, Any]:
    properties = {name: {"type": "string", "maxLength": MAX_FIELD_CHARACTERS} for name in fields}
    return {"type": "object", "properties": properties, "required": fields, "additionalProperties": False}


SCHEMAS = [_make_schema(entry["fields"]) for entry in _ENTRIES]
SCHEMA_BY_QUESTION: dict[str, dict[str, Any]] = {
    question: schema
    for questions in zip(*(entry["questions"] for entry in _ENTRIES), strict=True)
    for question, schema in zip(questions, SCHEMAS, strict=True)
}
"""The schemas alternate, so that a short run has all of them."""
