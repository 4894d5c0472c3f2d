"""The tool call formats of model families. The grammar, the parser and template detection share this description.

Most formats are derived from the chat template (see `derivation`). Those here are written by hand, because their models
generate variants that the template does not show, or because their calls are part of a message header. `NAMED_SYNTAXES`
in `derivation.description` has five more hand-written formats, which also match edited templates.

A *marker* is the text that begins the calls, such as `<tool_call>`. `Pieces` is a sequence of literal texts and regular
expressions. A *notation* is the syntax of the arguments: JSON, Gemma's, Python, or the `Tags` of an XML form.
"""

import re
from copy import replace
from dataclasses import astuple, dataclass
from functools import cached_property

from dspark.sampling.schemas.tags import Tags
from dspark_spark.engine.api import GEMMA_QUOTE, Notation, pieces
from dspark_spark.requests.field_types import NAME

Pieces = pieces.Pieces
_WHITESPACE = pieces.GAP
_LINE_BREAKS = pieces.BREAKS
DERIVED = "derived"
"""The name of every format that is not written by hand."""
SAME_NAME = re.compile(NAME)
"""A placeholder in `before_arguments` for a repetition of the function's name."""


@dataclass(frozen=True, slots=True)
class ContentFrame:
    """The markers around a model's content: `opening CONTENT close`, or `opening CONTENT before_calls CALLS`."""

    opening: str
    close: str
    before_calls: str = ""


@dataclass(frozen=True)
class ToolCallFormat:
    """The syntax of one family's tool calls:

    `marker opening NAME before_arguments {...} (between NAME before_arguments {...})* closing`
    """

    name: str
    markers: tuple[str, ...]
    """The texts that end the content and begin the calls. With a `frame` there is one, which may be empty."""
    opening: Pieces
    before_arguments: Pieces
    between: Pieces | None
    """The separator between calls, or None if a turn has only one."""
    closing: Pieces = ()
    first_only: bool = False
    """Whether the markers also occur in prose, and so count only at the start of the answer."""
    line_markers: tuple[str, ...] = ()
    """The markers that are ordinary text, and so count only at the start of a line, after optional indentation."""
    lead: str | None = None
    """A special token that may precede the marker."""
    short_ids: bool = False
    """Whether the template requires call ids of nine letters and digits."""
    notation: Notation = "json"
    tokens: tuple[str, ...] = ()
    """The special tokens that a vocabulary must have for this format."""
    in_header: bool = False
    """Whether the marker counts only in a message header (see `channels`)."""
    reasoning_key: str | None = None
    """The message key for earlier reasoning, if the template cannot render content beside calls. It takes both."""
    end: str = ""
    """The tag after which a turn of calls may end, if there is one."""
    marker_is_token: bool = False
    """Whether only the marker's own token opens a call, even if the vocabulary does not mark that as special."""
    may_end_reasoning: bool = True
    """Whether a model may go from its reasoning straight to a call (see `calls_in_reasoning`)."""
    sorts_results: bool = False
    """Whether the model expects results in the order of their calls, whatever order the client sends."""
    frame: ContentFrame | None = None
    """The markers around the content, if it has any (see `content_frames`)."""
    further_parts: tuple[str, ...] = ()
    """The openings of content and reasoning that also begin with the marker, so that a call need not follow it."""
    sample: str = ""
    """A call as the template writes it, if the format was derived from that."""

    @property
    def tags(self) -> Tags | None:
        return None if isinstance(self.notation, str) else self.notation

    @property
    def triggers(self) -> tuple[str, ...]:
        """The texts between the content and the calls: the markers, after any frame's `before_calls`."""
        return (self.frame.before_calls + self.markers[0],) if self.frame else self.markers

    @cached_property
    def any_marker(self) -> re.Pattern[str]:
        """The pattern of any marker. For one of `line_markers`, a group holds the marker without its indentation."""
        patterns = (
            rf"^[ \t]*({re.escape(marker)})" if marker in self.line_markers else re.escape(marker)
            for marker in self.markers
        )
        return re.compile("|".join(patterns), re.MULTILINE)

    @cached_property
    def first_head(self) -> re.Pattern[str]:
        """The pattern from the marker to the first call's arguments. Group 1 is the function's name."""
        marker = re.compile(f"(?:{'|'.join(map(re.escape, self.markers))})")
        return self._head_pattern((marker, *self.opening))

    @cached_property
    def next_head(self) -> re.Pattern[str]:
        """The pattern from the end of one call's arguments to the start of the next call's."""
        return self._head_pattern((re.compile("(?!)"),) if self.between is None else self.between)

    @property
    def literals(self) -> set[str]:
        """The format's literal texts, which may contain special tokens."""
        call_pieces = (*self.markers, *self.opening, *self.before_arguments, *(self.between or ()), *self.closing)
        argument_tags = self.tags.literals if self.tags else ()
        frame_texts = (*astuple(self.frame), *self.further_parts) if self.frame else ()
        return {
            piece
            for piece in (*call_pieces, *argument_tags, *frame_texts, *self.tokens, self.lead)
            if isinstance(piece, str)
        }

    def has_sample_call(self, history: str, name: str) -> bool:
        """Return whether the rendered `history` contains the sample call `name(x=1)` in this format."""
        if name not in self.first_head.findall(history):
            return False
        if (tags := self.tags) is None:
            return True
        start = next(start for start, kinds in tags.starts(frozenset({"number"})) if "number" in kinds)
        parameter = pieces.as_regex((tags.key_start, "x", tags.key_end, *start, "1", tags.value_end))
        return re.search(parameter, history) is not None

    def _head_pattern(self, before_name: Pieces) -> re.Pattern[str]:
        # A lookahead for the arguments' first character proves that the streamed name and whitespace are complete.
        if tags := self.tags:
            first_characters = f"\n{tags.key_start[0]}{tags.end[0]}"
        else:
            first_characters = "(" if self.notation == "python" else "{"
        arguments = re.compile(f"(?=[{re.escape(first_characters)}])")
        return re.compile(pieces.as_regex((*before_name, re.compile(f"({NAME})"), *self.before_arguments, arguments)))


def _json_key(name: str) -> Pieces:
    return _WHITESPACE, f'"{name}"', pieces.COLON


_BEFORE_NAME = (_WHITESPACE, "{", *_json_key("name"), '"')
_BEFORE_ARGUMENTS = ('",', *_json_key("arguments"))
_ID = re.compile("[A-Za-z0-9]{9}")
_ITEM_END = (re.compile(f'(?:, ?"id": ?"{_ID.pattern}")?'), _WHITESPACE, "}")
_JSON_LIST_SYNTAX = (
    (_WHITESPACE, "[", *_BEFORE_NAME),
    _BEFORE_ARGUMENTS,
    (*_ITEM_END, ",", *_BEFORE_NAME),
    (*_ITEM_END, _WHITESPACE, "]"),
)
_CLOSING_TAG = ("</tool_call>", _LINE_BREAKS)
_MUSE_END = (_LINE_BREAKS, "</atem:function_calls>")

HERMES = ToolCallFormat(
    "hermes",
    markers=("<tool_call>",),
    opening=_BEFORE_NAME,
    before_arguments=_BEFORE_ARGUMENTS,
    between=(_WHITESPACE, "}", _WHITESPACE, *_CLOSING_TAG, "<tool_call>", *_BEFORE_NAME),
    closing=(_WHITESPACE, "}", _WHITESPACE, *_CLOSING_TAG),
    end="</tool_call>",
)
GRANITE = ToolCallFormat(
    "granite",
    ("<|tool_call|>", "<tool_call>"),
    *_JSON_LIST_SYNTAX,
    line_markers=("<tool_call>",),
    tokens=("<|tool_call|>",),
)
"""Granite 3's format. Its template names the first marker and renders no calls. The models also write the second."""
LFM2 = ToolCallFormat(
    "lfm2",
    markers=("<|tool_call_start|>",),
    opening=("[",),
    before_arguments=(),
    between=(",", _WHITESPACE),
    closing=("]", "<|tool_call_end|>"),
    notation="python",
    end="<|tool_call_end|>",
)
"""LFM2's and the first LFM2.5's. Their templates neither write nor name calls, so only the vocabulary shows it."""
HARMONY = ToolCallFormat(
    "harmony",
    markers=("to=functions.",),
    opening=(),
    before_arguments=(re.compile(r"[^{]*?<\|message\|> ?"),),
    between=None,
    tokens=("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"),
    in_header=True,
    reasoning_key="thinking",
)
PARALLEL_HARMONY = replace(HARMONY, between=("<|end|>", re.compile("[^{]*?"), HARMONY.markers[0]))
"""The format of a template that ends a call as it ends any message, so that another call can follow."""
MUSE = ToolCallFormat(
    "muse",
    markers=("to=",),
    opening=(),
    before_arguments=("<|message|>", "<atem:function_calls>", _LINE_BREAKS, '<atem:invoke name="', SAME_NAME, '">'),
    between=(*_MUSE_END, "<|eom|>", "<|start|>", "assistant to="),
    closing=_MUSE_END,
    notation=Tags('<atem:parameter name="', '">', "</atem:parameter>", "</atem:invoke>"),
    tokens=("<|start|>", "<|message|>", "<|eom|>"),
    in_header=True,
)
QWEN3_CODER = ToolCallFormat(
    "qwen3_coder",
    # The model sometimes leaves out its first `<tool_call>`.
    markers=("<tool_call>", "<function="),
    line_markers=("<function=",),
    opening=(re.compile(r"(?:\n{0,2}<function=)?"),),
    before_arguments=(">",),
    between=(_LINE_BREAKS, "<tool_call>", _LINE_BREAKS, "<function="),
    closing=(_LINE_BREAKS,),
    notation=Tags("<parameter=", ">\n", "\n</parameter>", "</function>", outer_end="</tool_call>"),
    end="</tool_call>",
)
QWEN4 = replace(
    QWEN3_CODER,
    name="qwen4",
    markers=("<tool_call>",),
    line_markers=(),
    opening=(_LINE_BREAKS, "<function="),
    marker_is_token=True,
    may_end_reasoning=False,
    sorts_results=True,
)
"""Qwen3-Coder's syntax with stricter rules. Its calls look the same in a template, so it is not among `FORMATS`."""
FORMATS = (
    HERMES,
    ToolCallFormat(
        "llama3_json",
        markers=('{"name":', '{"type": "function", "name":'),
        opening=(re.compile(' ?"'),),
        before_arguments=('",', *_json_key("parameters")),
        between=None,
        closing=(_WHITESPACE, "}"),
        first_only=True,
        lead="<|python_tag|>",
    ),
    # The templates write an id after each call, which the models mostly leave out.
    ToolCallFormat("mistral", ("[TOOL_CALLS]",), *_JSON_LIST_SYNTAX, short_ids=True),
    QWEN3_CODER,
    ToolCallFormat(
        "gemma4",
        markers=("<|tool_call>",),
        opening=("call:",),
        before_arguments=(),
        between=("<tool_call|>", "<|tool_call>", "call:"),
        closing=("<tool_call|>",),
        notation="gemma",
        tokens=(GEMMA_QUOTE,),
        reasoning_key="reasoning_content",
        end="<tool_call|>",
    ),
    HARMONY,
    MUSE,
)
