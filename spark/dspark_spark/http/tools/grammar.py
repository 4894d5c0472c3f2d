"""The grammar of an answer with tools: every call names an offered function, and its arguments fit the schema."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from dspark_spark.engine.api import AsyncEngine, Grammar, GrammarError, GrammarSpec, with_json_layout
from dspark_spark.http.errors import ApiError, bad_request
from dspark_spark.http.schema import Function
from dspark_spark.http.structured import ANY_OBJECT, Constraint
from dspark_spark.http.tokenizer import ChatTokenizer
from dspark_spark.http.tools.dialect import ToolDialect
from dspark_spark.http.tools.formats import Pieces
from dspark_spark.http.tools.offer import ToolOffer

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

_COMPOSING = {"$ref", "allOf", "anyOf", "oneOf"}


async def call_grammar(
    engine: AsyncEngine, tokenizer: ChatTokenizer, dialect: ToolDialect, offer: ToolOffer, answer: Constraint | None
) -> Grammar:
    """answer: what an answer without calls must fit; it is known to compile. Raises ApiError 400."""
    form = dialect.form
    if answer is not None and not offer.required and (answer.spec.kind != "json_schema" or form.first_only):
        message = f'{answer.param}: such an answer cannot be told from a call; remove it, or send tool_choice "none"'
        raise bad_request(message, answer.param)

    def spec(schemas: Sequence[Mapping[str, Any]]) -> GrammarSpec:
        rules = [*_start_rules(dialect, offer.required, answer), *_call_rules(dialect, offer, schemas)]
        return GrammarSpec("lark", "\n".join(rules))

    try:
        grammar = await engine.compile_grammar(spec([_arguments(*item) for item in offer.allowed.items()]))
    except GrammarError:
        schemas = [await _enforceable(engine, *item) for item in offer.allowed.items()]
        grammar = await Constraint("tools", spec(schemas)).compile(engine)
    if offer.required or answer is not None or form.first_only:
        return grammar
    return FreeText(tokenizer, tuple(marker.encode() for marker in form.markers), grammar, grammar)


def _arguments(path: str, function: Function) -> dict[str, Any]:
    """The schema of the arguments. A function takes no parameter that it does not list, unless it says so."""
    schema = ANY_OBJECT | (function.parameters or {"properties": {}})
    # Lenient passes over keywords that cannot be enforced. A client's own options go: the parser relies on the layout.
    schema["x-guidance"] = {"lenient": not function.strict}
    if schema["type"] != "object":
        raise bad_request(f'{path}.parameters: give a schema of the type "object"', f"{path}.parameters")
    if "properties" in schema and not _COMPOSING & schema.keys():
        schema.setdefault("additionalProperties", False)
    return schema


async def _enforceable(engine: AsyncEngine, path: str, function: Function) -> Mapping[str, Any]:
    """The schema if it compiles. If not, a strict function is refused, and another takes any object."""
    schema = _arguments(path, function)
    try:
        await Constraint(f"{path}.parameters", GrammarSpec("json_schema", json.dumps(schema))).compile(engine)
    except ApiError:
        if function.strict:
            raise
        return ANY_OBJECT
    return schema


def _start_rules(dialect: ToolDialect, required: bool, answer: Constraint | None) -> list[str]:
    form = dialect.form
    lead = f"{_lark(dialect, (form.lead,))}? " if form.lead and form.lead in dialect.special else ""
    calls = f"{lead}({' | '.join(_lark(dialect, (marker,)) for marker in form.markers)}) calls"
    if required:
        return [f"start: {calls}"]
    if answer is not None:
        schema = with_json_layout(json.loads(answer.spec.source), answer.spec.whitespace)
        return [f"start: {calls} | answer", f"answer: %json {schema}"]
    words = ["ANY: /(?s:.*)/", f"MARKER: {' | '.join(map(json.dumps, form.markers))}"]
    if form.first_only:
        return [f"start: {calls} | TEXT", "TEXT: ANY & ~(MARKER ANY)", *words]
    if form.markers[0] in dialect.special:
        # The parser could not tell the token from its letters.
        return [f"start: TEXT? ({calls})?", "TEXT: /(?s:.+)/ & ~(ANY MARKER ANY)", *words]
    return ["start: ANY | to_marker calls", "to_marker[lazy]: ANY MARKER", *words]


def _call_rules(dialect: ToolDialect, offer: ToolOffer, schemas: Sequence[Mapping[str, Any]]) -> list[str]:
    form = dialect.form
    # A model that never learned calls does not know when to stop making them.
    parallel = dialect.lists_tools if offer.parallel is None else offer.parallel
    more = f"({_lark(dialect, form.between)} call)*" if parallel and form.between else ""
    heads = [_lark(dialect, (function.name, *form.before_arguments)) for function in offer.allowed.values()]
    return [
        f"calls: {_lark(dialect, form.opening)} call {more} {_lark(dialect, form.closing)}",
        "call: " + " | ".join(f"{head} arguments_{index}" for index, head in enumerate(heads)),
        *(f"arguments_{index}: %json {with_json_layout(schema)}" for index, schema in enumerate(schemas)),
    ]


def _lark(dialect: ToolDialect, pieces: Pieces) -> str:
    words = []
    for piece in pieces:
        if not isinstance(piece, str):
            words.append(f"/{piece.pattern}/")
        else:
            words.append(f"<[{dialect.special[piece]}]>" if piece in dialect.special else json.dumps(piece))
    return " ".join(words)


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
