"""How model families write a call. Grammar, parser and the test of a chat template all read this one description."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

from dspark_spark.engine.api import GEMMA_QUOTE, Notation
from dspark_spark.requests.schema import NAME

Pieces = tuple[str | re.Pattern[str], ...]
"""Literal texts and patterns, one after another. A text that may be a special token is a piece of its own."""


@dataclass(frozen=True)
class CallFormat:
    """`marker opening NAME before_arguments {...} (between NAME before_arguments {...})* closing`.

    markers: any of them ends the message's text. between: None where a turn has one call. first_only: the markers also
    occur in prose, and count only where the answer begins. lead: a special token that may come first. short_ids: the
    template wants ids of nine letters and digits. notation: of the arguments. tokens: special ones without which it is
    not this format. in_header: the marker counts only in the header of a message, which `harmony` reads.
    thought_key: where the template wants an earlier thought. It has no place for words beside calls, so they join it.
    """

    name: str
    markers: tuple[str, ...]
    opening: Pieces
    before_arguments: Pieces
    between: Pieces | None
    closing: Pieces = ()
    first_only: bool = False
    lead: str | None = None
    short_ids: bool = False
    notation: Notation = "json"
    tokens: tuple[str, ...] = ()
    in_header: bool = False
    thought_key: str | None = None

    @cached_property
    def first_head(self) -> re.Pattern[str]:
        """From the marker to the first call's arguments; group 1 is the name."""
        marker = re.compile(f"(?:{'|'.join(map(re.escape, self.markers))})")
        return self._head((marker, *self.opening))

    @cached_property
    def next_head(self) -> re.Pattern[str]:
        """From the end of a call's arguments to those of the next."""
        return self._head(self.between or (re.compile("(?!)"),))

    @property
    def literals(self) -> set[str]:
        pieces = (*self.markers, *self.opening, *self.before_arguments, *(self.between or ()), *self.closing)
        return {piece for piece in (*pieces, *self.tokens) if isinstance(piece, str)}

    def _head(self, before_name: Pieces) -> re.Pattern[str]:
        # Where nothing stands between them, only the arguments show that the name is whole.
        pieces = (*before_name, re.compile(f"({NAME})"), *(self.before_arguments or (re.compile(r"(?=\{)"),)))
        return re.compile("".join(re.escape(piece) if isinstance(piece, str) else piece.pattern for piece in pieces))


_ARGUMENTS = ('", "arguments": ',)
_ID = re.compile("[A-Za-z0-9]{9}")
_CALLS = ("[TOOL_CALLS]",)
_LIST = ((re.compile(r' ?\[\{"name": "'),), _ARGUMENTS, ('}, {"name": "',), ("}]",))

HERMES = CallFormat(
    "hermes",
    markers=("<tool_call>",),
    opening=('\n{"name": "',),
    before_arguments=_ARGUMENTS,
    between=("}\n", "</tool_call>", "\n", "<tool_call>", '\n{"name": "'),
    closing=("}\n", "</tool_call>"),
)
GRANITE = CallFormat("granite", ("<|tool_call|>", "<tool_call>"), *_LIST, tokens=("<|tool_call|>",))
"""Granite 3's. Its template names the first marker and writes no calls, and the models also spell the second."""
HARMONY = CallFormat(
    "harmony",
    markers=("to=functions.",),
    opening=(),
    before_arguments=(re.compile(r"[^{]*?<\|message\|>"),),
    between=None,
    tokens=("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"),
    in_header=True,
    thought_key="thinking",
)
FORMATS = (
    HERMES,
    CallFormat(
        "llama3_json",
        markers=('{"name":', '{"type": "function", "name":'),
        opening=(' "',),
        before_arguments=('", "parameters": ',),
        between=None,
        closing=("}",),
        first_only=True,
        lead="<|python_tag|>",
    ),
    CallFormat("mistral", _CALLS, *_LIST, short_ids=True),
    CallFormat("mistral_v11", _CALLS, (), ("[CALL_ID]", _ID, "[ARGS]"), _CALLS, short_ids=True),
    CallFormat("mistral_v13", _CALLS, (), ("[ARGS]",), _CALLS, short_ids=True),
    CallFormat(
        "qwen3_coder",
        # The model sometimes leaves out its first `<tool_call>`.
        markers=("<tool_call>", "<function="),
        opening=(re.compile(r"(?:\n<function=)?"),),
        before_arguments=(">\n",),
        between=("\n", "</tool_call>", "\n", "<tool_call>", "\n<function="),
        closing=("\n", "</tool_call>"),
        notation="xml",
    ),
    CallFormat(
        "gemma4",
        markers=("<|tool_call>",),
        opening=("call:",),
        before_arguments=(),
        between=("<tool_call|>", "<|tool_call>", "call:"),
        closing=("<tool_call|>",),
        notation="gemma",
        tokens=(GEMMA_QUOTE,),
        thought_key="reasoning_content",
    ),
    HARMONY,
)
