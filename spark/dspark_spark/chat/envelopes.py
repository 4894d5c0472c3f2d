"""Parser and grammar for models whose output is a series of messages, such as gpt-oss.

Each message has a header that says whether it is reasoning, content for the user or a tool call:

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
    """The final parser state, in which all further text belongs to a tool call."""

    phase = Phase.ANSWER

    def after(self, text: str, is_last: bool = False) -> tuple[Position, Stretches]:
        return self, [(Phase.CALL, text)]


@dataclass(frozen=True, slots=True)
class Channel:
    """The parser state within one message.

    `body` is the kind of the message's text, or None within its header. `held` is text that cannot be classified yet.
    `answered` says that content for the user has begun, and `has_answer` that this content has its own grammar.

    `shaped` says that a grammar constrains the output. Only then are tool calls recognized, and only then can a message
    be final whatever its text spells. Without a grammar, messages may come in any order, and whatever is not addressed
    to the user counts as reasoning.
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
                place = place.after_header(before)
        place, last = place.after(rest, is_last)
        return place, stretches + last

    def after_header(self, header: str) -> Position:
        if not self.tokens.is_for_user(header):
            # The APIs cannot represent reasoning after the answer, so it is dropped.
            return replace(self, body=Phase.GAP if self.answered else Phase.THOUGHT)
        return ANSWER if self.tokens.is_last(header, self) else replace(self, body=Phase.ANSWER, answered=True)


class MessageTokens(MarkTokens):
    """The reasoning parser for a format of messages with headers.

    `end` is the special token that ends a message when another follows. `choice` is the part of a header that precedes
    the model's choice of the message's kind.
    """

    first_words: tuple[str, ...]
    """What a header can begin with."""

    def __init__(self, tokenizer: ChatTokenizer, form: CallFormat, end: str, choice: str = "") -> None:
        super().__init__(tokenizer, form.tokens)
        self.end = end
        self.ids = {text.decode(): token for token, text in self.shown.items()}
        self._masks: dict[tuple[str | None, bool], NDArray[np.bool_]] = {}
        self._close = self._ids(f"{end}{START}assistant{choice}")

    @abstractmethod
    def call_start(self, header: str) -> int:
        """Return the index of the tool call marker in `header`, or -1."""

    @abstractmethod
    def is_for_user(self, header: str) -> bool: ...

    @abstractmethod
    def is_last(self, header: str, place: Channel) -> bool:
        """Return whether the message for the user that has this header is the last of the output."""

    @abstractmethod
    def header_rules(self, dialect: ToolDialect, offer: ToolOffer | None, has_answer: bool) -> list[str]:
        """Return Lark rules for one header, and for all that follows a tool call's header. Raises ApiError 400."""

    def first_place(
        self, prompt: Sequence[int], begun: str | None, shaped: bool, calls: CallFormat | None = None
    ) -> Position:
        """Return the initial state. Templates render a continued message as one for the user."""
        place = Channel(self, shaped or calls is not None, shaped or (calls is not None and not calls.in_header))
        return place if begun is None else replace(place, body=Phase.ANSWER, answered=True)

    def is_thought(self, place: Position) -> bool:
        return isinstance(place, Channel) and place.body in (Phase.THOUGHT, Phase.GAP) and place.held != self.end

    def closing_mark(self, place: Position, token: int) -> tuple[int, ...]:
        """Return the tokens that end the reasoning, up to where the model chooses between a tool call and the
        answer.
        """
        return self._close

    def in_message(self, held: str | None, may_end: bool, size: int) -> NDArray[np.bool_]:
        """Return the token mask for free text in a message's body.

        `held` is the beginning of a message separator, which ordinary tokens must not complete. It is None if no
        further message can follow.
        """
        if (held, may_end) not in self._masks:
            mask = self.any_text(size)
            mask[list(self._tokenizer.eos_ids)] = may_end
            if held is not None:
                mask[[token for token, piece in self.closing.items() if self.end + START in held + piece]] = False
                mask[self.ids[self.end]] = True
            self._masks[held, may_end] = mask
        return self._masks[held, may_end]


@dataclass(frozen=True, eq=False)
class ChannelGrammar:
    """A grammar state for a series of messages. llguidance constrains headers and calls; free text has cached masks.

    `headers` is the grammar of one header, including a tool call's arguments. `header_state` is its current state, or
    None outside a header. `answer` is the grammar of the content for the user, if any. With `must_call`, the output
    cannot end without a tool call.
    """

    tokens: MessageTokens
    place: Position
    headers: Grammar
    header_state: Grammar | None
    answer: Grammar | None
    must_call: bool

    @property
    def costly(self) -> bool:
        return self.header_state is not None and self.header_state.costly

    def prepare(self) -> bool:
        return self.header_state is None or self.header_state.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        if self.header_state is not None:
            return self.header_state.allowed()
        held = self.place.held if isinstance(self.place, Channel) else None
        may_end = self.place.phase is Phase.ANSWER and not self.must_call
        return self.tokens.in_message(held, may_end, self.headers.allowed().size)

    def after(self, token: int) -> Grammar:
        if not self.allowed()[token]:
            raise GrammarError(f"token {token} is not allowed in this message")
        ids = self.tokens.ids
        place = self.place.after(self.tokens.piece(token))[0]
        if self.header_state is None:
            is_end = token == ids[self.tokens.end]
            return replace(self, place=place, header_state=_SingleToken(ids[START], self.headers) if is_end else None)
        header_state = self.header_state.after(token)
        if token != ids[MESSAGE]:
            return replace(self, place=place, header_state=header_state)
        if isinstance(place, _InCall):
            return header_state
        if place is ANSWER and self.answer is not None:
            return self.answer
        return replace(self, place=place, header_state=None)


@dataclass(frozen=True, slots=True, eq=False)
class _SingleToken:
    """A grammar's first state, restricted to a single token."""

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
    """Compile the grammar of reasoning followed by a tool call or the answer. Raises ApiError 400.

    Also return the JSON Schema keywords that the grammar does not enforce.
    """
    must_call = offer is not None and offer.required
    rules = tokens.header_rules(dialect, offer, answer is not None)
    schemas = () if offer is None else await argument_schemas(dialect, offer)
    first = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    is_continued = start.phase is Phase.ANSWER
    if is_continued and answer is not None and not must_call:
        return answer, ()
    return ChannelGrammar(tokens, start, first, None if is_continued else first, answer, must_call), first.unenforced
