"""The tool call formats of model families. The grammar, the parser and template detection share this description."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from functools import cached_property

from dspark_spark.engine.api import GEMMA_QUOTE, Notation, pieces, xml_values
from dspark_spark.requests.field_types import NAME

Pieces = pieces.Pieces
_GAP = pieces.GAP
_BREAKS = pieces.BREAKS
_DSML = xml_values.DSML
SAME_NAME = re.compile(NAME)
"""A placeholder in `before_arguments` for a repetition of the function's name."""


@dataclass(frozen=True)
class ToolCallFormat:
    """The syntax of one family's tool calls:

    `marker opening NAME before_arguments {...} (between NAME before_arguments {...})* closing`
    """

    name: str
    markers: tuple[str, ...]
    """The texts that end the content and begin the calls."""
    opening: Pieces
    before_arguments: Pieces
    between: Pieces | None
    """The separator between calls, or None if a turn has only one."""
    closing: Pieces = ()
    first_only: bool = False
    """Whether the markers also occur in prose, and so count only at the start of the answer."""
    lead: str | None = None
    """A special token that may precede the marker."""
    short_ids: bool = False
    """Whether the template requires call ids of nine letters and digits."""
    notation: Notation = "json"
    """The notation of the arguments."""
    tokens: tuple[str, ...] = ()
    """The special tokens that a vocabulary must have for this format."""
    in_header: bool = False
    """Whether the marker counts only in a message header (see `channels`)."""
    reasoning_key: str | None = None
    """The key for earlier reasoning, if the template has no place for content next to calls.

    Such content moves there too.
    """
    end: str = ""
    """The tag after which a turn of calls may end, if there is one."""
    marker_is_token: bool = False
    """Whether only the marker's own token opens a call, even if the vocabulary does not mark that as special."""
    may_end_reasoning: bool = True
    """Whether a model may go from its reasoning straight to a call (see `calls_in_reasoning`)."""
    sorts_results: bool = False
    """Whether the model expects results in the order of their calls, whatever order the client sends."""

    @property
    def tags(self) -> xml_values.Tags | None:
        return xml_values.TAGS.get(self.notation)

    @cached_property
    def first_head(self) -> re.Pattern[str]:
        """The pattern from the marker to the first call's arguments. Group 1 is the function's name."""
        marker = re.compile(f"(?:{'|'.join(map(re.escape, self.markers))})")
        return self._head((marker, *self.opening))

    @cached_property
    def next_head(self) -> re.Pattern[str]:
        """The pattern from the end of one call's arguments to the start of the next call's."""
        return self._head(self.between or (re.compile("(?!)"),))

    @property
    def literals(self) -> set[str]:
        """The format's literal texts, which may contain special tokens."""
        outer = (*self.markers, *self.opening, *self.before_arguments, *(self.between or ()), *self.closing)
        tags = self.tags
        inner = (tags.key_start, tags.key_end, *tags.value_start, tags.value_end, tags.end) if tags else ()
        return {piece for piece in (*outer, *inner, *self.tokens, self.lead) if isinstance(piece, str)}

    def is_in(self, history: str, name: str) -> bool:
        """Whether the text has a call of this function, with 1 for its parameter `x`."""
        tags = self.tags
        value = pieces.as_regex(
            (tags.key_start, "x", tags.key_end, *tags.value_start, "1", tags.value_end) if tags else ()
        )
        return name in self.first_head.findall(history) and re.search(value, history) is not None

    def _head(self, before_name: Pieces) -> re.Pattern[str]:
        # Only the arguments show that a name or white space before them is whole.
        arguments = re.compile(r"(?=[\n<])" if self.tags else r"(?=\{)")
        return re.compile(pieces.as_regex((*before_name, re.compile(f"({NAME})"), *self.before_arguments, arguments)))


def _key(name: str) -> Pieces:
    return _GAP, f'"{name}"', pieces.COLON


def _deepseek(name: str, block: str) -> ToolCallFormat:
    invoke = (_BREAKS, f'<{_DSML}invoke name="')
    end = f"</{_DSML}{block}>"
    return ToolCallFormat(
        name, (f"<{_DSML}{block}>",), invoke, ('">',), invoke, (_BREAKS, end), notation="dsml", end=end
    )


_NAMED = (_GAP, "{", *_key("name"), '"')
_ARGUMENTS = ('",', *_key("arguments"))
_ID = re.compile("[A-Za-z0-9]{9}")
_CALLS = ("[TOOL_CALLS]",)
_ITEM_END = (re.compile(f'(?:, ?"id": ?"{_ID.pattern}")?'), _GAP, "}")
_LIST = ((_GAP, "[", *_NAMED), _ARGUMENTS, (*_ITEM_END, ",", *_NAMED), (*_ITEM_END, _GAP, "]"))
_CLOSED = ("</tool_call>", _BREAKS)
_MUSE_END = (_BREAKS, "</atem:function_calls>")

HERMES = ToolCallFormat(
    "hermes",
    markers=("<tool_call>",),
    opening=_NAMED,
    before_arguments=_ARGUMENTS,
    between=(_GAP, "}", _GAP, *_CLOSED, "<tool_call>", *_NAMED),
    closing=(_GAP, "}", _GAP, *_CLOSED),
    end="</tool_call>",
)
GRANITE = ToolCallFormat("granite", ("<|tool_call|>", "<tool_call>"), *_LIST, tokens=("<|tool_call|>",))
"""Granite 3's. Its template names the first marker and writes no calls, and the models also spell the second."""
HARMONY = ToolCallFormat(
    "harmony",
    markers=("to=functions.",),
    opening=(),
    before_arguments=(re.compile(r"[^{]*?<\|message\|>"),),
    between=None,
    tokens=("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"),
    in_header=True,
    reasoning_key="thinking",
)
MUSE = ToolCallFormat(
    "muse",
    markers=("to=",),
    opening=(),
    before_arguments=("<|message|>", "<atem:function_calls>", _BREAKS, '<atem:invoke name="', SAME_NAME, '">'),
    between=(*_MUSE_END, "<|eom|>", "<|start|>", "assistant to="),
    closing=_MUSE_END,
    notation="atem",
    tokens=("<|start|>", "<|message|>", "<|eom|>"),
    in_header=True,
)
QWEN3_CODER = ToolCallFormat(
    "qwen3_coder",
    # The model sometimes leaves out its first `<tool_call>`.
    markers=("<tool_call>", "<function="),
    opening=(re.compile(r"(?:\n{0,2}<function=)?"),),
    before_arguments=(">",),
    between=(_BREAKS, *_CLOSED, "<tool_call>", _BREAKS, "<function="),
    closing=(_BREAKS, *_CLOSED),
    notation="xml",
    end="</tool_call>",
)
QWEN4 = replace(
    QWEN3_CODER,
    name="qwen4",
    markers=("<tool_call>",),
    opening=(_BREAKS, "<function="),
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
        before_arguments=('",', *_key("parameters")),
        between=None,
        closing=(_GAP, "}"),
        first_only=True,
        lead="<|python_tag|>",
    ),
    ToolCallFormat("mistral", _CALLS, *_LIST, short_ids=True),
    ToolCallFormat("mistral_v11", _CALLS, (), ("[CALL_ID]", _ID, "[ARGS]"), _CALLS, short_ids=True),
    ToolCallFormat("mistral_v13", _CALLS, (), ("[ARGS]",), _CALLS, short_ids=True),
    QWEN3_CODER,
    ToolCallFormat(
        "glm", ("<tool_call>",), (), (), (_BREAKS, "<tool_call>"), (_BREAKS,), notation="glm", end="</tool_call>"
    ),
    _deepseek("deepseek_v4", "tool_calls"),
    _deepseek("deepseek_v32", "function_calls"),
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
