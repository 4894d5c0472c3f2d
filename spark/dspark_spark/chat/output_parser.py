"""Splits a model's streamed output into reasoning, content and tool calls, and drops the markup between them.

The model's reasoning parser first cuts the text into *spans*, each with a `Phase` such as reasoning or answer.
`ToolParser` then finds the calls in the answer. A *marker* is a delimiter such as `<think>` or `<tool_call>`.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from dspark_spark.chat.markers import from_byte_chars, split_at_marker, to_byte_chars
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


class OutputSpec(Struct, frozen=True):
    """The description of how one request's output is parsed."""

    calls: ToolCallFormat | None = None  # None if no tool calls are allowed
    selection: ToolSelection | None = None
    reasoning: RequestReasoning | None = None  # None if reasoning is not parsed
    kinds: Mapping[str, xml_values.ParameterKinds] = {}
    """The JSON types of each function's parameters, for XML-like arguments, whose text does not show them."""
    budget: ReasoningBudget | None = None
    """The reasoning budget, if the answer is free text. Once it ends the reasoning, stray markers are dropped."""

    @property
    def derived_markers(self) -> tuple[str, ...]:
        """The markers that dspark knows only from analysing the chat template, and not from a hand-written format."""
        reasoning_markers = self.reasoning.parser.derived_markers if self.reasoning else ()
        call_markers = self.calls.markers if self.calls and self.calls.name == DERIVED else ()
        return (*reasoning_markers, *call_markers)

    def tool(self, name: str) -> ToolDefinition:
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
        self._has_begun_answer = False
        calls = output_spec.calls
        self._phase_with_calls = Phase.CALL if calls and (calls.in_header or calls.frame) else Phase.ANSWER
        self._undecided_spans: list[str] = []
        self._budget = output_spec.budget
        self._stray_markers: tuple[str, ...] = ()
        self._partial_marker = ""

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
            self._has_begun_answer |= phase in (Phase.ANSWER, Phase.CALL)
            if phase is self._phase_with_calls:
                plain_text, call_deltas = self.calls.push(span, is_last_span)
                content += plain_text
                pieces += call_deltas
            elif phase is Phase.ANSWER:
                content += span
            elif not self._has_begun_answer:
                self.answer_start += len(span)
                reasoning += span if phase is Phase.REASONING else ""
        if self._stray_markers:
            content = self._drop_stray_markers(content, is_last)
        return ParsedDelta(reasoning, content, pieces)

    def _drop_stray_markers(self, plain_text: str, is_last: bool) -> str:
        """Drop reasoning markers from the content. A model would retry a banned closing marker forever."""
        kept = ""
        rest = self._partial_marker + plain_text
        while True:
            before, marker, rest = split_at_marker(rest, self._stray_markers, is_last or self.calls.in_calls)
            kept += before
            if not marker:
                self._partial_marker = rest
                return kept

    def spans(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Consume `text`, and return its spans as (text, whether stop strings apply). Do not mix this with `push`."""
        scoped_spans = []
        for phase, span, is_last_span in self._split(text, is_last):
            may_have_calls = phase is self._phase_with_calls
            scoped_spans += self.calls.spans(span, is_last_span) if may_have_calls else [(span, phase is Phase.ANSWER)]
        return scoped_spans

    def _split(self, text: str, is_last: bool, ends_turn: bool = False) -> list[tuple[Phase, str, bool]]:
        """Split `text` into spans, as (phase, text, whether it is the last span of the output)."""
        if self._state is ANSWER:
            return [(Phase.ANSWER, text, is_last)]
        state, parsed_spans = self._state.after(to_byte_chars(text), is_last and not ends_turn)
        ends_in_call = ends_turn and isinstance(state, MarkerState) and state.may_end_in_call
        final_spans: Spans = []
        if ends_in_call:
            state = ANSWER
            final_spans = [(Phase.ANSWER, "")]
        elif ends_turn:
            state, final_spans = state.after("", True)
        self._state = state
        spans = []
        # A possible call inside reasoning is held back, and takes the phase of the next span that is certain.
        for phase, span in (*parsed_spans, *final_spans):
            self._undecided_spans.append(span)
            if phase is not Phase.POSSIBLE_CALL:
                spans.append((phase, from_byte_chars("".join(self._undecided_spans))))
                self._undecided_spans.clear()
        return [(phase, span, is_last and number == len(spans)) for number, (phase, span) in enumerate(spans, 1)]
