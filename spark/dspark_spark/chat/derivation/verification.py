"""Verifies a chat format that was derived from a model's template, since a wrong format is worse than the fallback.

The template renders awkward answers that the derivation has not seen. Each must come back unchanged from the server's
output parser, and answers with tools must pass the grammar. A *layout* holds the markers of reasoning and content.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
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


def is_layout_right(sampler: TemplateSampleRenderer, layout: AnswerMarkers) -> bool:
    """Return whether answers without calls come back whole."""
    return all(_parses(sampler, layout, None, {}, thought, _CONTENT, ()) for thought in (_THOUGHT, ""))


def are_calls_right(sampler: TemplateSampleRenderer, layout: AnswerMarkers, call_format: ToolCallFormat) -> bool:
    """Return whether answers with calls come back whole, and pass the grammar."""
    # The marker must stay text within an argument, unless it ends a value by definition.
    value_end = call_format.tags.value_end if call_format.tags else "\0"
    arguments = _ARGUMENTS | {"note": f"a {call_format.triggers[0].replace(value_end, '')} b"}
    if call_format.notation == "python" and _ARGUMENTS["query"] in sampler.turn(calls=[(_NAMES[0], _ARGUMENTS)]):
        # The template puts quotes around a text without escaping it, so it cannot show how the model writes these.
        arguments |= {"query": "say \u00e9 & (a),\n  then {x}"}
    parameters = schema_of(arguments)
    sampler.tools = as_tools(_NAMES, parameters)
    markup_text = "\0".join(call_format.literals)
    special_texts = [text for text in sampler.tokenizer.special_texts.values() if text.strip() and text in markup_text]
    special_ids = {text: token for token, text in enumerate(special_texts, grammar_check.FIRST_SPECIAL_ID)}
    schema = Schema("", schema_text(parameters), False, True, None, call_format.notation, tuple(special_ids.items()))
    parameter_types = dict.fromkeys(_NAMES, xml_wrapping.parameter_kinds(schema))
    calls = [(_NAMES[1], arguments), (_NAMES[0], {})]
    turns = [calls[:1], calls[1:]] if call_format.between is None else [calls, calls[::-1]]
    answers: list[tuple[str, str, Sequence[Call]]] = [
        (_THOUGHT, "", turns[0]),
        ("", "", turns[1]),
        ("", _CONTENT, ()),
    ]
    # Many templates have no place for content before calls.
    if _NAMES[1] in sampler.turn("", _CONTENT, turns[0]).partition(_CONTENT)[2]:
        answers.append((_THOUGHT, _CONTENT, turns[0]))
    if not all(_parses(sampler, layout, call_format, parameter_types, *answer) for answer in answers):
        return False
    rules = [
        *start_rules(call_format, special_ids, required=False),
        *call_rules(call_format, special_ids, _NAMES, parallel=True),
    ]
    spec = GrammarSpec("lark", "\n".join(rules), schemas=(schema, schema))
    return grammar_check.accepts(
        spec, len(special_ids), (_answer_tokens(sampler, layout, special_ids, *answer) for answer in answers)
    )


def _parses(
    sampler: TemplateSampleRenderer,
    layout: AnswerMarkers,
    call_format: ToolCallFormat | None,
    kinds: dict[str, xml_values.ParameterKinds],
    thought: str,
    content: str,
    calls: Sequence[Call],
) -> bool:
    """Return whether the parser gives back the answer that the template has written, one character at a time."""
    tokenizer = sampler.tokenizer
    markers = layout.reasoning
    turn = sampler.turn(thought, content, calls)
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
    spec = OutputSpec(call_format, kinds=kinds)
    reader = OutputParser(replace(spec, reasoning=RequestReasoning(parser, start)) if parser and start else spec)
    try:
        deltas = [*(reader.push(character, False) for character in turn), reader.push("", True, True)]
        parsed_calls = [(call.name, json.loads(call.arguments)) for call in reader.calls.calls]
    except KeyError, ValueError:  # a name or arguments that were cut in the wrong place
        return False
    return (
        "".join(delta.reasoning for delta in deltas).strip() == (thought if has_thought else "")
        and "".join(delta.content for delta in deltas).strip() == content
        and parsed_calls == list(calls)
    )


def _answer_tokens(
    sampler: TemplateSampleRenderer,
    layout: AnswerMarkers,
    special_ids: dict[str, int],
    thought: str,
    content: str,
    calls: Sequence[Call],
) -> list[int]:
    """Return what follows an answer's reasoning, in the vocabulary of `grammar_check`."""
    turn = sampler.turn(thought, content, calls)
    remaining_bytes = len(without_reasoning(turn.replace(_THOUGHT, ""), layout.reasoning).encode())
    special_texts = sampler.tokenizer.special_texts
    tokens: list[int] = []
    for token, spelling in reversed(sampler.turn_tokens(thought, content, calls)):
        if remaining_bytes <= 0:
            break
        piece = spelling[-remaining_bytes:]
        remaining_bytes -= len(piece)
        special_id = special_ids.get(special_texts.get(token, ""))
        tokens += reversed(piece) if special_id is None else [special_id]
    return tokens[::-1]
