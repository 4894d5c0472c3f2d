"""The data classes that describe a chat format which `derive` has extracted from a model's chat template.

They are plain data, so that they can be cached as JSON. The output parser, the tool call grammar and the reasoning
budget are built from them. A *frame* is the pair of markers that some models put around their content, and a *notation*
is the syntax of a call's arguments. `Pieces` is a sequence of literal texts and regular expressions.
"""

import json
import re
from copy import replace

from msgspec import Struct, field

from dspark.sampling.schemas.tags import Tags
from dspark_spark.chat.markers import TAG
from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, with_call_ids
from dspark_spark.chat.reasoning import ReasoningMarkers
from dspark_spark.chat.tools.formats import DERIVED, SAME_NAME, ContentFrame, Pieces, ToolCallFormat
from dspark_spark.engine.api import Notation, pieces

REASONING_KEYS = (REASONING_KEY, "reasoning", "thinking")
"""The keys under which templates look for the reasoning of an earlier answer."""
NAME = "\u27e8name\u27e9"
ID = "\u27e8id\u27e9"
NUMBER = "\u27e8number\u27e9"
"""The placeholders in markup: for a repetition of the function's name, the call's id, and its position."""
PLACEHOLDER = re.compile(f"{NAME}|{ID}|{NUMBER}")
NAMING_ID = "functions.{}:{}"
"""The form of Kimi's call ids, with the function's name and the call's number in the conversation."""
_NULL_CONTENT = "has_null_content"
"""The message key that makes the tokenizer pass None as `content`. Before that step, `content` is always a string."""
_DSML = "\uff5cDSML\uff5c"
"""The special token in each tag of DeepSeek's tool calls."""


class DerivationError(Exception):
    """The template's output does not fit any format that can be described."""


class Dialect(Struct, frozen=True):
    """The shape that a chat template requires of the assistant messages in the history."""

    has_null_content: bool = False
    """Whether a message with only tool calls must have None as its content, and not an empty string."""
    has_text_arguments: bool = False
    """Whether arguments must be JSON text."""
    reasoning_key: str = REASONING_KEY
    needs_reasoning: bool = False
    """Whether every answer must have reasoning, even if that is empty."""
    filled_key: str = ""
    """The message key (content or reasoning) that must not be empty beside a call, if any. It then gets a space."""
    has_name_in_id: bool = False
    """Whether the template writes a call's id and not its name, so that the id must have the form `NAMING_ID`."""

    def rewrite(self, messages: list[PlainMessage]) -> list[PlainMessage]:
        if self.has_name_in_id:
            messages = with_call_ids(messages, lambda call, index: NAMING_ID.format(call["function"]["name"], index))
        return [self._rewrite_message(message, index == len(messages)) for index, message in enumerate(messages, 1)]

    def _rewrite_message(self, message: PlainMessage, is_last: bool) -> PlainMessage:
        # The model continues an empty last message, so a space in it would become part of the prompt.
        is_finished = "tool_calls" in message or (message["role"] == "assistant" and not is_last)
        if self.filled_key and is_finished and not message.get(self.filled_key):
            message = message | {self.filled_key: " "}
        if self.needs_reasoning and message["role"] == "assistant":
            message = {REASONING_KEY: ""} | message
        if self.reasoning_key != REASONING_KEY and REASONING_KEY in message:
            message = message | {self.reasoning_key: message[REASONING_KEY]}
        if "tool_calls" not in message:
            return message
        if self.has_text_arguments:
            message = message | {"tool_calls": [_with_text_arguments(call) for call in message["tool_calls"]]}
        return message | {_NULL_CONTENT: True} if self.has_null_content and not message["content"] else message


def _with_text_arguments(call: PlainMessage) -> PlainMessage:
    function = call["function"]
    return call | {"function": function | {"arguments": json.dumps(function["arguments"], ensure_ascii=False)}}


class AnswerMarkers(Struct, frozen=True):
    """The markers of an answer's reasoning and content. Each is None if there are none."""

    reasoning: ReasoningMarkers | None = None
    frame: ContentFrame | None = None
    keeps_reasoning: bool = False
    """Whether the template writes earlier reasoning, rather than only naming its markers."""


class CallSyntax(Struct, frozen=True):
    """The markup of tool calls as the template writes it, with placeholders. `ToolCallFormat` explains the fields."""

    marker: str
    opening: str
    before_arguments: str
    between: str | None
    closing: str
    notation: Notation
    short_ids: bool = False
    sample: str = ""

    @property
    def name(self) -> str:
        """The name under which clients know this format, or else "derived"."""
        return next((name for name, known in NAMED_SYNTAXES.items() if known._signature == self._signature), DERIVED)

    @property
    def _signature(self) -> tuple[str, str, str]:
        """The markup that tells one family from another, from the marker to the first key."""
        key_start = self.notation.key_start if isinstance(self.notation, Tags) else ""
        return self.marker, self.before_arguments, key_start

    def as_format(self, frame: ContentFrame | None) -> ToolCallFormat:
        """Convert this syntax to the format that the parser and the grammar use. `frame` is the content's frame."""
        # Mistral's models have seen no other ids, whether or not their templates check that.
        syntax = replace(self, short_ids=True) if self.marker == "[TOOL_CALLS]" else self
        last_tags = TAG.findall((self.notation.end if isinstance(self.notation, Tags) else "") + self.closing)
        return ToolCallFormat(
            self.name,
            markers=(self.marker,),
            opening=syntax._as_pieces(self.opening),
            before_arguments=syntax._as_pieces(self.before_arguments),
            between=None if self.between is None else syntax._as_pieces(self.between),
            closing=syntax._as_pieces(self.closing),
            first_only=frame is None and re.match(r"\[?\s*\{", self.marker) is not None,
            short_ids=syntax.short_ids,
            notation=self.notation,
            end=last_tags[-1] if last_tags else "",
            sorts_results=True,  # many templates pair results with calls by position
            frame=frame,
            sample=self.sample,
        )

    def _as_pieces(self, markup: str) -> Pieces:
        """Convert markup to pieces. Its line breaks and the white space within JSON may vary, as they do in models."""
        patterns = {
            NAME: SAME_NAME,
            ID: re.compile("[A-Za-z0-9]{9}" if self.short_ids else "[A-Za-z0-9_-]{1,64}"),
            NUMBER: re.compile("[0-9]{1,6}"),
        }
        json_gap = r"(?<=[{\[,:])\s+|\s+(?=[{\[}\]])" if self.notation == "json" else "(?!)"
        converted_pieces: list[str | re.Pattern[str]] = []
        # `re.split` returns literal texts at even indices, and the matched separators at odd ones.
        for index, part in enumerate(re.split(rf"({PLACEHOLDER.pattern}|{json_gap}|\n+)", markup)):
            if index % 2 == 0:
                converted_pieces += [part] if part else []
            elif part in patterns:
                converted_pieces.append(patterns[part])
            elif pieces.BREAKS.fullmatch(part):
                converted_pieces.append(pieces.BREAKS)
            else:
                converted_pieces.append(pieces.GAP if pieces.GAP.fullmatch(part) else part)
        return tuple(converted_pieces)


def _dsml_syntax(block: str) -> CallSyntax:
    invoke = f'\n<{_DSML}invoke name="'
    starts = (('true">', ("string",)), ('false">', ("array", "boolean", "null", "number", "object")))
    tags = Tags(f'<{_DSML}parameter name="', '" string="', f"</{_DSML}parameter>", f"</{_DSML}invoke>", "", starts)
    return CallSyntax(f"<{_DSML}{block}>", invoke, '">', invoke, f"\n</{_DSML}{block}>", tags)


_GLM_TAGS = Tags("<arg_key>", "</arg_key>", "</arg_value>", "</tool_call>", "\n<arg_value>")
NAMED_SYNTAXES = {
    "mistral_v11": CallSyntax("[TOOL_CALLS]", "", f"[CALL_ID]{ID}[ARGS]", "[TOOL_CALLS]", "", "json"),
    "mistral_v13": CallSyntax("[TOOL_CALLS]", "", "[ARGS]", "[TOOL_CALLS]", "", "json"),
    "glm": CallSyntax("<tool_call>", "", "", "\n<tool_call>", "\n", _GLM_TAGS),
    "deepseek_v4": _dsml_syntax("tool_calls"),
    "deepseek_v32": _dsml_syntax("function_calls"),
}
"""The syntaxes that clients know by a name, as derived from the model makers' original templates.

Any template with the same markup gets its syntax from this table. An edited template may differ from what the model was
trained on, and a grammar derived from the edit would forbid the calls that the model really writes.
"""


class DerivedFormat(Struct, frozen=True):
    """All that was derived from one template. `calls` is None if no format of calls has passed the verification."""

    layout: AnswerMarkers = field(default_factory=AnswerMarkers)
    calls: CallSyntax | None = None
    dialect: Dialect = field(default_factory=Dialect)
    lists_tools: bool = False
    """Whether the template writes the request's tools into the prompt."""
    hidden: frozenset[str] = frozenset()
    """The JSON Schema features that the template leaves out."""
    off_variables: dict[str, str | int | bool] = {}
    """The template variables that turn reasoning off, if the usual switches do not."""
