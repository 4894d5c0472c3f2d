"""Detects a model's tool call and reasoning formats at start-up, by probing its chat template."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import Any

from dspark.errors import UserError
from dspark_spark.chat.conversation import OWN_VARIABLES
from dspark_spark.chat.thinkers import find_thinking, has_unknown_thoughts
from dspark_spark.chat.thinking import MarkTokens
from dspark_spark.chat.tools.dialect import ToolDialect, find_dialect, rendered
from dspark_spark.requests.tokenizer import ChatTokenizer

_OPTION = "--default-chat-template-kwargs"
_QUESTION = {"role": "user", "content": "hello"}


@dataclass(frozen=True, slots=True)
class Manner:
    """A model's chat format. `thinking` is None if reasoning is not parsed. `warnings` are for the server's log."""

    dialect: ToolDialect
    thinking: MarkTokens | None
    warnings: list[str]


def default_variables(option_value: str) -> dict[str, Any]:
    """Parse the value of `--default-chat-template-kwargs`. Raises UserError."""
    try:
        variables = json.loads(option_value)
    except ValueError:
        variables = None
    if not isinstance(variables, dict):
        raise UserError(f'{_OPTION}: give a JSON object such as {{"enable_thinking": false}}')
    for name in OWN_VARIABLES & variables.keys():
        raise UserError(f"{_OPTION}: the server sets {name}; remove it")
    return variables


def find_manner(tokenizer: ChatTokenizer, parser: str | None, variables: str, budget: int) -> Manner:
    """Detect the chat format, or raise UserError if the template refuses the default variables.

    `parser`, `variables` and `budget` are the server's reasoning parser, default template kwargs and reasoning budget.
    """
    dialect = find_dialect(tokenizer)
    defaults = default_variables(variables)
    dialect = replace(dialect, switches=replace(dialect.switches, defaults=defaults, budget=budget))
    thinking = find_thinking(tokenizer, parser, dialect.shown_tokens)
    warnings = []
    try:
        tokenizer.encode_chat([_QUESTION], add_generation_prompt=True, add_special=False, **defaults)
    except ValueError as error:
        if rendered(tokenizer, _QUESTION):
            raise UserError(f"{_OPTION}: the chat template refuses them: {error}") from None
        if tokenizer.template_source:
            remedy = f"{_OPTION} gives it variables, and --chat-template-file replaces it"
            warnings.append(f"the chat template refuses a plain question ({error}); {remedy}")
    if dialect.is_foreign:
        warnings.append(
            "the chat template has a format of tool calls that dspark does not know: the model is asked to write "
            "Hermes's format instead, and may call tools badly"
        )
    if parser != "none" and has_unknown_thoughts(tokenizer, thinking):
        warnings.append(
            "the chat template has a reasoning format that dspark does not know: reasoning stays in `content`"
        )
    return Manner(dialect, thinking, warnings)
