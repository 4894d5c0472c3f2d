"""Compiles the grammar that constrains an answer with tools: each call names an offered function and fits its schema.

`call_rules` writes the rules, and this module wraps the compiled grammar to make free text cheap. The *marker* is the
text that begins the calls, such as `<tool_call>`. A *frame* is the pair of markers that some models put around their
content. `SchemaGaps` lists the schema keywords that the grammar cannot enforce, which are validated afterwards.
"""

from copy import replace

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark_spark.chat.tools.call_rules import call_rules, start_rules
from dspark_spark.chat.tools.custom_formats import enforced_parameters
from dspark_spark.chat.tools.formats import DERIVED
from dspark_spark.chat.tools.selection import ToolDefinition, ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import (
    GrammarEngine,
    GrammarSpec,
    GrammarState,
    Schema,
    SchemaGaps,
    SubstitutedToken,
    schema_text,
    xml_values,
    xml_wrapping,
)
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.structured import ANY_OBJECT, Constraint
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

_PROPERTY_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "required", "patternProperties", "minProperties"}
_JSON_OPENINGS = (b'{"', b"{", b"[", b'"')


async def call_grammar(
    engine: GrammarEngine,
    tokenizer: ServingTokenizer,
    adapter: TemplateAdapter,
    selection: ToolSelection,
    answer: Constraint | None,
) -> tuple[GrammarState, SchemaGaps]:
    """Compile the grammar of an answer with tools, and return it with what it does not enforce of their schemas.

    `answer` constrains an answer without calls. Raises ApiError 400.
    """
    call_format = adapter.call_format
    if answer is not None and not selection.required and (answer.schema is None or call_format.first_only):
        message = f'{answer.param}: such an answer cannot be told from a call; remove it, or send tool_choice "none"'
        raise bad_request(message, answer.param)
    frame = call_format.frame
    if frame and call_format.markers == ("",):
        # Without a marker, a call begins with the function's name, which must differ from the content's opening.
        for tool in selection.allowed:
            if tool.name == frame.opening.strip():
                path = f"{tool.path}.name"
                raise bad_request(f"{path}: to this model {tool.name!r} names no function; rename it", path)
    schemas = await argument_schemas(adapter, selection)
    answer_rule = None
    if answer is not None and not selection.required:
        answer_rule = f"schema_{len(schemas)}"
        schemas = schemas + answer.spec.schemas
    rules = [
        *start_rules(call_format, adapter.special, selection.required, answer_rule, only_at_start=answer is not None),
        *selection_rules(adapter, selection),
    ]
    grammar = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    if answer is not None and frame is not None and frame.opening:
        return grammar, grammar.gaps  # both the answer and a call begin with a marker, so the mask favours neither
    if answer is not None and not selection.required:
        opening = _find_json_opening(tokenizer, await answer.compile(engine), grammar)
        start: GrammarState = grammar if opening is None else CallOrAnswer(grammar, opening)
        return start, grammar.gaps
    if selection.required or call_format.first_only:
        return grammar, grammar.gaps
    text_end_markers = (*call_format.triggers, *([frame.close] if frame and frame.close else []))
    free_text = FreeText(tokenizer, tuple(marker.encode() for marker in text_end_markers), grammar, grammar)
    free_text = free_text if call_format.line_markers else replace(free_text, mid_line=grammar)
    if frame and frame.opening:
        return BeforeFreeText(free_text, frame.opening.encode()), grammar.gaps
    return free_text, grammar.gaps


async def argument_schemas(adapter: TemplateAdapter, selection: ToolSelection) -> tuple[Schema, ...]:
    """Return the argument schemas of the functions that may be called. Raises ApiError 400."""
    return await preparation.run(lambda: tuple(_argument_schema(adapter, tool) for tool in selection.allowed))


async def parameter_kinds(adapter: TemplateAdapter, selection: ToolSelection) -> dict[str, xml_values.ParameterKinds]:
    """Return the JSON types of each function's parameters for the parser. Call this after compiling the grammar."""
    if adapter.call_format.tags is None:
        return {}
    return await preparation.run(
        lambda: {tool.name: xml_wrapping.parameter_kinds(_argument_schema(adapter, tool)) for tool in selection.allowed}
    )


def _find_json_opening(tokenizer: ServingTokenizer, answer: GrammarState, call_or_answer: GrammarState) -> int | None:
    """Return the token that a JSON answer begins with, or None if its first token is already a value.

    `answer` is the grammar of the JSON alone, and `call_or_answer` allows both the JSON and tool calls.
    """
    allowed_ids = np.flatnonzero(answer.allowed() & call_or_answer.allowed()).tolist()
    ids_by_text = {tokenizer.decode_bytes((token,)): token for token in allowed_ids}
    for text in _JSON_OPENINGS:
        if text in ids_by_text:
            return ids_by_text[text]
    return next(iter(ids_by_text.values())) if len(ids_by_text) == 1 else None


def _argument_schema(adapter: TemplateAdapter, tool: ToolDefinition) -> Schema:
    """Return the schema of a tool's arguments. An empty list of parameters means that it takes none."""
    path = tool.schema_path
    schema = ANY_OBJECT | (enforced_parameters(tool) or {"properties": {}}) | {"nullable": False}
    if schema["type"] != "object":
        raise bad_request(f'{path}: give a schema of the type "object"', path)
    if schema.get("properties") == {} and not _PROPERTY_KEYWORDS & schema.keys():
        schema.setdefault("additionalProperties", False)
    special = tuple(adapter.special.items())
    notation = adapter.call_format.notation
    replaces_json = adapter.call_format.name == DERIVED and notation != "json"
    return Schema(
        path,
        schema_text(schema),
        tool.strict,
        arguments=True,
        notation=notation,
        special=special,
        replaces_json=replaces_json,
    )


def selection_rules(adapter: TemplateAdapter, selection: ToolSelection) -> list[str]:
    """Return the Lark rules of `calls` for a request's tools."""
    # A model that never learned calls does not know when to stop making them.
    parallel = adapter.knows_tools if selection.parallel is None else selection.parallel
    return call_rules(adapter.call_format, adapter.special, [tool.name for tool in selection.allowed], parallel)


class CallOrAnswer:
    """The first grammar state when the answer is either tool calls or JSON.

    The first token is not masked, and one that fits neither is replaced by the JSON's opening. A mask would leave a
    model that wants to answer in prose only `{` or a call, and it would take the call.
    """

    def __init__(self, start: GrammarState, opening: int) -> None:
        self._start = start
        self._opening_id = opening
        self._all_tokens_mask = np.ones_like(start.allowed())

    @property
    def costly(self) -> bool:
        return self._start.costly

    def prepare(self) -> bool:
        return True

    def allowed(self) -> NDArray[np.bool_]:
        return self._all_tokens_mask

    def after(self, token: int) -> GrammarState:
        if self._start.allowed()[token]:
            return self._start.after(token)
        return SubstitutedToken(self._opening_id, self._start.after(self._opening_id))


class FreeText(Struct, frozen=True, eq=False):
    """A grammar state in the free text before a tool call marker, which reuses the initial mask.

    llguidance walks the whole vocabulary to compute a mask for free text. But after complete characters that begin no
    marker, the same tokens are allowed as at the start. `pending` holds the bytes since the last such point.

    If a marker counts only at the start of a line, there is a second such mask, that of the state `mid_line`.
    """

    tokenizer: ServingTokenizer
    markers: tuple[bytes, ...]
    start: GrammarState
    current: GrammarState
    pending: bytes = b""
    mid_line: GrammarState | None = None
    is_mid_line: bool = False

    @property
    def costly(self) -> bool:
        return self.current.costly

    def prepare(self) -> bool:
        return self.current.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        return self.current.allowed()

    def after(self, token: int) -> GrammarState:
        piece = self.tokenizer.decode_bytes((token,))
        text = self.pending + piece
        is_text = piece and token not in self.tokenizer.eos_ids and self.allowed()[token]
        if not is_text or any(marker in text for marker in self.markers):
            return self.current.after(token)
        in_marker = any(text.endswith(marker[:size]) for marker in self.markers for size in range(1, len(marker)))
        if in_marker or text.decode("utf-8", "replace").endswith("\ufffd"):
            return replace(self, current=self.current.after(token), pending=text)
        _, line_break, line = text.rpartition(b"\n")
        is_mid_line = bool(line.strip(b" \t")) or (self.is_mid_line and not line_break)
        if is_mid_line == self.is_mid_line and not self.pending:
            return self
        if not is_mid_line:
            return replace(self, current=self.start, pending=b"", is_mid_line=False)
        mid_line = self.mid_line or self.current.after(token)
        return replace(self, current=mid_line, pending=b"", mid_line=mid_line, is_mid_line=True)


class BeforeFreeText(Struct, frozen=True, eq=False):
    """A grammar state before the marker that opens the content.

    `missing` holds the marker's bytes that have not been generated yet. The state `text` takes over after them.
    """

    text: FreeText
    missing: bytes

    @property
    def costly(self) -> bool:
        return self.text.costly

    def prepare(self) -> bool:
        return self.text.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        return self.text.allowed()

    def after(self, token: int) -> GrammarState:
        state = self.text.current.after(token)
        piece = decode_with_special(self.text.tokenizer, (token,))
        if not self.missing.startswith(piece):
            return state
        text = replace(self.text, start=state, current=state, mid_line=state)
        return text if piece == self.missing else BeforeFreeText(text, self.missing[len(piece) :])
