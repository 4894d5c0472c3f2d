"""The grammar of an answer with tools: every call names an offered function, and its arguments fit the schema."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dspark_spark.chat.tools.dialect import ToolDialect
from dspark_spark.chat.tools.formats import SAME_NAME
from dspark_spark.chat.tools.offer import Offered, ToolOffer
from dspark_spark.engine.api import (
    AsyncEngine,
    Grammar,
    GrammarSpec,
    Schema,
    StandIn,
    pieces,
    schema_text,
    xml_values,
)
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.structured import ANY_OBJECT, Constraint
from dspark_spark.requests.tokenizer import ChatTokenizer

_SAYS_WHICH = {"$ref", "allOf", "anyOf", "oneOf", "required", "patternProperties", "minProperties"}
_OPENINGS = (b'{"', b"{", b"[", b'"')


async def call_grammar(
    engine: AsyncEngine, tokenizer: ChatTokenizer, dialect: ToolDialect, offer: ToolOffer, answer: Constraint | None
) -> tuple[Grammar, tuple[str, ...]]:
    """With the keywords that it leaves out. answer: what an answer without calls must fit. Raises ApiError 400."""
    form = dialect.form
    if answer is not None and not offer.required and (answer.schema is None or form.first_only):
        message = f'{answer.param}: such an answer cannot be told from a call; remove it, or send tool_choice "none"'
        raise bad_request(message, answer.param)
    schemas = await argument_schemas(dialect, offer)
    answer_rule = None
    if answer is not None and not offer.required:
        answer_rule = f"schema_{len(schemas)}"
        schemas = schemas + answer.spec.schemas
    rules = [*_start_rules(dialect, offer.required, answer_rule, answer is not None), *call_rules(dialect, offer)]
    grammar = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    if answer is not None and not offer.required:
        opening = _opening(tokenizer, await answer.compile(engine), grammar)
        return grammar if opening is None else CallOrAnswer(grammar, opening), grammar.unenforced
    if offer.required or form.first_only:
        return grammar, grammar.unenforced
    return FreeText(tokenizer, tuple(marker.encode() for marker in form.markers), grammar, grammar), grammar.unenforced


async def argument_schemas(dialect: ToolDialect, offer: ToolOffer) -> tuple[Schema, ...]:
    """Of the functions that may be called. Raises ApiError 400."""
    return await asyncio.to_thread(lambda: tuple(_arguments(dialect, tool) for tool in offer.allowed))


async def parameter_kinds(dialect: ToolDialect, offer: ToolOffer) -> dict[str, xml_values.ParameterKinds]:
    """What the parser must know of each function, once its grammar has been compiled."""
    if dialect.form.tags is None:
        return {}
    return await asyncio.to_thread(
        lambda: {tool.name: xml_values.parameter_kinds(_arguments(dialect, tool)) for tool in offer.allowed}
    )


def _opening(tokenizer: ChatTokenizer, answer: Grammar, either: Grammar) -> int | None:
    """The token that a JSON answer begins with. None for a number and the like, whose first token is its value."""
    by_text = {tokenizer.decode_bytes((i,)): i for i in np.flatnonzero(answer.allowed() & either.allowed()).tolist()}
    only = list(by_text.values()) if len(by_text) == 1 else []
    return next(iter([by_text[text] for text in _OPENINGS if text in by_text] + only), None)


def _arguments(dialect: ToolDialect, tool: Offered) -> Schema:
    """A function whose list of parameters is empty takes none."""
    path = f"{tool.path}.{tool.schema_field}"
    schema = ANY_OBJECT | (tool.parameters or {"properties": {}}) | {"nullable": False}
    if schema["type"] != "object":
        raise bad_request(f'{path}: give a schema of the type "object"', path)
    if schema.get("properties") == {} and not _SAYS_WHICH & schema.keys():
        schema.setdefault("additionalProperties", False)
    special = tuple(dialect.special.items())
    return Schema(
        path, schema_text(schema), tool.strict, arguments=True, notation=dialect.form.notation, special=special
    )


def _start_rules(dialect: ToolDialect, required: bool, answer_rule: str | None, at_once: bool) -> list[str]:
    """at_once: the parser takes a marker only at the very beginning."""
    form = dialect.form
    special = dialect.special
    lead = f"<[{special[form.lead]}]>? " if form.lead and form.lead in special else ""
    calls = f"{lead}({' | '.join(pieces.as_lark((marker,), special) for marker in form.markers)}) calls"
    if required:
        return [f"start: {'' if at_once or form.first_only else pieces.as_lark((pieces.BREAKS,), {})} {calls}"]
    if answer_rule is not None:
        return [f"start: {calls} | {answer_rule}"]
    words = ["ANY: /(?s:.*)/", f"MARKER: {' | '.join(map(json.dumps, form.markers))}"]
    if form.first_only:
        return [f"start: {calls} | TEXT", "TEXT: ANY & ~(MARKER ANY)", *words]
    parts = {marker: pieces.until_token(marker, special) for marker in form.markers}
    tokens = [marker for marker, (_, rest) in parts.items() if rest]
    if not tokens:
        return ["start: ANY | to_marker calls", "to_marker[lazy]: ANY MARKER", *words]
    # The parser could not tell such a token from its letters.
    words.append(f"TEXT: /(?s:.+)/ & ~(ANY ({' | '.join(map(json.dumps, tokens))}) ANY)")
    ways = ["TEXT?"]
    for number, (letters, rest) in enumerate(parts[marker] for marker in tokens):
        words += [f"BEFORE_{number}: TEXT? {json.dumps(letters)}"] if letters else []
        ways.append(f"{f'BEFORE_{number}' if letters else 'TEXT?'} {pieces.as_lark((rest,), special)} calls")
    if spelled := " | ".join(json.dumps(marker) for marker in form.markers if marker not in tokens):
        ways.append("to_marker calls")
        words.append(f"to_marker[lazy]: TEXT? ({spelled})")
    return [f"start: {' | '.join(ways)}", *words]


def call_rules(dialect: ToolDialect, offer: ToolOffer) -> list[str]:
    """`calls`, which is all that follows the marker."""
    form = dialect.form
    lark = partial(pieces.as_lark, special=dialect.special)
    # A model that never learned calls does not know when to stop making them.
    parallel = dialect.lists_tools if offer.parallel is None else offer.parallel
    more = f"({lark(form.between)} call)*" if parallel and form.between else ""
    behind = form.before_arguments
    heads = (
        lark((tool.name, *(tool.name if piece is SAME_NAME else piece for piece in behind)))
        if SAME_NAME in behind
        else f"{json.dumps(tool.name)} behind_name"
        for tool in offer.allowed
    )
    return [
        f"calls: {lark(form.opening)} call {more} {lark(form.closing)}",
        "call: " + " | ".join(f"{head} schema_{index}" for index, head in enumerate(heads)),
        *([] if SAME_NAME in behind else [f"behind_name: {lark(behind)}"]),
    ]


class CallOrAnswer:
    """The first state where the answer is calls or JSON. The model chooses freely, and words begin the JSON.

    A mask would leave a model that sets out to answer in words the choice of `{` or a call, and it would take the call.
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
        return start.after(token) if start.allowed()[token] else StandIn(self._opening, start.after(self._opening))


@dataclass(frozen=True, slots=True, eq=False)
class FreeText:
    """A state of a grammar that begins with any text, before the marker.

    A mask of free text takes llguidance a walk through the whole vocabulary. But behind whole characters that begin no
    marker the same may follow as at the start, whose mask is there already. pending: the bytes since such a place.
    """

    tokenizer: ChatTokenizer
    markers: tuple[bytes, ...]
    start: Grammar
    state: Grammar
    pending: bytes = b""

    @property
    def costly(self) -> bool:
        return self.state.costly

    def prepare(self) -> bool:
        return self.state.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        return self.state.allowed()

    def after(self, token: int) -> Grammar:
        piece = self.tokenizer.decode_bytes((token,))
        text = self.pending + piece
        is_text = piece and token not in self.tokenizer.eos_ids and self.allowed()[token]
        if not is_text or any(marker in text for marker in self.markers):
            return self.state.after(token)
        begun = any(text.endswith(marker[:size]) for marker in self.markers for size in range(1, len(marker)))
        if begun or text.decode("utf-8", "replace").endswith("\ufffd"):
            return replace(self, state=self.state.after(token), pending=text)
        return replace(self, state=self.start, pending=b"") if self.pending else self
