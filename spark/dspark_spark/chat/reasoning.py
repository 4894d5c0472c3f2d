"""The reasoning parser, and the grammar that lets a model reason before a structured answer.

A reasoning model's output is an opening marker such as `<think>`, the reasoning, a closing marker, up to two line
breaks, and the answer. One immutable state machine, `MarkerState`, tracks that for the output parser, the grammar and
the count of reasoning tokens, so they always agree. `channels` has its counterpart for gpt-oss and Muse, and
`content_frames` takes over after the reasoning where the answer has markers too.

The parser returns *spans* of text, each with a `Phase`. Its text has one character per UTF-8 byte, since a token may
end within a character, and a *piece* is one token's text in that form. States are immutable because speculative
decoding may reject tokens.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from itertools import chain, takewhile
from typing import Protocol

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.sampling.schemas.pieces import split_by_tokens
from dspark_spark.chat.calls_in_reasoning import CallDetector, make_call_detector
from dspark_spark.chat.markers import TAG, from_byte_chars, is_truncated_marker, split_at_marker, to_byte_chars
from dspark_spark.chat.tools.formats import ToolCallFormat
from dspark_spark.engine.api import GrammarError, GrammarState, SubstitutedToken
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

_BREAKS_AFTER_REASONING = "\n\n"
_BEFORE_FORCED_CLOSE = "\n"
"""The text before a forced closing marker. After a marker in mid-sentence, a model keeps reasoning in its answer."""
_TAIL_TOKENS = 16


class ReasoningMarkers(Struct, frozen=True):
    """The markers around reasoning, such as `<think>` and `</think>`."""

    opening: str
    close: str
    name: str = ""  # a channel name after `opening`, as in Gemma's `<|channel>thought`
    may_recur: bool = False  # whether the markers may also occur in the answer
    may_skip: bool = False  # whether a model that does not reason begins with the closing marker
    by_effort: tuple[tuple[str, str], ...] = ()  # (opening, close) for the other reasoning efforts

    @property
    def open(self) -> str:
        return self.opening + self.name

    @property
    def prompt_openings(self) -> tuple[str, ...]:
        """The markers with which a prompt may open the reasoning."""
        return self.open.rstrip(), *(opening for opening, _ in self.by_effort)

    @property
    def closing_markers(self) -> tuple[str, ...]:
        """The markers that end the reasoning. A model does not always write the marker of its effort level."""
        return self.close, *(close for _, close in self.by_effort)

    @property
    def first_markers(self) -> tuple[str, ...]:
        """The markers with which an output may begin."""
        return (self.open, self.close) if self.may_skip else (self.open,)


THINK = ReasoningMarkers("<think>", "</think>")
MISTRAL = ReasoningMarkers("[THINK]", "[/THINK]")
INNER = ReasoningMarkers("<|inner_prefix|>", "<|inner_suffix|>")
GEMMA = ReasoningMarkers("<|channel>", "<channel|>", "thought\n", may_recur=True)


class Phase(Enum):
    """The part of the output that a parser is in, or that a span of text belongs to."""

    START = auto()
    """Reasoning may still begin. Text in this phase is a marker or whitespace."""
    REASONING = auto()
    MARKUP = auto()
    """Markup or whitespace that is dropped, such as the closing marker and the line breaks after it."""
    ANSWER = auto()
    CALL = auto()
    """A tool call that is known to be one from a message header, or from its place after the content's markers."""
    POSSIBLE_CALL = auto()
    """A possible call inside reasoning. It is a call if the turn ends there, and reasoning if more reasoning follows.
    """


Spans = list[tuple[Phase, str]]


class ParserState(Protocol):
    """An immutable state of a reasoning parser."""

    @property
    def phase(self) -> Phase: ...

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        """Consume `text`, and return the new state and the spans that are now certain. `is_last` ends the output."""
        ...


class MarkerState(Struct, frozen=True):
    """The parser state for reasoning between two markers.

    `pending` is text that may be the beginning of a marker. `breaks` counts the line breaks since the closing marker.
    `detector` finds tool calls inside the reasoning, if calls are allowed. `answer` is the state that takes over after
    the reasoning, if the answer has markers of its own.
    """

    phase: Phase
    markers: ReasoningMarkers = THINK
    pending: str = ""
    breaks: int = 0
    detector: CallDetector | None = None
    answer: ParserState | None = None

    @property
    def in_call(self) -> bool:
        return self.detector is not None and self.detector.in_call

    @property
    def may_end_in_call(self) -> bool:
        """Whether the reasoning ends with what may be a whole call, which EOS would then confirm."""
        return self.detector is not None and self.detector.may_be_complete

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        phase = self.phase
        markers = self.markers
        rest = self.pending + text
        breaks = self.breaks
        spans: Spans = []
        if phase is Phase.START:
            leading_breaks = _count_line_breaks(rest, len(_BREAKS_AFTER_REASONING))
            found_markers = (marker for marker in markers.first_markers if rest.startswith(marker, leading_breaks))
            if start := next(found_markers, None):
                spans.append((phase, rest[: leading_breaks + len(start)]))
                phase = Phase.REASONING if start == markers.open else Phase.MARKUP
                rest = rest[leading_breaks + len(start) :]
            elif not is_last and any(marker.startswith(rest[leading_breaks:]) for marker in markers.first_markers):
                return MarkerState(phase, markers, rest, detector=self.detector, answer=self.answer), []
        if phase is Phase.REASONING:
            reasoning, close, rest = self._split_at_close(rest, is_last)
            detector, parts = self.detector.after(reasoning) if self.detector else (None, [(False, reasoning)])
            spans += [(Phase.POSSIBLE_CALL if is_call else phase, part) for is_call, part in parts]
            if detector and (close or is_last):
                spans.append((phase, detector.pending))
            if not close:
                detector = None if is_last else detector
                return MarkerState(phase, markers, rest, detector=detector, answer=self.answer), spans
            phase = Phase.MARKUP
            spans.append((phase, close))
        if phase is Phase.MARKUP:
            count = _count_line_breaks(rest, len(_BREAKS_AFTER_REASONING) - breaks)
            spans.append((phase, rest[:count]))
            rest = rest[count:]
            breaks += count
            if not rest and breaks < len(_BREAKS_AFTER_REASONING):
                return MarkerState(phase, markers, breaks=breaks, answer=self.answer), spans
        return self._begin_answer(rest, spans, is_last)

    def _split_at_close(self, text: str, is_last: bool) -> tuple[str, str, str]:
        """Split `text` at the closing marker. If that has several tags, the output may end after the first."""
        reasoning, close, rest = split_at_marker(text, self.markers.closing_markers)
        if close or not is_last:
            return reasoning, close, rest
        return (reasoning, rest, "") if is_truncated_marker(rest, self.markers.close) else (text, "", "")

    def _begin_answer(self, text: str, spans: Spans, is_last: bool) -> tuple[ParserState, Spans]:
        if self.answer is not None:
            state, answer_spans = self.answer.after(text, is_last) if text else (self.answer, [])
            return state, spans + answer_spans
        if not self.markers.may_recur:
            return ANSWER, [*spans, (Phase.ANSWER, text)]
        return _parse_answer_with_markers(text, self.markers, spans, is_last)


ANSWER = MarkerState(Phase.ANSWER)
"""The final state, in which all further text is the answer."""


class _InCall:
    phase = Phase.ANSWER

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        return self, [(Phase.CALL, text)]


IN_CALL: ParserState = _InCall()
"""The final state in which all further text belongs to tool calls."""


def _parse_answer_with_markers(
    rest: str, markers: ReasoningMarkers, spans: Spans, is_last: bool
) -> tuple[MarkerState, Spans]:
    """Append the spans of an answer in which reasoning may recur. The APIs cannot represent that, so it is dropped."""
    while True:
        content, marker, rest = split_at_marker(rest, (markers.opening, markers.close), is_last)
        spans.append((Phase.ANSWER, content))
        if marker == markers.opening and markers.close not in rest:
            open_end: Spans = [(Phase.MARKUP, marker + rest)] if is_last else []
            return MarkerState(Phase.ANSWER, markers, marker + rest), spans + open_end
        if not marker:
            return MarkerState(Phase.ANSWER, markers, rest), spans
        dropped, close, rest = rest.partition(markers.close) if marker == markers.opening else ("", "", rest)
        spans.append((Phase.MARKUP, marker + dropped + close))


def _count_line_breaks(text: str, limit: int) -> int:
    return min(len(text) - len(text.lstrip("\n")), limit)


class ReasoningParser(ABC):
    """A model's reasoning format, resolved against its vocabulary and shared by all requests.

    `call_tokens` maps the ids of the special tokens in tool calls to their texts.
    """

    stray_markers: tuple[str, ...] = ()
    """The markers that a model may write into its answer if it has not noticed that its reasoning was closed."""
    derived_markers: tuple[str, ...] = ()
    """The markers, if dspark knows them only from analysing the chat template (see `derivation`)."""
    reasoning_opening = ""
    """The markup with which an output begins its reasoning, encoded by `to_byte_chars`. It may be empty."""

    def __init__(
        self, tokenizer: ServingTokenizer, markers: Iterable[str], call_tokens: Mapping[int, bytes] | None = None
    ) -> None:
        self._tokenizer = tokenizer
        self.eos_ids = list(tokenizer.eos_ids)
        special = tokenizer.special_texts
        marker_ids = (token for marker in markers for token in tokenizer.encode(marker, False))
        self.special_markers = {token: special[token].encode() for token in marker_ids if token in special}
        """The markers that are special tokens, which the detokenizer would otherwise skip."""
        self._marker_end_chars = {">", "]"}
        self._special_texts = {**(call_tokens or {}), **self.special_markers}

    @cached_property
    def _pieces(self) -> list[str]:
        """The text of every token. It is computed lazily, like the tables below, since only token masks need it."""
        return [self.piece(token) for token in range(self._tokenizer.vocab_size)]

    @cached_property
    def _is_text(self) -> NDArray[np.bool_]:
        is_text = np.array([bool(piece) for piece in self._pieces])
        is_text[[token for token in (*self.eos_ids, *self._special_texts) if token < len(is_text)]] = False
        return is_text

    @cached_property
    def marker_end_pieces(self) -> dict[int, str]:
        """The pieces, by token id, that contain the last character of a marker."""
        last_characters = self._marker_end_chars
        return {token: piece for token, piece in enumerate(self._pieces) if not last_characters.isdisjoint(piece)}

    @cached_property
    def stray_tokens(self) -> list[int]:
        """The ids of the `stray_markers` that are single tokens."""
        return [ids[0] for ids in map(self._ids, self.stray_markers) if len(ids) == 1]

    def piece(self, token: int) -> str:
        return (self._special_texts.get(token) or self._tokenizer.decode_bytes((token,))).decode("latin-1")

    def text_mask(self, size: int) -> NDArray[np.bool_]:
        """Return a new mask that allows all tokens except special and EOS tokens."""
        mask = np.zeros(size, np.bool_)
        mask[: self._is_text.size] = self._is_text[:size]
        return mask

    @abstractmethod
    def initial_state(
        self, prompt: Sequence[int], continued_text: str | None, constrained: bool, calls: ToolCallFormat | None = None
    ) -> ParserState:
        """Return the state in which the output after `prompt` begins.

        `continued_text` is the text of the message that is continued, if any. `constrained` says that the answer is
        structured output. `calls` is the tool call format, if calls are allowed.
        """

    def state_within_reasoning(self, constrained: bool, calls: ToolCallFormat | None) -> ParserState:
        """Return the state in which an output begins that continues earlier reasoning."""
        return self.initial_state((), None, constrained, calls).after(self.reasoning_opening)[0]

    def opening_after(self, prompt: Sequence[int]) -> list[str | int]:
        """Return the texts and special tokens that open the reasoning after `prompt`, if it is not open yet."""
        if self.initial_state(prompt, None, False).phase is Phase.REASONING:
            return []
        ids = {text.decode(): token for token, text in self.special_markers.items()}
        return [ids.get(part, part) for part in split_by_tokens(from_byte_chars(self.reasoning_opening), ids)]

    def leaves_reasoning(self, state: ParserState, token: int) -> bool:
        """Return whether `token`, chosen inside the reasoning, shows that the model has left it without closing it."""
        return token in self.eos_ids and not (isinstance(state, MarkerState) and state.may_end_in_call)

    @abstractmethod
    def is_reasoning(self, state: ParserState) -> bool:
        """Return whether further text would be reasoning, including reasoning that is dropped."""

    @abstractmethod
    def closing_tokens(self, state: ParserState, token: int) -> tuple[int, ...]:
        """Return the tokens to force in order to end the reasoning here, given that the model has chosen `token`."""

    def tokens_to_answer(
        self, state: ParserState, token: int, must_call: bool, names: Sequence[str]
    ) -> tuple[int, ...]:
        """Return the tokens to force in place of `token` after a forced closing marker, so that the answer begins.

        The result is empty unless `token` would begin more reasoning, or is itself the first token to force. `names`
        are the functions that may be called.
        """
        return ()

    def _ids(self, text: str) -> tuple[int, ...]:
        """Tokenize `text`, and drop the leading space of SentencePiece if that is a token of its own."""
        ids = self._tokenizer.encode(text, False)
        return tuple(ids[1:] if ids and self.piece(ids[0]) == " " else ids)


class MarkerReasoningParser(ReasoningParser):
    """The parser for reasoning between two markers.

    `is_known_to_reason` is False if the template has the markers, but no prompt asks for reasoning. The special tokens
    in `other_markers` are also shown to the parser. `is_derived` says that `markers` come from `derivation`.
    """

    def __init__(
        self,
        tokenizer: ServingTokenizer,
        markers: ReasoningMarkers = THINK,
        is_known_to_reason: bool = True,
        call_tokens: Mapping[int, bytes] | None = None,
        other_markers: Iterable[str] = (),
        is_derived: bool = False,
    ) -> None:
        self.stray_markers = (markers.opening, markers.close)
        super().__init__(tokenizer, chain(self.stray_markers, other_markers, *markers.by_effort), call_tokens)
        self.derived_markers = self.stray_markers if is_derived else ()
        self._is_known_to_reason = is_known_to_reason
        by_effort = tuple((to_byte_chars(opening), to_byte_chars(close)) for opening, close in markers.by_effort)
        self._markers = replace(
            markers, opening=to_byte_chars(markers.opening), close=to_byte_chars(markers.close), by_effort=by_effort
        )
        self._marker_end_chars |= {self._markers.opening[-1], self._markers.close[-1]}
        self.opening_marker = self._markers.opening
        self.reasoning_opening = self._markers.open
        self._masks: dict[tuple[str, bool], NDArray[np.bool_]] = {}
        self._before_close_ids = self._ids(_BEFORE_FORCED_CLOSE)

    @cached_property
    def _close_ids(self) -> tuple[int, ...]:
        close = self._markers.close
        return (self._pieces.index(close),) if close in self._pieces else tuple(self.ids_of(close))

    @cached_property
    def _close_suffixes(self) -> dict[str, tuple[int, ...]]:
        """The tokens that complete each prefix of the closing marker, since a budget may end within that marker."""
        close = self._markers.close
        if close in self._pieces:
            return {}
        suffixes = {close[:size]: tuple(self.ids_of(close[size:])) for size in range(1, len(close))}
        return {pending: ids for pending, ids in suffixes.items() if pending + "".join(map(self.piece, ids)) == close}

    @cached_property
    def line_break_pieces(self) -> dict[int, str]:
        return {token: piece for token, piece in enumerate(self._pieces) if piece.startswith("\n")}

    @cached_property
    def opening_tokens(self) -> dict[str, list[int]]:
        """The tokens that continue the output's first marker, by the prefix of it that has been generated."""
        pieces = self._pieces
        tokens: dict[str, list[int]] = {}
        for marker in self._markers.first_markers:
            ending_pieces = {token: piece for token, piece in enumerate(pieces) if marker[-1] in piece}
            inner_pieces = {token: piece for token, piece in enumerate(pieces) if piece and piece in marker}
            # If the marker or its first tag is one token, shorter tokens that would spell it out are not allowed.
            tag = tag_match[0] if (tag_match := TAG.match(marker)) else marker
            min_end_offset = len(tag) if tag in pieces else 0
            for size in range(len(marker)):
                allowed = tokens.setdefault(marker[:size], [])
                allowed += [token for token, piece in ending_pieces.items() if piece.startswith(marker[size:])]
                allowed += [
                    token
                    for token, piece in inner_pieces.items()
                    if marker.startswith(piece, size) and size + len(piece) >= min_end_offset
                ]
        return tokens

    @cached_property
    def reopening_tokens(self) -> dict[str, list[int]]:
        """The tokens that complete the opening marker without its name, by the prefix of it that the text ends with."""
        marker = self._markers.opening
        return {
            marker[:size]: [token for token, piece in self.marker_end_pieces.items() if marker in marker[:size] + piece]
            for size in range(len(marker))
        }

    def initial_state(
        self,
        prompt: Sequence[int],
        continued_text: str | None,
        constrained: bool = False,
        calls: ToolCallFormat | None = None,
    ) -> ParserState:
        """Return the initial state. The template may have opened the reasoning, or written an empty one."""
        # A grammar allows no markers in the answer.
        markers = replace(self._markers, may_recur=False) if constrained or calls else self._markers
        tail = self._tail(prompt, len(markers.open + markers.close))
        if tail.endswith(markers.prompt_openings) or (
            continued_text and continued_text.rfind(markers.open) > continued_text.rfind(markers.close)
        ):
            return MarkerState(Phase.REASONING, markers, detector=make_call_detector(calls))
        if self.derived_markers and continued_text is None and tail.endswith(markers.close):
            # Some templates leave the line break after an empty reasoning to the model.
            has_gap = decode_with_special(self._tokenizer, prompt[-1:])[-1:].isspace()
            return ANSWER if has_gap else MarkerState(Phase.MARKUP, markers)
        if tail.endswith(markers.close) or continued_text:
            return MarkerState(Phase.ANSWER, markers) if markers.may_recur else ANSWER
        return MarkerState(Phase.START, markers, detector=make_call_detector(calls))

    def _tail(self, prompt: Sequence[int], marker_bytes: int) -> str:
        """Return the end of the prompt without its final white space. It is long enough for markers of this size."""
        return decode_with_special(self._tokenizer, prompt[-marker_bytes - _TAIL_TOKENS :]).rstrip().decode("latin-1")

    def is_reasoning(self, state: ParserState) -> bool:
        assert isinstance(state, MarkerState)
        return state.phase is Phase.REASONING or state.pending.startswith(state.markers.open)

    def closing_tokens(self, state: ParserState, token: int) -> tuple[int, ...]:
        assert isinstance(state, MarkerState)
        rest_of_marker = self._close_suffixes.get(state.pending)
        if rest_of_marker:
            return rest_of_marker
        return self._close_ids if token == self._close_ids[0] else self._before_close_ids + self._close_ids

    def reasoning_mask(self, state: MarkerState, size: int) -> NDArray[np.bool_]:
        """Return the token mask inside reasoning: any text, but no token that extends into the answer.

        EOS is allowed, since the `ReasoningBudget` closes the reasoning in its place.
        """
        pending = state.pending
        may_call = state.detector is not None
        key = (pending, may_call)
        if key not in self._masks:
            mask = self.text_mask(size)
            mask[[*self.eos_ids, *(self._special_texts if may_call else self.special_markers)]] = True
            for close in self._markers.closing_markers:
                end_pieces = self.marker_end_pieces.items()
                after_close = {token: (pending + piece).partition(close)[2] for token, piece in end_pieces}
                mask[[token for token, text in after_close.items() if not _BREAKS_AFTER_REASONING.startswith(text)]] = (
                    False
                )
            self._masks[key] = mask
        return self._masks[key]

    def ids_of(self, pieces: str) -> Sequence[int]:
        """Tokenize text that is encoded by `to_byte_chars`."""
        return self._ids(from_byte_chars(pieces))

    def wrap_grammar(self, start: ParserState, grammar: GrammarState) -> GrammarState:
        """Return a grammar that lets the model reason first, and then follows `grammar`."""
        assert isinstance(start, MarkerState)
        # A model that does not reason would use the opening marker to escape the grammar, and never close it.
        may_not_reason = start.phase is Phase.START and not self._is_known_to_reason
        if may_not_reason and not grammar.allowed()[self.opening_tokens[""]].any():
            return grammar
        return ReasoningGrammar(self, start, grammar, grammar if start.phase is Phase.START else None)


@dataclass(frozen=True, eq=False)
class ReasoningGrammar:
    """A grammar state that lets the model reason before a constrained answer.

    `answer` is the initial state of the answer's grammar. Two more states of that grammar track what the text may turn
    out to be. In the START phase, `direct` assumes that the text so far is the answer and not a marker. Inside
    reasoning, `call` assumes that the answer began at the tool call marker. Each is None once that is impossible.
    """

    parser: MarkerReasoningParser
    state: MarkerState
    answer: GrammarState
    direct: GrammarState | None
    call: GrammarState | None = None

    @property
    def costly(self) -> bool:
        return self.answer.costly

    def prepare(self) -> bool:
        return all(state.prepare() for state in (self.direct, self.call) if state is not None)

    def allowed(self) -> NDArray[np.bool_]:
        return self._mask

    @property
    def _opening_token_ids(self) -> list[int]:
        return self.parser.opening_tokens[self.state.pending.lstrip("\n")]

    @cached_property
    def _mask(self) -> NDArray[np.bool_]:
        state = self.state
        parser = self.parser
        answer_mask = self.answer.allowed()
        if state.phase is Phase.REASONING:
            mask = parser.reasoning_mask(state, answer_mask.size)
            if state.may_end_in_call and not advance_grammar(self.call, parser.eos_ids[:1]):
                mask = mask.copy()
                mask[parser.eos_ids] = False
            return mask
        if state.phase is Phase.MARKUP:
            mask = answer_mask.copy()
            mask[list(parser.line_break_pieces)] = [
                _BREAKS_AFTER_REASONING[state.breaks :].startswith(piece) for piece in parser.line_break_pieces.values()
            ]
            return mask
        mask = np.zeros_like(answer_mask) if self.direct is None else self.direct.allowed().copy()
        mask[self._opening_token_ids] = True
        return mask

    def after(self, token: int) -> GrammarState:
        if not self._mask[token]:
            raise GrammarError(f"token {token} is not allowed before the answer")
        piece = self.parser.piece(token)
        if self.state.phase is Phase.REASONING and token in self.parser.eos_ids:
            return self.call.after(token) if self.call is not None and self.state.may_end_in_call else self
        state, spans = self.state.after(piece)
        is_in_frame = not isinstance(state, MarkerState) and self.state.answer not in (None, state)
        if not piece or is_in_frame or any(text for phase, text in spans if phase is Phase.ANSWER):
            return (self.direct or self.answer).after(token)
        if not isinstance(state, MarkerState) or state.phase is Phase.ANSWER:
            return self.answer
        direct = self.direct if state.phase is Phase.START else None
        direct = direct.after(token) if direct is not None and direct.allowed()[token] else None
        if isinstance(direct, SubstitutedToken):
            return replace(self, state=state, direct=None) if token in self._opening_token_ids else direct
        call = self._next_call_state(token, state, spans)
        if state == self.state and call is self.call:
            return self
        return ReasoningGrammar(self.parser, state, self.answer, direct, call)

    def _next_call_state(self, token: int, state: MarkerState, spans: Spans) -> GrammarState | None:
        if state.detector is None or not state.in_call:
            return None
        if all(phase is Phase.POSSIBLE_CALL for phase, _ in spans):
            return advance_grammar(self.call, (token,))
        # The marker may have begun within a token.
        call_spans = reversed(list(takewhile(lambda span: span[0] is Phase.POSSIBLE_CALL, reversed(spans))))
        text = "".join(part for _, part in call_spans) + state.detector.pending + state.pending
        return advance_grammar(self.answer, self.parser.ids_of(text))


def advance_grammar(grammar: GrammarState | None, tokens: Iterable[int]) -> GrammarState | None:
    """Return the grammar's state after `tokens`, or None if it does not allow them."""
    with suppress(GrammarError):
        for token in tokens:
            if grammar is None or isinstance(grammar := grammar.after(token), SubstitutedToken):
                return None
        return grammar
    return None


class RequestReasoning(Struct, frozen=True):
    """The reasoning parser of one request, with the state in which its output begins."""

    parser: ReasoningParser
    start: ParserState


class ReasoningTokenCounter:
    """Counts the reasoning tokens of one choice, including the markers."""

    def __init__(self, reasoning: RequestReasoning) -> None:
        self.count = 0
        self._tokens_seen = 0
        self._tokens_before_call = 0
        self._parser = reasoning.parser
        self._state = reasoning.start

    def add(self, token_ids: Iterable[int]) -> None:
        for token in token_ids:
            previous_phase = self._state.phase
            if previous_phase not in (Phase.START, Phase.REASONING):
                return
            in_call = isinstance(self._state, MarkerState) and self._state.in_call
            if in_call and token in self._parser.eos_ids:
                self.count = self._tokens_before_call
                self._state = ANSWER
                return
            self._state, spans = self._state.after(self._parser.piece(token))
            if not in_call or any(phase is Phase.REASONING for phase, _ in spans):
                self._tokens_before_call = self._tokens_seen
            self._tokens_seen += 1
            if Phase.REASONING in (previous_phase, self._state.phase):
                self.count = self._tokens_seen
