"""Detects a model's tool call and reasoning formats at start-up, by probing its chat template.

The user therefore need not name a parser. The result is a reasoning parser, and a `TemplateAdapter`, which holds the
tool call format and rewrites requests into the shapes that the template supports.
"""

import json
from copy import replace
from typing import Any

from msgspec import Struct

from dspark.errors import UserError
from dspark_spark.chat.conversation import RESERVED_VARIABLES
from dspark_spark.chat.reasoning import ReasoningParser
from dspark_spark.chat.reasoning_detection import detect_reasoning_parser, has_unknown_reasoning_format
from dspark_spark.chat.tools.template_adapter import (
    SAMPLE_QUESTION,
    TemplateAdapter,
    probe_template,
    render_or_empty,
    with_derived_format,
)
from dspark_spark.requests.tokenizer import ServingTokenizer

_KWARGS_OPTION = "--default-chat-template-kwargs"


class ChatFormat(Struct, frozen=True):
    """A model's chat format. `reasoning_parser` is None if reasoning is not parsed. `warnings` are for the log."""

    adapter: TemplateAdapter
    reasoning_parser: ReasoningParser | None
    warnings: list[str]

    def describe(self) -> dict[str, str]:
        """Describe the formats of tool calls and of reasoning in one line each, for `dspark doctor`."""
        adapter = self.adapter
        call_format = adapter.call_format
        calls = call_format.name
        if not adapter.knows_tools:
            calls += ", which dspark explains to the model"
        elif call_format.sample:
            calls += f", as the chat template writes them: {call_format.sample!r}"
        parser = self.reasoning_parser
        if parser is None or (adapter.layout and adapter.layout.frame and not adapter.layout.reasoning):
            reasoning = "none is separated"
        elif parser.stray_markers:
            reasoning = "between {!r} and {!r}".format(*parser.stray_markers)
        else:
            reasoning = "in messages of its own"
        return {"tool calls": calls, "reasoning": reasoning}


def default_variables(option_value: str) -> dict[str, Any]:
    """Parse the value of `--default-chat-template-kwargs`. Raises UserError."""
    try:
        variables = json.loads(option_value)
    except ValueError:
        variables = None
    if not isinstance(variables, dict):
        raise UserError(f'{_KWARGS_OPTION}: give a JSON object such as {{"enable_thinking": false}}')
    for name in RESERVED_VARIABLES & variables.keys():
        raise UserError(f"{_KWARGS_OPTION}: the server sets {name}; remove it")
    return variables


def detect_chat_format(tokenizer: ServingTokenizer, parser_name: str | None, variables: str, budget: int) -> ChatFormat:
    """Detect the chat format, or raise UserError if the template refuses the default variables.

    `parser_name`, `variables` and `budget` are the server's settings for the reasoning parser, the default template
    kwargs (as JSON) and the reasoning budget in tokens.
    """
    defaults = default_variables(variables)
    adapter = probe_template(tokenizer, defaults)
    adapter = replace(adapter, switches=replace(adapter.switches, defaults=defaults, budget=budget))

    def parser_for(adapter: TemplateAdapter) -> ReasoningParser | None:
        return detect_reasoning_parser(tokenizer, parser_name, adapter.shown_tokens, adapter.layout, adapter.switches)

    reasoning_parser = parser_for(adapter)
    is_reasoning_unknown = parser_name != "none" and has_unknown_reasoning_format(tokenizer, reasoning_parser)
    if is_reasoning_unknown and adapter.layout is None:
        adapter = with_derived_format(tokenizer, adapter)
        reasoning_parser = parser_for(adapter)
        is_reasoning_unknown = has_unknown_reasoning_format(tokenizer, reasoning_parser)
    warnings = []
    try:
        variables_without_tools = adapter.for_template([SAMPLE_QUESTION], ())[1]
        tokenizer.encode_chat(
            [SAMPLE_QUESTION], add_generation_prompt=True, add_special=False, **variables_without_tools, **defaults
        )
    except ValueError as error:
        if render_or_empty(tokenizer, SAMPLE_QUESTION):
            raise UserError(f"{_KWARGS_OPTION}: the chat template refuses them: {error}") from None
        if tokenizer.template_source:
            remedy = f"{_KWARGS_OPTION} gives it variables, and --chat-template-file replaces it"
            warnings.append(f"the chat template refuses a plain question ({error}); {remedy}")
    if adapter.has_unknown_format:
        warnings.append(
            "the chat template has a format of tool calls that dspark does not know: the model is asked to write "
            "Hermes's format instead, and may call tools badly"
        )
    if is_reasoning_unknown:
        warnings.append(
            "the chat template has a reasoning format that dspark does not know: reasoning stays in `content`"
        )
    return ChatFormat(replace(adapter, reasoning_parser=reasoning_parser), reasoning_parser, warnings)
