"""Verifies a chat format that was derived from a model's template, since a wrong format is worse than the fallback.

The template renders answers with difficult text that the derivation has not seen. The server's output parser must
recover each exactly, and the grammar must accept those with tools. `layout` holds the markers of reasoning and content.
"""

import json
from collections.abc import Sequence
from copy import replace
from typing import Any

from dspark.sampling import grammar_check
from dspark_spark.chat.content_frames import FramedReasoningParser
from dspark_spark.chat.derivation.description import AnswerMarkers
from dspark_spark.chat.derivation.layout import without_reasoning
from dspark_spark.chat.derivation.samples import Call, TemplateSampleRenderer, as_tools, schema_of
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import MarkerReasoningParser, RequestReasoning
from dspark_spark.chat.tools.call_rules import call_rules, start_rules
from dspark_spark.chat.tools.formats import ToolCallFormat
from dspark_spark.engine.api import GrammarSpec, Schema, schema_text, xml_values, xml_wrapping

_THOUGHT = "Is 1 < 2?\nI think so, caf\u00e9."
_CONTENT = 'Well: {"a": [1]} is <b>JSON</b>.'
_NAMES = ("look.up", "run-2")
_ARGUMENTS: dict[str, Any] = {
    "query": "say \"\u00e9\" & 'a\\b',\n  then {x}",
    "digits": "12",
    "limit": -3,
    "exact": False,
    "rows": [{"cells": [1.5, 2.5], "title": "a]\"'}"}],
}


def parses_plain_answers(renderer: TemplateSampleRenderer, layout: AnswerMarkers) -> bool:
    """Return whether the parser recovers answers without tool calls exactly."""
    return all(_parses_back(renderer, layout, None, {}, thought, _CONTENT, ()) for thought in (_THOUGHT, ""))


def parses_tool_calls(renderer: TemplateSampleRenderer, layout: AnswerMarkers, call_format: ToolCallFormat) -> bool:
    """Return whether the parser recovers answers with tool calls exactly, and the grammar accepts them."""
    # An argument contains the call marker, which must stay text there. Only the tag that ends a value is removed.
    value_end = call_format.tags.value_end if call_format.tags else "\0"
    arguments = _ARGUMENTS | {"note": f"a {call_format.triggers[0].replace(value_end, '')} b"}
    if call_format.notation == "python" and _ARGUMENTS["query"] in renderer.turn(calls=[(_NAMES[0], _ARGUMENTS)]):
        # This template does not escape quotes in strings, so the sample must not contain any.
        arguments |= {"query": "say \u00e9 & (a),\n  then {x}"}
    parameters = schema_of(arguments)
    renderer.tools = as_tools(_NAMES, parameters)
    markup_text = "\0".join(call_format.literals)
    special_texts = [text for text in renderer.tokenizer.special_texts.values() if text.strip() and text in markup_text]
    special_ids = {text: token for token, text in enumerate(special_texts, grammar_check.FIRST_SPECIAL_ID)}
    special = tuple(special_ids.items())
    schema = Schema("", schema_text(parameters), False, arguments=True, notation=call_format.notation, special=special)
    parameter_types = dict.fromkeys(_NAMES, xml_wrapping.parameter_kinds(schema))
    calls = [(_NAMES[1], arguments), (_NAMES[0], {})]
    call_lists = [calls[:1], calls[1:]] if call_format.between is None else [calls, calls[::-1]]
    answers: list[tuple[str, str, Sequence[Call]]]  # (thought, content, calls)
    answers = [(_THOUGHT, "", call_lists[0]), ("", "", call_lists[1]), ("", _CONTENT, ())]
    # Many templates have no place for content before calls.
    if _NAMES[1] in renderer.turn("", _CONTENT, call_lists[0]).partition(_CONTENT)[2]:
        answers.append((_THOUGHT, _CONTENT, call_lists[0]))
    if not all(_parses_back(renderer, layout, call_format, parameter_types, *answer) for answer in answers):
        return False
    rules = [
        *start_rules(call_format, special_ids, required=False),
        *call_rules(call_format, special_ids, _NAMES, parallel=True),
    ]
    spec = GrammarSpec("lark", "\n".join(rules), schemas=(schema, schema))
    answer_tokens = (_answer_tokens(renderer, layout, special_ids, *answer) for answer in answers)
    return grammar_check.accepts(spec, len(special_ids), answer_tokens)


def _parses_back(
    renderer: TemplateSampleRenderer,
    layout: AnswerMarkers,
    call_format: ToolCallFormat | None,
    parameter_types: dict[str, xml_values.ParameterKinds],
    thought: str,
    content: str,
    calls: Sequence[Call],
) -> bool:
    """Render an answer, feed it to the parser one character at a time, and return whether it is recovered."""
    tokenizer = renderer.tokenizer
    markers = layout.reasoning
    turn = renderer.turn(thought, content, calls)
    has_thought = bool(thought) and thought in turn
    if has_thought and markers is not None:
        prompt = markers.open
        turn = turn.lstrip().removeprefix(markers.open)
    else:
        prompt = ""
        turn = without_reasoning(turn, markers)
    parser: MarkerReasoningParser | None = None
    if layout.frame is not None:
        parser = FramedReasoningParser(tokenizer, markers, layout.frame, {})
    elif markers is not None:
        parser = MarkerReasoningParser(tokenizer, markers)
    start = parser and parser.initial_state(tokenizer.encode(prompt, False), None, False, call_format)
    spec = OutputSpec(call_format, kinds=parameter_types)
    output_parser = OutputParser(replace(spec, reasoning=RequestReasoning(parser, start)) if parser and start else spec)
    try:
        deltas = [*(output_parser.push(character, False) for character in turn), output_parser.push("", True, True)]
        parsed_calls = [(call.name, json.loads(call.arguments)) for call in output_parser.calls.calls]
    except KeyError, ValueError:  # a name or arguments that were cut in the wrong place
        return False
    return (
        "".join(delta.reasoning for delta in deltas).strip() == (thought if has_thought else "")
        and "".join(delta.content for delta in deltas).strip() == content
        and parsed_calls == list(calls)
    )


def _answer_tokens(
    renderer: TemplateSampleRenderer,
    layout: AnswerMarkers,
    special_ids: dict[str, int],
    thought: str,
    content: str,
    calls: Sequence[Call],
) -> list[int]:
    """Return the tokens after an answer's reasoning, in `grammar_check`'s vocabulary of bytes and `special_ids`."""
    turn = renderer.turn(thought, content, calls)
    remaining_bytes = len(without_reasoning(turn.replace(_THOUGHT, ""), layout.reasoning).encode())
    special_texts = renderer.tokenizer.special_texts
    tokens: list[int] = []
    for token, spelling in reversed(renderer.turn_tokens(thought, content, calls)):
        if remaining_bytes <= 0:
            break
        piece = spelling[-remaining_bytes:]
        remaining_bytes -= len(piece)
        special_id = special_ids.get(special_texts.get(token, ""))
        tokens += reversed(piece) if special_id is None else [special_id]
    return tokens[::-1]
