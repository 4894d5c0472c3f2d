"""Splits a model's streamed output into reasoning, content and tool calls, and drops the markup between them.

The model's reasoning parser first cuts the text into *spans*, each with a `Phase` such as reasoning or answer.
`ToolParser` then finds the calls in the answer. A *marker* is a delimiter such as `<think>` or `<tool_call>`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dspark_spark.chat.markers import as_bytes, from_bytes, split_at_marker
from dspark_spark.chat.reasoning import ANSWER, MarkerState, ParserState, Phase, RequestReasoning, Spans
from dspark_spark.chat.reasoning_budget import ReasoningBudget
from dspark_spark.chat.tools.formats import DERIVED, ToolCallFormat
from dspark_spark.chat.tools.parser import ToolCallDelta, ToolParser
from dspark_spark.chat.tools.selection import ToolDefinition, ToolSelection
from dspark_spark.engine.api import Delta, StopScope, xml_values
from dspark_spark.monitoring.finish_reasons import FINISH_STOP


class ParsedDelta(NamedTuple):
    """The reasoning, content and tool call deltas that a chunk of output adds."""

    reasoning: str
    content: str
    pieces: list[ToolCallDelta]


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """The description of how one request's output is parsed.

    `calls` is the tool call format, if calls are allowed. `reasoning` is None if reasoning is not parsed. `kinds` holds
    the JSON types of each function's parameters, for notations that do not show them. `budget` is the reasoning budget,
    if the answer is free text. After it has cut the reasoning short, stray reasoning markers are dropped from the
    content.
    """

    calls: ToolCallFormat | None = None
    selection: ToolSelection | None = None
    reasoning: RequestReasoning | None = None
    kinds: Mapping[str, xml_values.ParameterKinds] = field(default_factory=dict)
    budget: ReasoningBudget | None = None

    @property
    def derived_markers(self) -> tuple[str, ...]:
        """The markers that dspark knows only from analysing the chat template, and not from a hand-written format."""
        of_reasoning = self.reasoning.parser.derived_markers if self.reasoning else ()
        of_calls = self.calls.markers if self.calls and self.calls.name == DERIVED else ()
        return (*of_reasoning, *of_calls)

    def tool(self, name: str) -> ToolDefinition:
        """Return the tool that a call names."""
        allowed = self.selection.allowed if self.selection else ()
        return next((tool for tool in allowed if tool.name == name), ToolDefinition(name))

    def stop_scope(self) -> StopScope:
        """Limit stop strings to content and arguments, since the client does not control markup or reasoning."""
        return OutputParser(self).spans


class OutputParser:
    """The streaming parser of one choice. Its result does not depend on how the output is chunked.

    `answer_start` counts the characters so far that precede the answer: reasoning, markers and whitespace.
    """

    def __init__(self, output_spec: OutputSpec) -> None:
        self.calls = ToolParser(output_spec.calls, output_spec.kinds)
        self.answer_start = 0
        self._state: ParserState = output_spec.reasoning.start if output_spec.reasoning else ANSWER
        self._answering = False
        calls = output_spec.calls
        self._call_phase = Phase.CALL if calls and (calls.in_header or calls.frame) else Phase.ANSWER
        self._open_call: list[str] = []
        self._budget = output_spec.budget
        self._stray_markers: tuple[str, ...] = ()
        self._pending = ""

    @property
    def phase(self) -> Phase:
        return self._state.phase

    def read(self, delta: Delta) -> ParsedDelta:
        """Parse the text of the engine's next delta, and advance the reasoning budget over its tokens."""
        for token in delta.token_ids if self._budget else ():
            self._budget = self._budget and self._budget.after(token)
            if self._budget and self._budget.cut_short:
                self._stray_markers = self._budget.parser.stray_markers
                self._budget = None
        ends_turn = delta.finish_reason == FINISH_STOP and delta.stop_reason is None
        return self.push(delta.text, delta.finish_reason is not None, ends_turn)

    def push(self, text: str, is_last: bool, ends_turn: bool = False) -> ParsedDelta:
        """Parse the next chunk. `ends_turn` says that the model itself ended the output."""
        reasoning = ""
        content = ""
        pieces = []
        for phase, span, is_last_span in self._split(text, is_last, ends_turn):
            self._answering |= phase in (Phase.ANSWER, Phase.CALL)
            if phase is self._call_phase:
                plain_text, call_deltas = self.calls.push(span, is_last_span)
                content += plain_text
                pieces += call_deltas
            elif phase is Phase.ANSWER:
                content += span
            elif not self._answering:
                self.answer_start += len(span)
                reasoning += span if phase is Phase.REASONING else ""
        if self._stray_markers:
            content = self._drop_stray_markers(content, is_last)
        return ParsedDelta(reasoning, content, pieces)

    def _drop_stray_markers(self, plain_text: str, is_last: bool) -> str:
        """Drop stray reasoning markers. The closing one is not banned, since a model would retry it forever."""
        kept = ""
        rest = self._pending + plain_text
        while True:
            before, marker, rest = split_at_marker(rest, self._stray_markers, is_last or self.calls.in_calls)
            kept += before
            if not marker:
                self._pending = rest
                return kept

    def spans(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Consume `text` in place of `push`, and return its spans, each with whether stop strings apply to it."""
        scoped_spans = []
        for phase, span, is_last_span in self._split(text, is_last):
            may_have_calls = phase is self._call_phase
            scoped_spans += self.calls.spans(span, is_last_span) if may_have_calls else [(span, phase is Phase.ANSWER)]
        return scoped_spans

    def _split(self, text: str, is_last: bool, ends_turn: bool = False) -> list[tuple[Phase, str, bool]]:
        """Split `text` into spans, each with its phase and whether it is the last of the output."""
        if self._state is ANSWER:
            return [(Phase.ANSWER, text, is_last)]
        state, parsed_spans = self._state.after(as_bytes(text), is_last and not ends_turn)
        has_called = ends_turn and isinstance(state, MarkerState) and state.may_end_in_call
        final_spans: Spans = []
        if has_called:
            state = ANSWER
            final_spans = [(Phase.ANSWER, "")]
        elif ends_turn:
            state, final_spans = state.after("", True)
        self._state = state
        spans = []
        for phase, span in (*parsed_spans, *final_spans):
            self._open_call.append(span)
            if phase is not Phase.OPEN_CALL:
                spans.append((phase, from_bytes("".join(self._open_call))))
                self._open_call.clear()
        return [(phase, span, is_last and n == len(spans)) for n, (phase, span) in enumerate(spans, 1)]
