"""The reasoning parser, and the grammar that lets a model reason before a structured answer.

A reasoning model's output is an opening marker such as `<think>`, the reasoning, a closing marker, up to two line
breaks, and the answer. One immutable state machine, `Place`, tracks that for the output parser, the grammar and the
count of reasoning tokens, so they always agree. `envelopes` has its counterpart for gpt-oss and Muse.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from itertools import takewhile
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dspark_spark.chat.marks import from_bytes, until_mark
from dspark_spark.chat.open_calls import CallWatch, call_watch
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.engine.api import Grammar, GrammarError, StandIn
from dspark_spark.requests.tokenizer import ChatTokenizer, spelled

_GAP = "\n\n"
_CUT = "\n"
"""The text before a forced closing marker. After a marker in mid-sentence, a model keeps reasoning in its answer."""
_TAIL_TOKENS = 16


@dataclass(frozen=True, slots=True)
class Marks:
    """The markers around reasoning. `name` follows the opening one. With `recur`, they may also occur in the answer."""

    opening: str
    close: str
    name: str = ""
    recur: bool = False

    @property
    def open(self) -> str:
        return self.opening + self.name


THINK = Marks("<think>", "</think>")
MISTRAL = Marks("[THINK]", "[/THINK]")
GEMMA = Marks("<|channel>", "<channel|>", "thought\n", recur=True)


class Phase(Enum):
    """The part of the output that a parser is in, or that a span of text belongs to."""

    START = auto()
    """Reasoning may still begin. Text in this phase is a marker or whitespace."""
    THOUGHT = auto()
    GAP = auto()
    """Reasoning has ended. Text in this phase is a marker or whitespace."""
    ANSWER = auto()
    CALL = auto()
    """A span that a message header has identified as a tool call."""
    OPEN_CALL = auto()
    """A span inside reasoning. It is a tool call if the turn ends there, and reasoning if more reasoning follows."""


Stretches = list[tuple[Phase, str]]


class Position(Protocol):
    """An immutable state of a reasoning parser."""

    @property
    def phase(self) -> Phase: ...

    def after(self, text: str, is_last: bool = False) -> tuple[Position, Stretches]:
        """Consume `text`, encoded by `as_bytes`, and return the new state and the spans that are now certain."""
        ...


@dataclass(frozen=True, slots=True)
class Place:
    """The parser state for reasoning between two markers.

    `held` is text that may be the beginning of a marker. `breaks` counts the line breaks since the closing marker.
    `watch` looks for tool calls inside the reasoning, if calls are allowed.
    """

    phase: Phase
    marks: Marks = THINK
    held: str = ""
    breaks: int = 0
    watch: CallWatch | None = None

    @property
    def in_call(self) -> bool:
        return self.watch is not None and self.watch.in_call

    def after(self, text: str, is_last: bool = False) -> tuple[Place, Stretches]:
        phase = self.phase
        marks = self.marks
        rest = self.held + text
        breaks = self.breaks
        stretches: Stretches = []
        if phase is Phase.START:
            lead = _line_breaks(rest, len(_GAP))
            if rest.startswith(marks.open, lead):
                stretches.append((phase, rest[: lead + len(marks.open)]))
                phase = Phase.THOUGHT
                rest = rest[lead + len(marks.open) :]
            elif not is_last and marks.open.startswith(rest[lead:]):
                return Place(phase, marks, rest, watch=self.watch), []
        if phase is Phase.THOUGHT:
            thought, close, rest = until_mark(rest, (marks.close,), is_last)
            watch, parts = self.watch.after(thought) if self.watch else (None, [(False, thought)])
            stretches += [(Phase.OPEN_CALL if is_call else phase, part) for is_call, part in parts]
            if watch and (close or is_last):
                stretches.append((phase, watch.held))
            if not close:
                return Place(phase, marks, rest, watch=None if is_last else watch), stretches
            phase = Phase.GAP
            stretches.append((phase, close))
        if phase is Phase.GAP:
            count = _line_breaks(rest, len(_GAP) - breaks)
            stretches.append((phase, rest[:count]))
            rest = rest[count:]
            breaks += count
            if not rest and breaks < len(_GAP):
                return Place(phase, marks, breaks=breaks), stretches
        if not marks.recur:
            return ANSWER, [*stretches, (Phase.ANSWER, rest)]
        return _parse_answer_with_markers(rest, marks, stretches, is_last)


ANSWER = Place(Phase.ANSWER)
"""The final state, in which all further text is the answer."""


def _parse_answer_with_markers(rest: str, marks: Marks, stretches: Stretches, is_last: bool) -> tuple[Place, Stretches]:
    """Append the spans of an answer in which reasoning may recur. The APIs cannot represent that, so it is dropped."""
    while True:
        content, mark, rest = until_mark(rest, (marks.opening, marks.close), is_last)
        stretches.append((Phase.ANSWER, content))
        if mark == marks.opening and marks.close not in rest:
            open_end: Stretches = [(Phase.GAP, mark + rest)] if is_last else []
            return Place(Phase.ANSWER, marks, mark + rest), stretches + open_end
        if not mark:
            return Place(Phase.ANSWER, marks, rest), stretches
        dropped, close, rest = rest.partition(marks.close) if mark == marks.opening else ("", "", rest)
        stretches.append((Phase.GAP, mark + dropped + close))


def _line_breaks(text: str, limit: int) -> int:
    """Count the leading line breaks of `text`, up to `limit`."""
    return min(len(text) - len(text.lstrip("\n")), limit)


class MarkTokens(ABC):
    """A model's reasoning format, resolved against its vocabulary and shared by all requests.

    A piece is a token's bytes read as Latin-1, which leaves the markers unchanged. `of_calls` maps the special tokens
    of tool calls to their texts.
    """

    strays: tuple[str, ...] = ()
    """The markers that a model may write into its answer if it has not noticed that its reasoning was closed."""

    def __init__(
        self, tokenizer: ChatTokenizer, marks: Container[str], of_calls: Mapping[int, bytes] | None = None
    ) -> None:
        self._tokenizer = tokenizer
        self.ends = list(tokenizer.eos_ids)
        self.shown = {i: text.encode() for i, text in tokenizer.special_texts.items() if text in marks}
        """The markers that are special tokens, which the detokenizer would otherwise skip."""
        self._special_texts = {**(of_calls or {}), **self.shown}
        self._pieces = [self.piece(token) for token in range(tokenizer.vocab_size)]
        self._is_text = np.array([bool(piece) for piece in self._pieces])
        self._is_text[[token for token in (*self.ends, *self._special_texts) if token < tokenizer.vocab_size]] = False
        self.closing = {token: piece for token, piece in enumerate(self._pieces) if ">" in piece or "]" in piece}
        """The tokens that can end a marker."""

    def piece(self, token: int) -> str:
        return (self._special_texts.get(token) or self._tokenizer.decode_bytes((token,))).decode("latin-1")

    def any_text(self, size: int) -> NDArray[np.bool_]:
        """Return a new mask that allows all tokens except special and EOS tokens."""
        mask = np.zeros(size, np.bool_)
        mask[: self._is_text.size] = self._is_text[:size]
        return mask

    @abstractmethod
    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool, calls: CallFormat | None = None
    ) -> Position:
        """Return the state in which the output after `prompt` begins.

        `begun` is the text of the message that is continued, if any. `shaped` says that the answer is structured
        output. `calls` is the tool call format, if calls are allowed.
        """

    @abstractmethod
    def is_thought(self, place: Position) -> bool:
        """Return whether further text would be reasoning, including reasoning that is dropped."""

    @abstractmethod
    def closing_mark(self, place: Position, token: int) -> tuple[int, ...]:
        """Return the tokens to force in order to end the reasoning here, given that the model has chosen `token`."""

    def to_answer(self, place: Position, token: int, must_call: bool, names: Sequence[str]) -> tuple[int, ...]:
        """Return the tokens to force after the closing marker, so that the answer begins.

        There are none unless `token` would begin more reasoning, or is itself the first of them. `names` are the
        functions that may be called.
        """
        return ()

    def _ids(self, text: str) -> tuple[int, ...]:
        """Tokenize `text`, and drop the leading space of SentencePiece if that is a token of its own."""
        ids = self._tokenizer.encode(text, False)
        return tuple(ids[1:] if self.piece(ids[0]) == " " else ids)


class ThinkingTokens(MarkTokens):
    """The parser for reasoning between two markers. `is_sure` is False if the model only appears to reason."""

    def __init__(
        self,
        tokenizer: ChatTokenizer,
        marks: Marks = THINK,
        is_sure: bool = True,
        of_calls: Mapping[int, bytes] | None = None,
    ) -> None:
        self.strays = (marks.opening, marks.close)
        super().__init__(tokenizer, self.strays, of_calls)
        self._is_sure = is_sure
        self._marks = marks
        pieces = self._pieces
        whole = marks.open
        self.breaks = {token: piece for token, piece in enumerate(pieces) if piece.startswith("\n")}
        ending = {token: piece for token, piece in enumerate(pieces) if whole[-1] in piece}
        parts = {token: piece for token, piece in enumerate(pieces) if piece and piece in whole}
        # Where the model has a token for the marker, it need not be able to spell it.
        unspelled = len(marks.opening) if marks.opening in pieces else 0
        self.opening = {
            whole[:size]: [token for token, piece in ending.items() if piece.startswith(whole[size:])]
            + [i for i, piece in parts.items() if whole.startswith(piece, size) and size + len(piece) >= unspelled]
            for size in range(len(whole))
        }
        """The tokens that continue the opening marker, by the prefix of it that has been generated."""
        self._masks: dict[tuple[str, bool], NDArray[np.bool_]] = {}
        close = marks.close
        self._close = (pieces.index(close),) if close in pieces else self._ids(close)
        self._cut = self._ids(_CUT)
        # A model that spells the marker may be within it at the end of its budget.
        suffixes = {close[:size]: self._ids(close[size:]) for size in range(1, len(close)) if close not in pieces}
        self._close_suffixes = {
            held: ids for held, ids in suffixes.items() if held + "".join(map(self.piece, ids)) == close
        }

    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool = False, calls: CallFormat | None = None
    ) -> Place:
        """Return the initial state. The template may have opened the reasoning, or written an empty one."""
        # A grammar allows no markers in the answer.
        marks = replace(self._marks, recur=False) if shaped or calls else self._marks
        tail = spelled(self._tokenizer, prompt[-_TAIL_TOKENS:]).decode("latin-1").rstrip()
        if tail.endswith(marks.open.rstrip()) or (begun and begun.rfind(marks.open) > begun.rfind(marks.close)):
            return Place(Phase.THOUGHT, marks, watch=call_watch(calls))
        if tail.endswith(marks.close) or begun:
            return Place(Phase.ANSWER, marks) if marks.recur else ANSWER
        return Place(Phase.START, marks, watch=call_watch(calls))

    def is_thought(self, place: Position) -> bool:
        assert isinstance(place, Place)
        return place.phase is Phase.THOUGHT or place.held.startswith(place.marks.open)

    def closing_mark(self, place: Position, token: int) -> tuple[int, ...]:
        assert isinstance(place, Place)
        return self._close_suffixes.get(place.held) or (
            self._close if token == self._close[0] else self._cut + self._close
        )

    def in_thought(self, place: Place, size: int) -> NDArray[np.bool_]:
        """Return the token mask inside reasoning: any text, but no EOS and no token that extends into the answer."""
        held = place.held
        may_call = place.watch is not None
        key = (held, may_call)
        if key not in self._masks:
            mask = self.any_text(size)
            mask[list(self._special_texts if may_call else self.shown)] = True
            after_close = {
                token: (held + piece).partition(self._marks.close)[2] for token, piece in self.closing.items()
            }
            mask[[token for token, text in after_close.items() if not _GAP.startswith(text)]] = False
            self._masks[key] = mask
        return self._masks[key]

    def ids_of(self, pieces: str) -> Sequence[int]:
        return self._ids(from_bytes(pieces))

    def before(self, start: Position, grammar: Grammar) -> Grammar:
        """Wrap `grammar` so that the model may reason before it has to follow it."""
        assert isinstance(start, Place)
        # A model that does not reason would take the marker as its only way around the grammar, and never close it.
        if start.phase is Phase.START and not self._is_sure and not grammar.allowed()[self.opening[""]].any():
            return grammar
        return BeforeAnswer(self, start, grammar, grammar if start.phase is Phase.START else None)


@dataclass(frozen=True, eq=False)
class BeforeAnswer:
    """A grammar state that lets the model reason before a constrained answer.

    `answer` is the initial state of the answer's grammar. Two more states of that grammar track what the text may turn
    out to be. In the START phase, `direct` assumes that the text so far is the answer and not a marker. Inside
    reasoning, `call` assumes that the answer began at the tool call marker. Each is None once that is impossible.
    """

    tokens: ThinkingTokens
    place: Place
    answer: Grammar
    direct: Grammar | None
    call: Grammar | None = None

    @property
    def costly(self) -> bool:
        return self.answer.costly

    def prepare(self) -> bool:
        return all(state.prepare() for state in (self.direct, self.call) if state is not None)

    def allowed(self) -> NDArray[np.bool_]:
        return self._mask

    @property
    def _opening(self) -> list[int]:
        return self.tokens.opening[self.place.held.lstrip("\n")]

    @cached_property
    def _mask(self) -> NDArray[np.bool_]:
        place = self.place
        tokens = self.tokens
        first = self.answer.allowed()
        if place.phase is Phase.THOUGHT:
            mask = tokens.in_thought(place, first.size)
            if place.watch and place.watch.may_be_whole and _advance_grammar(self.call, tokens.ends[:1]):
                mask = mask.copy()
                mask[tokens.ends] = True
            return mask
        if place.phase is Phase.GAP:
            mask = first.copy()
            mask[list(tokens.breaks)] = [_GAP[place.breaks :].startswith(piece) for piece in tokens.breaks.values()]
            return mask
        mask = np.zeros_like(first) if self.direct is None else self.direct.allowed().copy()
        mask[self._opening] = True
        return mask

    def after(self, token: int) -> Grammar:
        if not self._mask[token]:
            raise GrammarError(f"token {token} is not allowed before the answer")
        piece = self.tokens.piece(token)
        if self.call is not None and token in self.tokens.ends:
            return self.call.after(token)
        place, stretches = self.place.after(piece)
        if not piece or any(text for phase, text in stretches if phase is Phase.ANSWER):
            return (self.direct or self.answer).after(token)
        if place.phase is Phase.ANSWER:
            return self.answer
        direct = self.direct if place.phase is Phase.START else None
        direct = direct.after(token) if direct is not None and direct.allowed()[token] else None
        if isinstance(direct, StandIn):
            return replace(self, place=place, direct=None) if token in self._opening else direct
        call = self._next_call_state(token, place, stretches)
        if place == self.place and call is self.call:
            return self
        return BeforeAnswer(self.tokens, place, self.answer, direct, call)

    def _next_call_state(self, token: int, place: Place, stretches: Stretches) -> Grammar | None:
        if place.watch is None or not place.in_call:
            return None
        if all(phase is Phase.OPEN_CALL for phase, _ in stretches):
            return _advance_grammar(self.call, (token,))
        # The marker may have begun within a token.
        call_spans = reversed(list(takewhile(lambda one: one[0] is Phase.OPEN_CALL, reversed(stretches))))
        text = "".join(part for _, part in call_spans) + place.watch.held + place.held
        return _advance_grammar(self.answer, self.tokens.ids_of(text))


def _advance_grammar(grammar: Grammar | None, tokens: Iterable[int]) -> Grammar | None:
    """Return the grammar's state after `tokens`, or None if it does not allow them."""
    with suppress(GrammarError):
        for token in tokens:
            if grammar is None or isinstance(grammar := grammar.after(token), StandIn):
                return None
        return grammar
    return None


@dataclass(frozen=True, slots=True)
class Thinking:
    """The reasoning parser of one request, with the state in which its output begins."""

    tokens: MarkTokens
    start: Position


class ThoughtCount:
    """Counts the reasoning tokens of one choice, including the markers."""

    def __init__(self, thinking: Thinking) -> None:
        self.count = 0
        self._seen = self._before_call = 0
        self._tokens = thinking.tokens
        self._place = thinking.start

    def add(self, token_ids: Iterable[int]) -> None:
        for token in token_ids:
            before = self._place.phase
            if before not in (Phase.START, Phase.THOUGHT):
                return
            in_call = isinstance(self._place, Place) and self._place.in_call
            if in_call and token in self._tokens.ends:
                self.count = self._before_call
                self._place = ANSWER
                return
            self._place, stretches = self._place.after(self._tokens.piece(token))
            if not in_call or any(phase is Phase.THOUGHT for phase, _ in stretches):
                self._before_call = self._seen
            self._seen += 1
            if Phase.THOUGHT in (before, self._place.phase):
                self.count = self._seen
