"""A thinking model's answer: a mark such as `<think>`, its thought, a mark, up to two line breaks, and the answer.

One state machine, `Place`, tells the parser, the grammar and the count of tokens where the text is. `envelopes` has
the one for gpt-oss and Muse.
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
"""Before the mark of a thought that is cut short. Behind a mark within a sentence, a model thinks on in its answer."""
_TAIL_TOKENS = 16


@dataclass(frozen=True, slots=True)
class Marks:
    """Around a thought. name: follows the opening mark. recur: the model also writes them within its answer."""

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
    """START: a thought may still begin. GAP: behind it. A stretch of text in one of these two is a mark or layout.

    CALL: of a stretch that a header has shown to be a call. OPEN_CALL: of one within a thought that is a call if
    the turn ends there, and thought if a stretch of THOUGHT follows.
    """

    START = auto()
    THOUGHT = auto()
    GAP = auto()
    ANSWER = auto()
    CALL = auto()
    OPEN_CALL = auto()


Stretches = list[tuple[Phase, str]]


class Position(Protocol):
    """Where a text stands; a value."""

    @property
    def phase(self) -> Phase: ...

    def after(self, text: str, is_last: bool = False) -> tuple[Position, Stretches]:
        """The position behind further text (see `as_bytes`), and the stretches that are now certain."""
        ...


@dataclass(frozen=True, slots=True)
class Place:
    """held: text that may be the beginning of a mark. breaks: how many the gap has had. watch: where calls
    may come.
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
            stretches += [(phase, watch.held)] if watch and (close or is_last) else []
            if not close:
                return Place(phase, marks, rest, watch=None if is_last else watch), stretches
            phase = Phase.GAP
            stretches.append((phase, close))
        if phase is Phase.GAP:
            count = _line_breaks(rest, len(_GAP) - breaks)
            stretches.append((phase, rest[:count]))
            rest = rest[count:]
            breaks = breaks + count
            if not rest and breaks < len(_GAP):
                return Place(phase, marks, breaks=breaks), stretches
        if not marks.recur:
            return ANSWER, [*stretches, (Phase.ANSWER, rest)]
        # The APIs have no place for a thought within the answer, so it is dropped with its marks.
        while True:
            words, mark, rest = until_mark(rest, (marks.opening, marks.close), is_last)
            stretches.append((Phase.ANSWER, words))
            if mark == marks.opening and marks.close not in rest:
                open_end: Stretches = [(Phase.GAP, mark + rest)] if is_last else []
                return Place(Phase.ANSWER, marks, mark + rest), stretches + open_end
            if not mark:
                return Place(Phase.ANSWER, marks, rest), stretches
            aside, close, rest = rest.partition(marks.close) if mark == marks.opening else ("", "", rest)
            stretches.append((Phase.GAP, mark + aside + close))


ANSWER = Place(Phase.ANSWER)


def _line_breaks(text: str, most: int) -> int:
    """How many the text begins with."""
    return min(len(text) - len(text.lstrip("\n")), most)


class MarkTokens(ABC):
    """What a vocabulary means for marks. Pieces are bytes read as Latin-1, which leaves the marks as they are.

    of_calls: the special tokens in calls, with their texts.
    """

    strays: tuple[str, ...] = ()
    """What a model may write in its answer that has not noticed the end of its thought."""

    def __init__(
        self, tokenizer: ChatTokenizer, marks: Container[str], of_calls: Mapping[int, bytes] | None = None
    ) -> None:
        self._tokenizer = tokenizer
        self.ends = list(tokenizer.eos_ids)
        self.shown = {i: text.encode() for i, text in tokenizer.special_texts.items() if text in marks}
        """The marks that are special tokens, and would have no text."""
        self._spelled = {**(of_calls or {}), **self.shown}
        self._pieces = [self.piece(token) for token in range(tokenizer.vocab_size)]
        self._is_text = np.array([bool(piece) for piece in self._pieces])
        self._is_text[[token for token in (*self.ends, *self._spelled) if token < tokenizer.vocab_size]] = False
        self.closing = {token: piece for token, piece in enumerate(self._pieces) if ">" in piece or "]" in piece}
        """The tokens that can end a mark."""

    def piece(self, token: int) -> str:
        return (self._spelled.get(token) or self._tokenizer.decode_bytes((token,))).decode("latin-1")

    def any_text(self, size: int) -> NDArray[np.bool_]:
        """A new mask without special tokens and ends."""
        mask = np.zeros(size, np.bool_)
        mask[: self._is_text.size] = self._is_text[:size]
        return mask

    @abstractmethod
    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool, calls: CallFormat | None = None
    ) -> Position:
        """begun: the message that is continued, if any. shaped: the answer has a format. calls: if it may make any."""

    @abstractmethod
    def is_thought(self, place: Position) -> bool:
        """Whether further text would be thought, also one that is dropped."""

    @abstractmethod
    def closing_mark(self, place: Position, token: int) -> tuple[int, ...]:
        """The tokens that end the thought here, where the model has chosen this one."""

    def to_answer(self, place: Position, token: int, must_call: bool, names: Sequence[str]) -> tuple[int, ...]:
        """Behind the closing mark: the tokens that lead to the answer, if this one would begin another thought,
        or is the first of them. names: of the functions that may be called."""
        return ()

    def _ids(self, text: str) -> tuple[int, ...]:
        """Without the space that SentencePiece puts before a text, where that is a token of its own."""
        ids = self._tokenizer.encode(text, False)
        return tuple(ids[self.piece(ids[0]) == " " :])


class ThinkingTokens(MarkTokens):
    """Of a model that has two marks around its thought. is_sure: it is known to think, and does not only seem to."""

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
        self._marks, pieces, whole = marks, self._pieces, marks.open
        self.breaks = {token: piece for token, piece in enumerate(pieces) if piece.startswith("\n")}
        ending = {token: piece for token, piece in enumerate(pieces) if whole[-1] in piece}
        parts = {token: piece for token, piece in enumerate(pieces) if piece and piece in whole}
        # Where the model has a token for the mark, it need not be able to spell it.
        unspelled = len(marks.opening) if marks.opening in pieces else 0
        self.opening = {
            whole[:size]: [token for token, piece in ending.items() if piece.startswith(whole[size:])]
            + [i for i, piece in parts.items() if whole.startswith(piece, size) and size + len(piece) >= unspelled]
            for size in range(len(whole))
        }
        """The tokens that go on with the opening mark, by what is there of it."""
        self._masks: dict[tuple[str, bool], NDArray[np.bool_]] = {}
        close = marks.close
        self._close = (pieces.index(close),) if close in pieces else self._ids(close)
        self._cut = self._ids(_CUT)
        # A model that spells the mark may be within it at the end of its budget.
        rests = {close[:size]: self._ids(close[size:]) for size in range(1, len(close)) if close not in pieces}
        self._rests = {held: ids for held, ids in rests.items() if held + "".join(map(self.piece, ids)) == close}

    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool = False, calls: CallFormat | None = None
    ) -> Place:
        """A template may open the thought, or write an empty one. A grammar lets no marks into the answer."""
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
        return self._rests.get(place.held) or (self._close if token == self._close[0] else self._cut + self._close)

    def in_thought(self, place: Place, size: int) -> NDArray[np.bool_]:
        """Any text, but no end before the answer, and no token that reaches from the thought into the answer."""
        held, may_call = key = place.held, place.watch is not None
        if key not in self._masks:
            mask = self.any_text(size)
            mask[list(self._spelled if may_call else self.shown)] = True
            behind = {token: (held + piece).partition(self._marks.close)[2] for token, piece in self.closing.items()}
            mask[[token for token, text in behind.items() if not _GAP.startswith(text)]] = False
            self._masks[key] = mask
        return self._masks[key]

    def ids_of(self, pieces: str) -> Sequence[int]:
        return self._ids(from_bytes(pieces))

    def before(self, start: Position, grammar: Grammar) -> Grammar:
        """The grammar of a text that may think before it follows this one."""
        assert isinstance(start, Place)
        # A model that does not think would take the mark as its only way around the grammar, and never close it.
        if start.phase is Phase.START and not self._is_sure and not grammar.allowed()[self.opening[""]].any():
            return grammar
        return BeforeAnswer(self, start, grammar, grammar if start.phase is Phase.START else None)


@dataclass(frozen=True, eq=False)
class BeforeAnswer:
    """A state of a grammar that lets the model think first.

    answer: where the answer's own grammar begins. direct: at the START, where that stands if the text is no mark.
    call: within a thought, where that stands if the text from the marker on is the answer; None where it cannot be.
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
            if place.watch and place.watch.may_be_whole and _behind(self.call, tokens.ends[:1]):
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
        call = self._call(token, place, stretches)
        return (
            self
            if place == self.place and call is self.call
            else BeforeAnswer(self.tokens, place, self.answer, direct, call)
        )

    def _call(self, token: int, place: Place, stretches: Stretches) -> Grammar | None:
        if place.watch is None or not place.in_call:
            return None
        if all(phase is Phase.OPEN_CALL for phase, _ in stretches):
            return _behind(self.call, (token,))
        # The marker may have begun within a token.
        begun = reversed(list(takewhile(lambda one: one[0] is Phase.OPEN_CALL, reversed(stretches))))
        text = "".join(part for _, part in begun) + place.watch.held + place.held
        return _behind(self.answer, self.tokens.ids_of(text))


def _behind(state: Grammar | None, tokens: Iterable[int]) -> Grammar | None:
    """None where the grammar does not allow them."""
    with suppress(GrammarError):
        for token in tokens:
            if state is None or isinstance(state := state.after(token), StandIn):
                return None
        return state
    return None


@dataclass(frozen=True, slots=True)
class Thinking:
    """Of one request: where its text begins."""

    tokens: MarkTokens
    start: Position


class ThoughtCount:
    """The tokens of one choice's thought, with its marks."""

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
