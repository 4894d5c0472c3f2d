"""The grammar of an answer with tools: every call names an offered function, and its arguments fit the schema."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dspark_spark.chat.tools.formats import SAME_NAME
from dspark_spark.chat.tools.selection import ToolDefinition, ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import (
    AsyncEngine,
    Grammar,
    GrammarSpec,
    Schema,
    SubstitutedToken,
    pieces,
    schema_text,
    xml_values,
)
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.structured import ANY_OBJECT, Constraint
from dspark_spark.requests.tokenizer import ChatTokenizer

_PROPERTY_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "required", "patternProperties", "minProperties"}
_OPENINGS = (b'{"', b"{", b"[", b'"')


async def call_grammar(
    engine: AsyncEngine,
    tokenizer: ChatTokenizer,
    adapter: TemplateAdapter,
    selection: ToolSelection,
    answer: Constraint | None,
) -> tuple[Grammar, tuple[str, ...]]:
    """Compile the grammar of an answer with tools, and return it with the schema keywords that it does not enforce.

    `answer` constrains an answer without calls. Raises ApiError 400.
    """
    call_format = adapter.call_format
    if answer is not None and not selection.required and (answer.schema is None or call_format.first_only):
        message = f'{answer.param}: such an answer cannot be told from a call; remove it, or send tool_choice "none"'
        raise bad_request(message, answer.param)
    schemas = await argument_schemas(adapter, selection)
    answer_rule = None
    if answer is not None and not selection.required:
        answer_rule = f"schema_{len(schemas)}"
        schemas = schemas + answer.spec.schemas
    rules = [
        *_start_rules(adapter, selection.required, answer_rule, answer is not None),
        *call_rules(adapter, selection),
    ]
    grammar = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    if answer is not None and not selection.required:
        opening = _opening(tokenizer, await answer.compile(engine), grammar)
        return grammar if opening is None else CallOrAnswer(grammar, opening), grammar.unenforced
    if selection.required or call_format.first_only:
        return grammar, grammar.unenforced
    return FreeText(
        tokenizer, tuple(marker.encode() for marker in call_format.markers), grammar, grammar
    ), grammar.unenforced


async def argument_schemas(adapter: TemplateAdapter, selection: ToolSelection) -> tuple[Schema, ...]:
    """Return the argument schemas of the functions that may be called. Raises ApiError 400."""
    return await asyncio.to_thread(lambda: tuple(_arguments(adapter, tool) for tool in selection.allowed))


async def parameter_kinds(adapter: TemplateAdapter, selection: ToolSelection) -> dict[str, xml_values.ParameterKinds]:
    """Return the JSON types of each function's parameters for the parser. Call this after compiling the grammar."""
    if adapter.call_format.tags is None:
        return {}
    return await asyncio.to_thread(
        lambda: {tool.name: xml_values.parameter_kinds(_arguments(adapter, tool)) for tool in selection.allowed}
    )


def _opening(tokenizer: ChatTokenizer, answer: Grammar, either: Grammar) -> int | None:
    """The token that a JSON answer begins with. None for a number and the like, whose first token is its value."""
    by_text = {tokenizer.decode_bytes((i,)): i for i in np.flatnonzero(answer.allowed() & either.allowed()).tolist()}
    only = list(by_text.values()) if len(by_text) == 1 else []
    return next(iter([by_text[text] for text in _OPENINGS if text in by_text] + only), None)


def _arguments(adapter: TemplateAdapter, tool: ToolDefinition) -> Schema:
    """Return the schema of a tool's arguments. An empty list of parameters means that it takes none."""
    path = f"{tool.path}.{tool.schema_field}"
    schema = ANY_OBJECT | (tool.parameters or {"properties": {}}) | {"nullable": False}
    if schema["type"] != "object":
        raise bad_request(f'{path}: give a schema of the type "object"', path)
    if schema.get("properties") == {} and not _PROPERTY_KEYWORDS & schema.keys():
        schema.setdefault("additionalProperties", False)
    special = tuple(adapter.special.items())
    return Schema(
        path, schema_text(schema), tool.strict, arguments=True, notation=adapter.call_format.notation, special=special
    )


def _start_rules(adapter: TemplateAdapter, required: bool, answer_rule: str | None, only_at_start: bool) -> list[str]:
    """Return the Lark rules up to the marker. With `only_at_start`, the parser accepts no text before it."""
    call_format = adapter.call_format
    special = adapter.special
    lead = f"<[{special[call_format.lead]}]>? " if call_format.lead and call_format.lead in special else ""
    calls = f"{lead}({' | '.join(pieces.as_lark((marker,), special) for marker in call_format.markers)}) calls"
    if required:
        return [
            f"start: {'' if only_at_start or call_format.first_only else pieces.as_lark((pieces.BREAKS,), {})} {calls}"
        ]
    if answer_rule is not None:
        return [f"start: {calls} | {answer_rule}"]
    terminals = ["ANY: /(?s:.*)/", f"MARKER: {' | '.join(map(json.dumps, call_format.markers))}"]
    if call_format.first_only:
        return [f"start: {calls} | TEXT", "TEXT: ANY & ~(MARKER ANY)", *terminals]
    parts = {marker: pieces.until_token(marker, special) for marker in call_format.markers}
    tokens = [marker for marker, (_, rest) in parts.items() if rest]
    if not tokens:
        return ["start: ANY | to_marker calls", "to_marker[lazy]: ANY MARKER", *terminals]
    # The parser could not tell such a token from its letters.
    terminals.append(f"TEXT: /(?s:.+)/ & ~(ANY ({' | '.join(map(json.dumps, tokens))}) ANY)")
    alternatives = ["TEXT?"]
    for number, (letters, rest) in enumerate(parts[marker] for marker in tokens):
        terminals += [f"BEFORE_{number}: TEXT? {json.dumps(letters)}"] if letters else []
        alternatives.append(f"{f'BEFORE_{number}' if letters else 'TEXT?'} {pieces.as_lark((rest,), special)} calls")
    if spelled := " | ".join(json.dumps(marker) for marker in call_format.markers if marker not in tokens):
        alternatives.append("to_marker calls")
        terminals.append(f"to_marker[lazy]: TEXT? ({spelled})")
    return [f"start: {' | '.join(alternatives)}", *terminals]


def call_rules(adapter: TemplateAdapter, selection: ToolSelection) -> list[str]:
    """Return the Lark rules of `calls`, which is all that follows the marker."""
    call_format = adapter.call_format
    lark = partial(pieces.as_lark, special=adapter.special)
    # A model that never learned calls does not know when to stop making them.
    parallel = adapter.lists_tools if selection.parallel is None else selection.parallel
    more = f"({lark(call_format.between)} call)*" if parallel and call_format.between else ""
    after_name = call_format.before_arguments
    heads = (
        lark((tool.name, *(tool.name if piece is SAME_NAME else piece for piece in after_name)))
        if SAME_NAME in after_name
        else f"{json.dumps(tool.name)} behind_name"
        for tool in selection.allowed
    )
    return [
        f"calls: {lark(call_format.opening)} call {more} {lark(call_format.closing)}",
        "call: " + " | ".join(f"{head} schema_{index}" for index, head in enumerate(heads)),
        *([] if SAME_NAME in after_name else [f"behind_name: {lark(after_name)}"]),
    ]


class CallOrAnswer:
    """The first grammar state when the answer is either tool calls or JSON.

    The first token is not masked, and one that fits neither is replaced by the JSON's opening. A mask would leave a
    model that wants to answer in prose only `{` or a call, and it would take the call.
    """

    def __init__(self, start: Grammar, opening: int) -> None:
        self._start = start
        self._opening = opening
        self._any = np.ones_like(start.allowed())

    @property
    def costly(self) -> bool:
        return self._start.costly

    def prepare(self) -> bool:
        return True

    def allowed(self) -> NDArray[np.bool_]:
        return self._any

    def after(self, token: int) -> Grammar:
        start = self._start
        return (
            start.after(token)
            if start.allowed()[token]
            else SubstitutedToken(self._opening, start.after(self._opening))
        )


@dataclass(frozen=True, slots=True, eq=False)
class FreeText:
    """A grammar state in the free text before a tool call marker, which reuses the initial mask.

    llguidance walks the whole vocabulary to compute a mask for free text. But after complete characters that begin no
    marker, the same tokens are allowed as at the start. `pending` holds the bytes since the last such point.
    """

    tokenizer: ChatTokenizer
    markers: tuple[bytes, ...]
    start: Grammar
    current: Grammar
    pending: bytes = b""

    @property
    def costly(self) -> bool:
        return self.current.costly

    def prepare(self) -> bool:
        return self.current.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        return self.current.allowed()

    def after(self, token: int) -> Grammar:
        piece = self.tokenizer.decode_bytes((token,))
        text = self.pending + piece
        is_text = piece and token not in self.tokenizer.eos_ids and self.allowed()[token]
        if not is_text or any(marker in text for marker in self.markers):
            return self.current.after(token)
        in_marker = any(text.endswith(marker[:size]) for marker in self.markers for size in range(1, len(marker)))
        if in_marker or text.decode("utf-8", "replace").endswith("\ufffd"):
            return replace(self, current=self.current.after(token), pending=text)
        return replace(self, current=self.start, pending=b"") if self.pending else self
