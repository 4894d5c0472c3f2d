"""Parser and grammar for models that wrap their answer's content in markers, as Cohere's and Inkling do:

    reasoning <|content_text|>the answer<|end_message|><|message_model|> calls

That pair of markers is the *frame* (`ContentFrame`). The parser drops it from every answer, and turns streamed text
into spans, each with a `Phase`: answer, tool call, or markup to drop (`MARKUP`). The grammar makes the model write the
frame around a structured answer. The module `reasoning` parses the text before the frame.
"""

from collections.abc import Sequence
from copy import replace
from enum import Enum, auto

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark_spark.chat.markers import TAG, is_truncated_marker, split_at_longest_marker, split_at_marker, to_byte_chars
from dspark_spark.chat.reasoning import (
    IN_CALL,
    THINK,
    MarkerReasoningParser,
    MarkerState,
    ParserState,
    Phase,
    ReasoningMarkers,
    Spans,
    advance_grammar,
)
from dspark_spark.chat.tools.formats import ContentFrame, ToolCallFormat
from dspark_spark.engine.api import GrammarError, GrammarState
from dspark_spark.requests.tokenizer import ServingTokenizer


def with_further_parts(call_format: ToolCallFormat, reasoning: ReasoningMarkers | None) -> ToolCallFormat:
    """Return `call_format` with the openings of content and reasoning that may follow its tool call marker.

    In some formats that marker is only a generic header, which also begins the opening of content or of reasoning.
    Without `further_parts`, the grammar would force a tool call whenever the model writes the header.
    """
    frame = call_format.frame
    marker = call_format.markers[0]
    if frame is None or not frame.before_calls or frame.opening == marker or not frame.opening.startswith(marker):
        return call_format
    parts = [frame.opening]
    if reasoning is not None and reasoning.close == frame.before_calls and reasoning.open.startswith(marker):
        parts.append(reasoning.open)
    return replace(call_format, further_parts=tuple(parts))


class _Position(Enum):
    """Where the parser is, relative to the content's frame."""

    BEFORE = auto()
    OPENED = auto()
    """The content has been opened, and is still empty."""
    TEXT = auto()
    LATE_REASONING = auto()
    """Reasoning has begun after the content. The APIs cannot represent that, so it is dropped."""


class ContentState(Struct, frozen=True):
    """The parser state after the reasoning and before any tool call. Its texts have one character per UTF-8 byte.

    `call_marker` is None if no calls are allowed, and empty if a call begins with its name. `is_structured` says that
    the content follows a grammar, so that a marker within it is part of a string. `reasoning` is None unless the model
    can return to its reasoning. `further_parts` are the openings that may stand in place of a call. `pending` is text
    that may be the beginning of a marker.
    """

    frame: ContentFrame
    call_marker: str | None
    is_structured: bool
    reasoning: ReasoningMarkers | None
    further_parts: tuple[str, ...] = ()
    position: _Position = _Position.BEFORE
    pending: str = ""

    @property
    def phase(self) -> Phase:
        return Phase.MARKUP if self.position in (_Position.BEFORE, _Position.OPENED) else Phase.ANSWER

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        state: ParserState = self
        rest = self.pending + text
        spans: Spans = []
        while isinstance(state, ContentState):
            step = state._step(rest, is_last)
            if step is None:
                return replace(state, pending=rest), spans
            state, phase, size = step
            spans += [(phase, rest[:size])] if size else []
            rest = rest[size:]
        return state, spans + state.after(rest, is_last)[1]

    def _step(self, text: str, is_last: bool) -> tuple[ParserState, Phase, int] | None:
        """Classify a prefix of `text`. Return the next state and the prefix's phase and length, or None to wait."""
        if not text:
            return None
        if self.position is _Position.BEFORE:
            return self._step_before_content(text, is_last)
        if self.position is _Position.LATE_REASONING:
            assert self.reasoning is not None
            dropped, close, _ = split_at_marker(text, (self.reasoning.close,), is_last)
            state = replace(self, position=_Position.TEXT) if close else self
            # Where calls may follow, the closing marker is also the beginning of the next part's header.
            size = len(dropped if self.further_parts else dropped + close)
            return (state, Phase.MARKUP, size) if dropped or close else None
        if self.is_structured and self.position is _Position.TEXT:
            return self._step_structured(text, is_last)
        return self._step_in_content(text, is_last)

    def _step_before_content(self, text: str, is_last: bool) -> tuple[ParserState, Phase, int] | None:
        opening = self.frame.opening
        marker = self.call_marker
        if text.startswith(opening):
            return replace(self, position=_Position.OPENED), Phase.MARKUP, len(opening)
        if self.reasoning and self.reasoning.open in self.further_parts and text.startswith(self.reasoning.open):
            return replace(self, position=_Position.LATE_REASONING), Phase.MARKUP, len(self.reasoning.open)
        if text.startswith("\n"):
            return self, Phase.MARKUP, 1
        may_open = any(part.startswith(text) for part in (opening, *self.further_parts))
        if may_open or (marker and marker != text and marker.startswith(text)):
            if not is_last:
                return None
        elif marker is not None and text.startswith(marker):
            return IN_CALL, Phase.MARKUP, 0
        return replace(self, position=_Position.TEXT), Phase.MARKUP, 0

    def _step_in_content(self, text: str, is_last: bool) -> tuple[ParserState, Phase, int] | None:
        frame = self.frame
        call_trigger = None if self.call_marker is None else frame.before_calls + self.call_marker
        markers = [call_trigger, frame.close, *(frame.before_calls + part for part in self.further_parts)]
        if self.call_marker is None and not self.is_structured:
            # Without a grammar, the model may open more parts. Their markers are markup only if they begin with a tag.
            part_markers = [frame.opening, *((self.reasoning.open, self.reasoning.close) if self.reasoning else ())]
            markers += [candidate for candidate in part_markers if TAG.match(candidate)]
        stop_markers = [marker for marker in markers if marker]
        content, marker, rest = split_at_longest_marker(text, stop_markers, is_last)
        if content:
            return replace(self, position=_Position.TEXT), Phase.ANSWER, len(content)
        if marker == call_trigger:
            return IN_CALL, Phase.MARKUP, len(frame.before_calls)
        if marker:
            if self.reasoning is not None and marker.endswith(self.reasoning.open):
                return replace(self, position=_Position.LATE_REASONING), Phase.MARKUP, len(marker)
            return self, Phase.MARKUP, len(marker)
        if not is_last:
            return None
        ends_in_markup = any(is_truncated_marker(rest, candidate) for candidate in stop_markers)
        return self, Phase.MARKUP if ends_in_markup else Phase.ANSWER, len(rest)

    def _step_structured(self, text: str, is_last: bool) -> tuple[ParserState, Phase, int] | None:
        """Classify `text` as the answer, except for the frame's closing marker at the very end of the output."""
        close = self.frame.close
        first_possible = max(len(text) - len(close), 0)
        size = next(index for index in range(first_possible, len(text) + 1) if close.startswith(text[index:]))
        if size:
            return self, Phase.ANSWER, size
        if not is_last:
            return None
        return self, Phase.MARKUP if is_truncated_marker(text, close) else Phase.ANSWER, len(text)


class FramedReasoningParser(MarkerReasoningParser):
    """The parser for a model whose content has a frame. `markers` is None if the model does not reason."""

    def __init__(
        self,
        tokenizer: ServingTokenizer,
        markers: ReasoningMarkers | None,
        frame: ContentFrame,
        call_tokens: dict[int, bytes],
    ) -> None:
        super().__init__(tokenizer, markers or THINK, True, call_tokens, (frame.opening, frame.close))
        self.derived_markers = (*self.stray_markers, frame.opening, frame.close, frame.before_calls)
        self._can_reason = markers is not None
        self._closing_tags = TAG.findall(self._markers.close)[1:]
        self.reasoning_opening = self.reasoning_opening if markers else ""
        self._frame = ContentFrame(*map(to_byte_chars, (frame.opening, frame.close, frame.before_calls)))

    def initial_state(
        self,
        prompt: Sequence[int],
        continued_text: str | None,
        constrained: bool = False,
        calls: ToolCallFormat | None = None,
    ) -> ParserState:
        markers = self._markers
        frame = self._frame
        call_marker = None if calls is None else to_byte_chars(calls.markers[0])
        further_parts = () if calls is None else tuple(map(to_byte_chars, calls.further_parts))
        content = ContentState(frame, call_marker, constrained, markers if self._can_reason else None, further_parts)
        tail = self._tail(prompt, len(markers.open + markers.close + frame.opening))
        if continued_text is not None or (frame.opening and tail.endswith(frame.opening.rstrip())):
            return replace(content, position=_Position.OPENED)
        # The closing marker alone says nothing: in some formats it is also the header of every turn.
        is_closed = tail.endswith(markers.close) and tail.removesuffix(markers.close).rstrip().endswith(markers.open)
        if is_closed or not self._can_reason:
            return content
        phase = Phase.REASONING if tail.endswith(markers.prompt_openings) else Phase.START
        return MarkerState(phase, markers, answer=content)

    def is_reasoning(self, state: ParserState) -> bool:
        if isinstance(state, ContentState):
            return state.position is _Position.LATE_REASONING
        return isinstance(state, MarkerState) and super().is_reasoning(state)

    def leaves_reasoning(self, state: ParserState, token: int) -> bool:
        """Count the frame's markers too, since Kimi K3 may open or close its content inside its reasoning."""
        assert isinstance(state, MarkerState)
        piece = self.piece(token)
        text = state.pending + piece
        # The content's opening may be the last part of the reasoning's closing marker.
        is_opening = is_truncated_marker(text, self._frame.opening) or piece in self._closing_tags
        is_frame = is_opening or is_truncated_marker(text, self._frame.close)
        return (is_frame and not self._markers.close.startswith(text)) or super().leaves_reasoning(state, token)

    def closing_tokens(self, state: ParserState, token: int) -> tuple[int, ...]:
        if isinstance(state, ContentState):
            state = MarkerState(Phase.REASONING, self._markers, state.pending)
        return super().closing_tokens(state, token)

    def wrap_grammar(self, start: ParserState, grammar: GrammarState) -> GrammarState:
        """Extend `grammar` by the reasoning and the frame. A grammar with tools already includes the frame."""
        content = start.answer if isinstance(start, MarkerState) else start
        assert isinstance(content, ContentState)
        opening = tuple(self.ids_of(self._frame.opening))
        is_opened = content.position is _Position.OPENED
        if content.call_marker is None:
            close = tuple(self.ids_of(self._frame.close.rstrip()))
            grammar = _FixedTokens.before(() if is_opened else opening, _MayClose(grammar, close, self.eos_ids[0]))
        elif is_opened:
            grammar = advance_grammar(grammar, opening) or grammar
        return super().wrap_grammar(start, grammar) if isinstance(start, MarkerState) else grammar


class _FixedTokens(Struct, frozen=True, eq=False):
    """A grammar state that forces `tokens`, and then continues with the state `following`."""

    tokens: tuple[int, ...]
    following: GrammarState
    costly: bool = False

    @classmethod
    def before(cls, tokens: tuple[int, ...], following: GrammarState) -> GrammarState:
        return cls(tokens, following) if tokens else following

    def prepare(self) -> bool:
        return self.following.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        mask = np.zeros_like(self.following.allowed())
        mask[self.tokens[0]] = True
        return mask

    def after(self, token: int) -> GrammarState:
        if token != self.tokens[0]:
            raise GrammarError(f"token {token} is not allowed within a marker")
        return self.before(self.tokens[1:], self.following)


class _MayClose(Struct, frozen=True, eq=False):
    """A state of an answer's grammar, which also allows the tokens `close` wherever it allows the EOS token `end`."""

    answer: GrammarState
    close: tuple[int, ...]
    end: int

    @property
    def costly(self) -> bool:
        return self.answer.costly

    def prepare(self) -> bool:
        return self.answer.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        mask = self.answer.allowed()
        if self.close and mask[self.end]:
            mask = mask.copy()
            mask[self.close[0]] = True
        return mask

    def after(self, token: int) -> GrammarState:
        mask = self.answer.allowed()
        if self.close[:1] == (token,) and mask[self.end] and not mask[token]:
            return _FixedTokens.before(self.close[1:], self.answer.after(self.end))
        following = self.answer.after(token)
        return following if token == self.end else replace(self, answer=following)
