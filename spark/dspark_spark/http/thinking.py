"""A thinking model's answer: `<think>`, its thought, `</think>`, up to two line breaks, and then the answer proper.

One state machine, `Place`, tells the parser, the grammar and the count of tokens where the text is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from dspark_spark.engine.api import Grammar, GrammarError, StandIn
from dspark_spark.http.tokenizer import ChatTokenizer, spelled

OPEN, CLOSE = "<think>", "</think>"
_GAP = "\n\n"
_TAIL_TOKENS = 16


class Phase(Enum):
    """START: a thought may still begin. GAP: behind it. A stretch of text in one of these two is a mark or layout."""

    START = auto()
    THOUGHT = auto()
    GAP = auto()
    ANSWER = auto()


@dataclass(frozen=True, slots=True)
class Place:
    """held: text that may be the beginning of a mark. breaks: how many the gap has had."""

    phase: Phase
    held: str = ""
    breaks: int = 0

    def after(self, text: str, is_last: bool = False) -> tuple[Place, list[tuple[Phase, str]]]:
        """The place behind further text, and the stretches that are now certain."""
        phase, rest, breaks = self.phase, self.held + text, self.breaks
        stretches: list[tuple[Phase, str]] = []
        if phase is Phase.START:
            if rest.startswith(OPEN):
                stretches.append((phase, OPEN))
                phase, rest = Phase.THOUGHT, rest.removeprefix(OPEN)
            elif is_last or not OPEN.startswith(rest):
                phase = Phase.ANSWER
        if phase is Phase.THOUGHT:
            end = rest.find(CLOSE)
            if end < 0:
                begun = 0 if is_last else max(size for size in range(len(CLOSE)) if rest.endswith(CLOSE[:size]))
                return Place(phase, rest[len(rest) - begun :]), [*stretches, (phase, rest[: len(rest) - begun])]
            stretches += [(phase, rest[:end]), (Phase.GAP, CLOSE)]
            phase, rest = Phase.GAP, rest[end + len(CLOSE) :]
        if phase is Phase.GAP:
            count = min(len(rest) - len(rest.lstrip("\n")), len(_GAP) - breaks)
            stretches.append((phase, rest[:count]))
            rest, breaks = rest[count:], breaks + count
            if not rest and breaks < len(_GAP):
                return Place(phase, breaks=breaks), stretches
        if phase is Phase.START:
            return Place(phase, rest), []
        return ANSWER, [*stretches, (Phase.ANSWER, rest)]


ANSWER = Place(Phase.ANSWER)


class ThinkingTokens:
    """What a vocabulary means for the marks. Pieces are bytes read as Latin-1, which leaves the marks as they are."""

    def __init__(self, tokenizer: ChatTokenizer) -> None:
        self._tokenizer = tokenizer
        self.shown = {i: text.encode() for i, text in tokenizer.special_texts.items() if text in (OPEN, CLOSE)}
        """The marks that are special tokens, and would have no text."""
        pieces = [self.piece(token) for token in range(tokenizer.vocab_size)]
        self._is_text = np.array([bool(piece) for piece in pieces])
        self._is_text[[token for token in tokenizer.eos_ids if token < len(pieces)]] = False
        self.breaks = {token: piece for token, piece in enumerate(pieces) if piece.startswith("\n")}
        self._closing = {token: piece for token, piece in enumerate(pieces) if ">" in piece}
        # Where the model has a token for the mark, it need not be able to spell it.
        parts = {} if OPEN in pieces else {i: piece for i, piece in enumerate(pieces) if piece and piece in OPEN}
        self.opening = {
            OPEN[:size]: [token for token, piece in self._closing.items() if piece.startswith(OPEN[size:])]
            + [token for token, piece in parts.items() if OPEN.startswith(piece, size)]
            for size in range(len(OPEN))
        }
        """The tokens that go on with the opening mark, by what is there of it."""
        self._masks: dict[str, NDArray[np.bool_]] = {}

    def piece(self, token: int) -> str:
        return (self.shown.get(token) or self._tokenizer.decode_bytes((token,))).decode("latin-1")

    def first_place(self, prompt: Sequence[int], begun: str | None) -> Place:
        """A template may open the thought, or write an empty one. begun: the message that is continued, if any."""
        tail = spelled(self._tokenizer, prompt[-_TAIL_TOKENS:]).decode("latin-1").rstrip()
        if tail.endswith(OPEN) or (begun and begun.rfind(OPEN) > begun.rfind(CLOSE)):
            return Place(Phase.THOUGHT)
        return ANSWER if tail.endswith(CLOSE) or begun else Place(Phase.START)

    def in_thought(self, held: str, size: int) -> NDArray[np.bool_]:
        """Any text, but no end before the answer, and no token that reaches from the thought into the answer."""
        if held not in self._masks:
            mask = np.zeros(size, np.bool_)
            mask[: self._is_text.size] = self._is_text[:size]
            behind = {token: (held + piece).partition(CLOSE)[2] for token, piece in self._closing.items()}
            mask[[token for token, text in behind.items() if not _GAP.startswith(text)]] = False
            self._masks[held] = mask
        return self._masks[held]


@dataclass(frozen=True, eq=False)
class BeforeAnswer:
    """A state of a grammar that lets the model think first.

    answer: where the answer's own grammar begins. direct: at the START, where that stands if the text is no mark.
    """

    tokens: ThinkingTokens
    place: Place
    answer: Grammar
    direct: Grammar | None

    @property
    def costly(self) -> bool:
        return self.answer.costly

    def prepare(self) -> bool:
        return self.direct is None or self.direct.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        return self._mask

    @cached_property
    def _mask(self) -> NDArray[np.bool_]:
        place, tokens, first = self.place, self.tokens, self.answer.allowed()
        if place.phase is Phase.THOUGHT:
            return tokens.in_thought(place.held, first.size)
        if place.phase is Phase.GAP:
            mask = first.copy()
            mask[list(tokens.breaks)] = [_GAP[place.breaks :].startswith(piece) for piece in tokens.breaks.values()]
            return mask
        mask = np.zeros_like(first) if self.direct is None else self.direct.allowed().copy()
        mask[tokens.opening[place.held]] = True
        return mask

    def after(self, token: int) -> Grammar:
        if not self._mask[token]:
            raise GrammarError(f"token {token} is not allowed before the answer")
        piece = self.tokens.piece(token)
        place, stretches = self.place.after(piece)
        if not piece or any(text for phase, text in stretches if phase is Phase.ANSWER):
            return (self.direct or self.answer).after(token)
        if place.phase is Phase.ANSWER:
            return self.answer
        direct = self.direct if place.phase is Phase.START else None
        direct = direct.after(token) if direct is not None and direct.allowed()[token] else None
        if isinstance(direct, StandIn):
            return replace(self, place=place, direct=None) if token in self.tokens.opening[self.place.held] else direct
        return self if place == self.place else replace(self, place=place, direct=direct)


@dataclass(frozen=True, slots=True)
class Thinking:
    """Of one request: where its text begins."""

    tokens: ThinkingTokens
    start: Place

    def before(self, grammar: Grammar) -> Grammar:
        return BeforeAnswer(self.tokens, self.start, grammar, grammar if self.start.phase is Phase.START else None)


class ThoughtCount:
    """The tokens of one choice's thought, with its marks."""

    def __init__(self, thinking: Thinking) -> None:
        self.count = 0
        self._seen = 0
        self._tokens, self._place = thinking.tokens, thinking.start

    def add(self, token_ids: Iterable[int]) -> None:
        for token in token_ids:
            before = self._place.phase
            if before not in (Phase.START, Phase.THOUGHT):
                return
            self._seen += 1
            self._place = self._place.after(self._tokens.piece(token))[0]
            if Phase.THOUGHT in (before, self._place.phase):
                self.count = self._seen
