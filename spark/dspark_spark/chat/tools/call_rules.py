"""Writes the llguidance (Lark) grammar for an answer that may call tools, from the model's `ToolCallFormat`.

The *marker* is the text that begins the calls, such as `<tool_call>`. A *frame* is the pair of markers that some models
put around their content, and a *trigger* is all text from the content's end through the marker. `special_ids` maps the
format's special tokens to their ids, which Lark writes as `<[id]>`. The rules `schema_0`, `schema_1` and so on stand
for each function's arguments, and are added by `dspark.sampling.schemas`.
"""

import json
from collections.abc import Mapping, Sequence
from functools import partial

from dspark_spark.chat.tools.formats import SAME_NAME, ContentFrame, ToolCallFormat
from dspark_spark.engine.api import pieces

_ANY_TEXT_RULE = "ANY: /(?s:.*)/"
_OPTIONAL_BREAKS = pieces.as_lark((pieces.BREAKS,), {})


def start_rules(
    call_format: ToolCallFormat,
    special_ids: Mapping[str, int],
    required: bool,
    answer_rule: str | None = None,
    only_at_start: bool = False,
) -> list[str]:
    """Return the Lark rules from the start of the answer through the marker.

    `required` says that the answer must be a call, and `only_at_start` forbids even whitespace before that call.
    `answer_rule` names the rule of an answer without calls, which is otherwise free text.
    """
    optional_lead = (
        f"<[{special_ids[call_format.lead]}]>? " if call_format.lead and call_format.lead in special_ids else ""
    )
    markers = " | ".join(pieces.as_lark((marker,), special_ids) for marker in call_format.markers)
    calls = f"{optional_lead}({markers}) calls" if markers else "calls"
    if call_format.frame is not None:
        return _framed_rules(call_format, call_format.frame, special_ids, calls, required, answer_rule)
    if required:
        # A word's token usually has a space before it.
        leading_space = f'({_OPTIONAL_BREAKS} | " ")' if call_format.markers[0][:1].isalpha() else _OPTIONAL_BREAKS
        return [f"start: {'' if only_at_start or call_format.first_only else leading_space} {calls}"]
    if answer_rule is not None:
        return [f"start: {calls} | {answer_rule}"]
    if call_format.first_only:
        return [f"start: {calls} | TEXT", f"TEXT: ANY & ~(({_any_of(call_format.markers)}) ANY)", _ANY_TEXT_RULE]
    return _free_text_rules("start", call_format.markers, special_ids, line_markers=call_format.line_markers)


def _framed_rules(
    call_format: ToolCallFormat,
    frame: ContentFrame,
    special_ids: Mapping[str, int],
    calls: str,
    required: bool,
    answer_rule: str | None,
) -> list[str]:
    """Return the rules up to the marker for a format whose content has a frame."""
    opening = pieces.as_lark((frame.opening,), special_ids)
    trigger = call_format.triggers[0]
    breaks = _OPTIONAL_BREAKS if opening else ""
    after_empty_content = f"{opening} {pieces.as_lark((trigger,), special_ids)} calls"
    if required:
        return [f"start: {breaks} ({calls} | {after_empty_content})"]
    if answer_rule is not None:
        close = f"({_closing_rule(frame.close, special_ids)})?" if frame.close else ""
        return [f"start: {breaks} ({calls} | {after_empty_content} | {opening} {answer_rule} {close})"]
    if not opening:
        return ["start: content", *_free_text_rules("content", (trigger,), special_ids, frame.close)]
    # Reasoning after the content ends with the same markers as content, so both use the rule `content`.
    parts = call_format.further_parts
    first_parts = [f"{pieces.as_lark((part,), special_ids)} content" for part in parts or (frame.opening,)]
    after_header = (part.removeprefix(call_format.markers[0]) for part in parts)
    next_parts = [f"{pieces.as_lark((rest,), special_ids)} content" for rest in after_header]
    return [
        f"start: {breaks} ({' | '.join([calls, *first_parts])})",
        f"next_part: {' | '.join(['calls', *next_parts])}",
        *_free_text_rules("content", (trigger,), special_ids, frame.close, "next_part"),
    ]


def _free_text_rules(
    name: str,
    markers: Sequence[str],
    special_ids: Mapping[str, int],
    close: str = "",
    next_rule: str = "calls",
    line_markers: Sequence[str] = (),
) -> list[str]:
    """Return the rule `name` for free text. It may end with `close`, or with a marker and the rule `next_rule`."""
    # Each marker is split into (plain text, rest from its first special token on). The rest is empty without a token.
    split_markers = {marker: pieces.split_before_special_token(marker, special_ids) for marker in (*markers, close)}
    token_markers = [marker for marker, (_, rest) in split_markers.items() if rest]

    def to_marker_rule(text: str) -> str:
        line_start = rf'({text} "\n")? /[ \t]*/'
        text_markers = (marker for marker in markers if marker not in token_markers)
        options = (
            f"{line_start if text_marker in line_markers else text} {json.dumps(text_marker)}"
            for text_marker in text_markers
        )
        return f"to_marker[lazy]: {' | '.join(options)}"

    if not token_markers:
        return [f"{name}: ANY | to_marker {next_rule}", to_marker_rule("ANY"), _ANY_TEXT_RULE]
    # The output parser sees only text, so plain tokens must not spell a marker that has a special token.
    terminals = [_ANY_TEXT_RULE, f"TEXT: /(?s:.+)/ & ~(ANY ({_any_of(token_markers)}) ANY)"]
    alternatives = ["TEXT?"]
    for number, marker in enumerate(token_markers):
        text_prefix, rest = split_markers[marker]
        terminals += [f"BEFORE_{number}: TEXT? {json.dumps(text_prefix)}"] if text_prefix else []
        ending = (
            f"{pieces.as_lark((rest,), special_ids)} {next_rule}"
            if marker in markers
            else _closing_rule(rest, special_ids)
        )
        alternatives.append(f"{f'BEFORE_{number}' if text_prefix else 'TEXT?'} {ending}")
    if any(marker not in token_markers for marker in markers):
        alternatives.append(f"to_marker {next_rule}")
        terminals.append(to_marker_rule("TEXT?"))
    return [f"{name}: {' | '.join(alternatives)}", *terminals]


def _closing_rule(close: str, special_ids: Mapping[str, int]) -> str:
    """Write the end of a frame. Line breaks after it are optional, since a model may end its turn before them."""
    stripped = close.rstrip("\n")
    return pieces.as_lark((close,) if stripped == close else (stripped, pieces.BREAKS), special_ids)


def _any_of(texts: Sequence[str]) -> str:
    return " | ".join(map(json.dumps, texts))


def call_rules(
    call_format: ToolCallFormat, special_ids: Mapping[str, int], names: Sequence[str], parallel: bool
) -> list[str]:
    """Return the rules of `calls`, which is all that follows the marker. `names` are the functions to choose from."""
    lark = partial(pieces.as_lark, special=special_ids)
    further_calls = f"({lark(call_format.between)} call)*" if parallel and call_format.between is not None else ""
    after_name = call_format.before_arguments
    call_heads = (
        lark((name, *(name if piece == SAME_NAME else piece for piece in after_name)))
        if SAME_NAME in after_name
        else f"{json.dumps(name)} behind_name"
        for name in names
    )
    return [
        f"calls: {lark(call_format.opening)} call {further_calls} {lark(call_format.closing)}",
        "call: " + " | ".join(f"{head} schema_{index}" for index, head in enumerate(call_heads)),
        *([] if SAME_NAME in after_name else [f"behind_name: {lark(after_name)}"]),
    ]
