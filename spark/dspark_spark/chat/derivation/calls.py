"""Derives the markup around a model's tool calls from its chat template.

The template renders sample answers whose function names and arguments are known words (see `samples`). Whatever stands
between those words is the markup. The *marker* is the text that begins the calls, and the *head* is all text before the
first function's name. The *notation* is the syntax of the arguments. The *layout* holds the markers of reasoning and
the *frame*, which is the pair of markers that some models put around their content.
"""

import re
from dataclasses import replace

from dspark.models.text.control_text import HTML_TAG
from dspark_spark.chat.derivation.description import (
    ID,
    NAME,
    NUMBER,
    PLACEHOLDER,
    AnswerMarkers,
    CallSyntax,
    DerivationError,
)
from dspark_spark.chat.derivation.layout import without_reasoning
from dspark_spark.chat.derivation.notation import find_notation
from dspark_spark.chat.derivation.samples import (
    CALL_IDS,
    CONTENT,
    FUNCTIONS,
    TWO_TEXTS,
    TemplateSampleRenderer,
    sample_answer,
)
from dspark_spark.chat.tools.formats import ContentFrame

_MAX_MARKUP_CHARS = 200
"""A longer text around a call is the template's own prose, which the model does not write."""
_MIN_MARKER_CHARS = 3
"""A shorter marker would turn ordinary answers into calls."""
_JSON_WITH_KEY = r'\[?\s*\{\s*"\w+"'
_WORD_BEFORE_JSON = re.compile(r'\w\[?\{\s*"\w+"')
_TAG_NAME = re.compile(r'<[^\s<>"=]+')
_CALLS = [(name, TWO_TEXTS) for name in FUNCTIONS]
_EXAMPLE = {FUNCTIONS[0]: "function_name", "arg_a": "a_parameter", "arg_b": "another", "Text7qa": "its value"}


def find_calls(sampler: TemplateSampleRenderer, layout: AnswerMarkers) -> tuple[CallSyntax, AnswerMarkers]:
    """Return the syntax of calls, and `layout` with its frame's `before_calls` set. Raises DerivationError."""
    notation, arguments = find_notation(sampler)
    frame = layout.frame

    def markup_of(count: int) -> list[str]:
        turn = without_reasoning(sampler.turn(calls=_CALLS[:count]), layout.reasoning)
        return turn.removeprefix(frame.opening if frame else "").lstrip().split(arguments)

    parts = markup_of(2)
    is_parallel = len(parts) == 3 and FUNCTIONS[1] in parts[1]
    parts = parts if is_parallel else markup_of(1)
    head, name, before_arguments = parts[0].partition(FUNCTIONS[0])
    between = parts[1].partition(FUNCTIONS[1])[0] if is_parallel else None
    closing = parts[-1]
    if not name or len(parts) < 2 or max(map(len, parts)) > _MAX_MARKUP_CHARS:
        raise DerivationError("a call does not have its name before its arguments")
    sample = _example(parts[0] + arguments + closing)
    if not isinstance(notation, str):
        # The notation itself allows line breaks before its first tag, and models vary those after its last one.
        before_arguments = before_arguments.rstrip("\n")
        between = None if between is None else "\n" + between.lstrip("\n")
        closing = "\n" + closing.lstrip("\n")
    if frame is not None:
        frame = replace(frame, before_calls=_find_before_calls(sampler, layout, frame, head))
    head = _with_placeholders(head)
    marker = _find_marker(sampler, head, frame)
    if _may_occur_in_prose(sampler, marker, frame):
        raise DerivationError("ordinary answers may contain the marker of calls")
    syntax = CallSyntax(
        marker,
        opening=head[len(marker) :],
        before_arguments=_with_placeholders(before_arguments),
        between=None if between is None else _with_placeholders(between),
        closing=_with_placeholders(closing),
        notation=notation,
        short_ids=_needs_short_ids(sampler),
        sample=sample,
    )
    if NAME in f"{syntax.between}{syntax.closing}":
        raise DerivationError("a call repeats its name after its arguments")
    return syntax, replace(layout, frame=frame)


def _with_placeholders(markup: str) -> str:
    markup = re.sub("|".join(CALL_IDS), ID, re.sub("|".join(FUNCTIONS), NAME, markup))
    # A digit is a call's position unless it is part of a word or of a tag's name.
    return re.sub(r"(?<![\w<|])[0-2](?![\w|])", NUMBER, markup)


def _find_marker(sampler: TemplateSampleRenderer, head: str, frame: ContentFrame | None) -> str:
    """Return the beginning of `head` that shows that calls follow: up to its first tag that the frame does not have."""
    literal_prefix = PLACEHOLDER.split(head)[0]
    marker = ""
    for atom in sampler.atoms(literal_prefix):
        marker += atom
        is_shared = frame is not None and (frame.opening.startswith(marker) or frame.close.startswith(marker))
        if sampler.is_tag(atom) and not is_shared:
            return marker
    marker = literal_prefix.rstrip()
    # After a marker for content, all other beginnings can be calls.
    trigger = frame.before_calls + marker if frame and frame.opening else marker
    if len(trigger) < _MIN_MARKER_CHARS:
        raise DerivationError("nothing tells a call from the content")
    return marker


def _may_occur_in_prose(sampler: TemplateSampleRenderer, marker: str, frame: ContentFrame | None) -> bool:
    """Return whether an ordinary answer may contain the text that leads to calls, as it may a code fence or `Action:`.

    The grammar forces a call after that text. So it must have a special token, a tag that is not HTML's, or a word that
    is joined to JSON. The first key of a JSON call will do too, since that counts only at the start of an answer.
    """
    trigger = frame.before_calls + marker if frame else marker
    if _WORD_BEFORE_JSON.search(trigger) or (frame is None and re.match(_JSON_WITH_KEY, trigger)):
        return False

    def is_markup(atom: str) -> bool:
        if atom in sampler.special:
            return True
        is_tag = sampler.is_tag(atom) or _TAG_NAME.fullmatch(atom) is not None
        return is_tag and HTML_TAG.fullmatch(atom.removesuffix(">") + ">") is None

    return not any(map(is_markup, sampler.atoms(trigger)))


def _find_before_calls(sampler: TemplateSampleRenderer, layout: AnswerMarkers, frame: ContentFrame, head: str) -> str:
    """Return the text between the content and the `head` of the first call."""
    text_before_name, name, _ = (
        sampler.turn(content=CONTENT, calls=_CALLS[:1]).partition(CONTENT)[2].partition(FUNCTIONS[0])
    )
    if name:
        return text_before_name.removesuffix(head).strip("\n")
    if not frame.opening:
        return ""
    # The template drops content next to calls. The model would end it as it ends its other parts.
    reasoning_close = layout.reasoning.close if layout.reasoning else ""
    return reasoning_close if frame.close and reasoning_close.startswith(frame.close) else frame.close


def _needs_short_ids(sampler: TemplateSampleRenderer) -> bool:
    answer = sample_answer(calls=_CALLS[:1])
    answer["tool_calls"][0]["id"] = "call_of_another_length"
    return not sampler.render(answer)


def _example(call: str) -> str:
    """Reword the sample call so that it explains the format to a reader."""
    for word, plain in (_EXAMPLE | {"Text7qb": "its value"}).items():
        call = call.replace(word, plain)
    return call.strip()
