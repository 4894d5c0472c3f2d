"""Answers that are one or more messages, each with a header that says whether it is a thought, words or a call:

    HEADER<|message|>text END<|start|>assistant HEADER<|message|>text

`harmony` and `muse` say what the headers of their models mean.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dspark_spark.chat.marks import until_mark
from dspark_spark.chat.thinking import ANSWER, MarkTokens, Phase, Position, Stretches
from dspark_spark.chat.tools.dialect import ToolDialect
from dspark_spark.chat.tools.formats import CallFormat
from dspark_spark.chat.tools.grammar import argument_schemas
from dspark_spark.chat.tools.offer import ToolOffer
from dspark_spark.engine.api import AsyncEngine, Grammar, GrammarError, GrammarSpec
from dspark_spark.requests.structured import Constraint
from dspark_spark.requests.tokenizer import ChatTokenizer

START = "<|start|>"
MESSAGE = "<|message|>"


class _InCall:
    """All further text is the call's."""

    phase = Phase.ANSWER

    def after(self, text: str, is_last: bool = False) -> tuple[Position, Stretches]:
        return self, [(Phase.CALL, text)]


@dataclass(frozen=True, slots=True)
class Channel:
    """A place in a message. body: what its text is; None in its header. answered: words for the user have begun.

    shaped: a grammar shapes the text. Only then is a call one, and a message the last whatever its text spells.
    Without a grammar any order of messages is read, and what is not for the user counts as thought.
    has_answer: the words for the user have a grammar of their own.
    """

    tokens: MessageTokens
    shaped: bool
    has_answer: bool
    body: Phase | None = None
    held: str = ""
    answered: bool = False

    @property
    def phase(self) -> Phase:
        return Phase.ANSWER if self.answered else self.body or Phase.START

    def after(self, text: str, is_last: bool = False) -> tuple[Position, Stretches]:
        place: Position = self
        stretches: Stretches = []
        rest = self.held + text
        tokens = self.tokens
        end = self.tokens.end
        while isinstance(place, Channel):
            sought = end + START if place.body else MESSAGE
            before, mark, rest = until_mark(rest, (sought,), is_last and not place.body)
            if place.body is not None:
                stretches += [(place.body, before), (Phase.GAP, mark)]
                if not mark and is_last:
                    return place, [*stretches, (Phase.GAP if rest == end else place.body, rest)]
                if not mark:
                    return replace(place, held=rest), stretches
                # `<|start|>` stays at the head of the header, and shows that it is one.
                stretches[-1] = (Phase.GAP, end)
                rest = START + rest
                place = replace(place, body=None, held="")
            elif not any(word.startswith((before + mark + rest)[: len(word)]) for word in tokens.first_words):
                place = replace(place, body=Phase.ANSWER, answered=True)
                rest = before + mark + rest
            elif not mark:
                return replace(place, held=before + rest), [*stretches, (Phase.GAP, before if is_last else "")]
            elif self.shaped and (found := tokens.call_start(before)) >= 0:
                stretches.append((Phase.GAP, before[:found]))
                place = _InCall()
                rest = before[found:] + mark + rest
            else:
                stretches.append((Phase.GAP, before + mark))
                place = place.behind(before)
        place, last = place.after(rest, is_last)
        return place, stretches + last

    def behind(self, header: str) -> Position:
        if not self.tokens.is_for_user(header):
            # The APIs have no place for a thought behind the answer.
            return replace(self, body=Phase.GAP if self.answered else Phase.THOUGHT)
        return ANSWER if self.tokens.is_last(header, self) else replace(self, body=Phase.ANSWER, answered=True)


class MessageTokens(MarkTokens):
    """What a vocabulary means for such a format. end: of a message that another follows. choice: what stands in a
    header before the model says which kind of message comes.
    """

    first_words: tuple[str, ...]
    """What a header can begin with."""

    def __init__(self, tokenizer: ChatTokenizer, form: CallFormat, end: str, choice: str = "") -> None:
        super().__init__(tokenizer, form.tokens)
        self.end, self.ids = end, {text.decode(): token for token, text in self.shown.items()}
        self._masks: dict[tuple[str | None, bool], NDArray[np.bool_]] = {}
        self._close = self._ids(f"{end}{START}assistant{choice}")

    @abstractmethod
    def call_start(self, header: str) -> int:
        """Where the marker of a call is, or -1."""

    @abstractmethod
    def is_for_user(self, header: str) -> bool: ...

    @abstractmethod
    def is_last(self, header: str, place: Channel) -> bool:
        """Of a message for the user."""

    @abstractmethod
    def header_rules(self, dialect: ToolDialect, offer: ToolOffer | None, has_answer: bool) -> list[str]:
        """Lark for one header, with all that follows if it is a call's. Raises ApiError 400."""

    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool, calls: CallFormat | None = None
    ) -> Position:
        """A template writes a message that is continued as one for the user."""
        place = Channel(self, shaped or calls is not None, shaped or (calls is not None and not calls.in_header))
        return place if begun is None else replace(place, body=Phase.ANSWER, answered=True)

    def is_thought(self, place: Position) -> bool:
        return isinstance(place, Channel) and place.body in (Phase.THOUGHT, Phase.GAP) and place.held != self.end

    def closing_mark(self, place: Position, token: int) -> tuple[int, ...]:
        """It ends where the model chooses between a call and the answer."""
        return self._close

    def in_message(self, held: str | None, may_end: bool, size: int) -> NDArray[np.bool_]:
        """Any text. held: the beginning of a break, which letters must not complete; None where none can follow."""
        if (held, may_end) not in self._masks:
            mask = self.any_text(size)
            mask[list(self._tokenizer.eos_ids)] = may_end
            if held is not None:
                mask[[token for token, piece in self.closing.items() if self.end + START in held + piece]] = False
                mask[self.ids[self.end]] = True
            self._masks[held, may_end] = mask
        return self._masks[held, may_end]


@dataclass(frozen=True, eq=False)
class Messages:
    """A state of a grammar of messages. llguidance holds headers and calls, and free text has masks that never change.

    headers: the grammar of one header, with the arguments if it is a call's. state: where that stands, within a header.
    answer: the grammar of the words for the user, if it has one. must_call: the text cannot end without a call.
    """

    tokens: MessageTokens
    place: Position
    headers: Grammar
    state: Grammar | None
    answer: Grammar | None
    must_call: bool

    @property
    def costly(self) -> bool:
        return self.state is not None and self.state.costly

    def prepare(self) -> bool:
        return self.state is None or self.state.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        if self.state is not None:
            return self.state.allowed()
        held = self.place.held if isinstance(self.place, Channel) else None
        may_end = self.place.phase is Phase.ANSWER and not self.must_call
        return self.tokens.in_message(held, may_end, self.headers.allowed().size)

    def after(self, token: int) -> Grammar:
        if not self.allowed()[token]:
            raise GrammarError(f"token {token} is not allowed in this message")
        ids = self.tokens.ids
        place = self.place.after(self.tokens.piece(token))[0]
        if self.state is None:
            is_end = token == ids[self.tokens.end]
            return replace(self, place=place, state=_Only(ids[START], self.headers) if is_end else None)
        state = self.state.after(token)
        if token != ids[MESSAGE]:
            return replace(self, place=place, state=state)
        if isinstance(place, _InCall):
            return state
        return self.answer if place is ANSWER and self.answer is not None else replace(self, place=place, state=None)


@dataclass(frozen=True, slots=True, eq=False)
class _Only:
    """A grammar's first state, where just one of its tokens may come."""

    token: int
    first: Grammar
    costly: bool = False

    def prepare(self) -> bool:
        return True

    def allowed(self) -> NDArray[np.bool_]:
        mask = np.zeros_like(self.first.allowed())
        mask[self.token] = True
        return mask

    def after(self, token: int) -> Grammar:
        return self.first.after(token)


async def message_grammar(
    engine: AsyncEngine,
    tokens: MessageTokens,
    start: Position,
    dialect: ToolDialect,
    offer: ToolOffer | None,
    answer: Grammar | None,
) -> tuple[Grammar, tuple[str, ...]]:
    """Thoughts, and then a call or the answer; with the keywords that it leaves out. Raises ApiError 400."""
    must_call = offer is not None and offer.required
    rules = tokens.header_rules(dialect, offer, answer is not None)
    schemas = () if offer is None else await argument_schemas(dialect, offer)
    first = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    is_continued = start.phase is Phase.ANSWER
    if is_continued and answer is not None and not must_call:
        return answer, ()
    return Messages(tokens, start, first, None if is_continued else first, answer, must_call), first.unenforced
