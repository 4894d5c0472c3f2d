"""Derives the markup around a model's tool calls from its chat template.

The template renders sample answers whose function names and arguments are known words (see `samples`). The text between
those words is the markup. In `<tool_call>{"name": "f", "arguments": {...}}`, the *marker* that begins the calls is
`<tool_call>`, and the *head* is all text before the function's name. The *layout* holds the markers of reasoning, and
the *frame*: the pair of markers that some models put around their content.
"""

import re
from copy import replace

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
    STRING_ARGUMENTS,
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
_SAMPLE_CALLS = [(name, STRING_ARGUMENTS) for name in FUNCTIONS]
_READABLE_WORDS = {FUNCTIONS[0]: "function_name", "arg_a": "a_parameter", "arg_b": "another", "Text7qa": "its value"}


def find_calls(renderer: TemplateSampleRenderer, layout: AnswerMarkers) -> tuple[CallSyntax, AnswerMarkers]:
    """Return the syntax of calls, and `layout` with its frame's `before_calls` set. Raises DerivationError."""
    notation, arguments = find_notation(renderer)
    frame = layout.frame

    def markup_of(call_count: int) -> list[str]:
        """Render an answer with that many calls, and return the texts before, between and after their arguments."""
        turn = without_reasoning(renderer.turn(calls=_SAMPLE_CALLS[:call_count]), layout.reasoning)
        return turn.removeprefix(frame.opening if frame else "").lstrip().split(arguments)

    parts = markup_of(2)
    is_parallel = len(parts) == 3 and FUNCTIONS[1] in parts[1]
    parts = parts if is_parallel else markup_of(1)
    head, name, before_arguments = parts[0].partition(FUNCTIONS[0])
    between = parts[1].partition(FUNCTIONS[1])[0] if is_parallel else None
    closing = parts[-1]
    if not name or len(parts) < 2 or max(map(len, parts)) > _MAX_MARKUP_CHARS:
        raise DerivationError("a call does not have its name before its arguments")
    sample = _make_readable(parts[0] + arguments + closing)
    if not isinstance(notation, str):
        # An XML-like notation allows line breaks before its first tag, and models vary those after its last tag.
        before_arguments = before_arguments.rstrip("\n")
        between = None if between is None else "\n" + between.lstrip("\n")
        closing = "\n" + closing.lstrip("\n")
    if frame is not None:
        frame = replace(frame, before_calls=_find_before_calls(renderer, layout, frame, head))
    head = _insert_placeholders(head)
    marker = _find_marker(renderer, head, frame)
    if _may_occur_in_prose(renderer, marker, frame):
        raise DerivationError("ordinary answers may contain the marker of calls")
    syntax = CallSyntax(
        marker,
        opening=head[len(marker) :],
        before_arguments=_insert_placeholders(before_arguments),
        between=None if between is None else _insert_placeholders(between),
        closing=_insert_placeholders(closing),
        notation=notation,
        short_ids=_needs_short_ids(renderer),
        sample=sample,
    )
    if NAME in f"{syntax.between}{syntax.closing}":
        raise DerivationError("a call repeats its name after its arguments")
    return syntax, replace(layout, frame=frame)


def _insert_placeholders(markup: str) -> str:
    markup = re.sub("|".join(CALL_IDS), ID, re.sub("|".join(FUNCTIONS), NAME, markup))
    # A digit is a call's position unless it is part of a word or of a tag's name.
    return re.sub(r"(?<![\w<|])[0-2](?![\w|])", NUMBER, markup)


def _find_marker(renderer: TemplateSampleRenderer, head: str, frame: ContentFrame | None) -> str:
    """Return the prefix of `head` that announces calls. It ends with the first tag that is not the frame's too."""
    literal_prefix = PLACEHOLDER.split(head)[0]
    marker = ""
    for atom in renderer.atoms(literal_prefix):
        marker += atom
        is_shared = frame is not None and (frame.opening.startswith(marker) or frame.close.startswith(marker))
        if renderer.is_tag(atom) and not is_shared:
            return marker
    marker = literal_prefix.rstrip()
    # If content always has an opening marker, a short call marker cannot be confused with content.
    trigger = frame.before_calls + marker if frame and frame.opening else marker
    if len(trigger) < _MIN_MARKER_CHARS:
        raise DerivationError("nothing tells a call from the content")
    return marker


def _may_occur_in_prose(renderer: TemplateSampleRenderer, marker: str, frame: ContentFrame | None) -> bool:
    """Return whether an ordinary answer may contain the trigger of calls, as it may contain a code fence or `Action:`.

    The trigger is the frame's `before_calls` and the marker, and the grammar forces a call after it. So it must have a
    special token, a tag that is not HTML's, or a word directly followed by JSON. The first key of a JSON call is safe
    too, since it counts only at the answer's start.
    """
    trigger = frame.before_calls + marker if frame else marker
    if _WORD_BEFORE_JSON.search(trigger) or (frame is None and re.match(_JSON_WITH_KEY, trigger)):
        return False

    def is_markup(atom: str) -> bool:
        if atom in renderer.special:
            return True
        is_tag = renderer.is_tag(atom) or _TAG_NAME.fullmatch(atom) is not None
        return is_tag and HTML_TAG.fullmatch(atom.removesuffix(">") + ">") is None

    return not any(map(is_markup, renderer.atoms(trigger)))


def _find_before_calls(renderer: TemplateSampleRenderer, layout: AnswerMarkers, frame: ContentFrame, head: str) -> str:
    """Return the text between the content and the `head` of the first call."""
    after_content = renderer.turn(content=CONTENT, calls=_SAMPLE_CALLS[:1]).partition(CONTENT)[2]
    text_before_name, name, _ = after_content.partition(FUNCTIONS[0])
    if name:
        return text_before_name.removesuffix(head).strip("\n")
    if not frame.opening:
        return ""
    # The template drops content next to calls. The model would end it as it ends its other parts.
    reasoning_close = layout.reasoning.close if layout.reasoning else ""
    return reasoning_close if frame.close and reasoning_close.startswith(frame.close) else frame.close


def _needs_short_ids(renderer: TemplateSampleRenderer) -> bool:
    answer = sample_answer(calls=_SAMPLE_CALLS[:1])
    answer["tool_calls"][0]["id"] = "call_of_another_length"
    return not renderer.render(answer)


def _make_readable(call: str) -> str:
    """Replace the sample call's artificial words, so that it can serve as an example of the format."""
    for word, plain in (_READABLE_WORDS | {"Text7qb": "its value"}).items():
        call = call.replace(word, plain)
    return call.strip()
