"""Parser and grammar for models whose output is a series of messages, such as gpt-oss.

Each message has a header that says whether it is reasoning, content for the user or a tool call:

    HEADER<|message|>text END<|start|>assistant HEADER<|message|>text

The subclasses in `harmony` and `muse` interpret the headers. Some tokenizers, such as LLM-jp's, put a space after each
special token. If a header has such spaces, the space before the message's text is dropped too.

The parser turns streamed text into *spans*, each with a `Phase`: reasoning, answer, tool call, or markup to drop
(`MARKUP`). The grammar restricts the sampled tokens when a request has tools or structured output. Both have immutable
states, since speculative decoding may reject the tokens that led to a state.
"""

import re
from abc import abstractmethod
from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark_spark.chat.markers import split_at_marker
from dspark_spark.chat.reasoning import ANSWER, IN_CALL, ParserState, Phase, ReasoningParser, Spans
from dspark_spark.chat.tools.formats import ToolCallFormat
from dspark_spark.chat.tools.grammar import argument_schemas
from dspark_spark.chat.tools.selection import ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import GrammarEngine, GrammarError, GrammarSpec, GrammarState, SchemaGaps
from dspark_spark.requests.structured import Constraint
from dspark_spark.requests.tokenizer import ServingTokenizer

START = "<|start|>"
MESSAGE = "<|message|>"
_SPACE_IN_HEADER = re.compile(r"(?:(?<=<\|start\|>)|(?<=<\|channel\|>)) ")


class ChannelState(Struct, frozen=True):
    """The parser state within one message.

    `body_phase` is the phase of the message's text, or None within its header. `pending` is text that cannot be
    classified yet. `has_answer_grammar` says that the content for the user has a grammar, as structured output does.
    `drops_space` says that the message's text has not begun, and that a leading space is markup.

    `constrained` says that the request has tools or structured output. Only then are tool calls recognized, and only
    then does a final message end the search for headers. Otherwise messages may come in any order, and whatever is not
    addressed to the user counts as reasoning.
    """

    parser: ChannelReasoningParser
    constrained: bool
    has_answer_grammar: bool
    body_phase: Phase | None = None
    pending: str = ""
    has_begun_answer: bool = False
    drops_space: bool = False

    @property
    def phase(self) -> Phase:
        return Phase.ANSWER if self.has_begun_answer else self.body_phase or Phase.START

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        state: ParserState = self
        spans: Spans = []
        rest = self.pending + text
        header_prefixes = self.parser.header_prefixes
        end = self.parser.end
        while isinstance(state, ChannelState):
            if state.drops_space and rest:
                spans += [(Phase.MARKUP, " ")] if rest[0] == " " else []
                rest = rest.removeprefix(" ")
                state = replace(state, drops_space=False)
            next_marker = end + START if state.body_phase else MESSAGE
            text_before, marker, rest = split_at_marker(rest, (next_marker,), is_last and not state.body_phase)
            if state.body_phase is not None:
                spans += [(state.body_phase, text_before), (Phase.MARKUP, marker)]
                if not marker and is_last:
                    return state, [*spans, (Phase.MARKUP if rest == end else state.body_phase, rest)]
                if not marker:
                    return replace(state, pending=rest), spans
                # `<|start|>` stays in the unread text, so that what follows is recognized as a header.
                spans[-1] = (Phase.MARKUP, end)
                rest = START + rest
                state = replace(state, body_phase=None, pending="")
            elif not any(start.startswith((text_before + marker + rest)[: len(start)]) for start in header_prefixes):
                # The text cannot be a header, so the model has begun its answer without one.
                state = replace(state, body_phase=Phase.ANSWER, has_begun_answer=True)
                rest = text_before + marker + rest
            elif not marker:
                spans.append((Phase.MARKUP, text_before if is_last else ""))
                return replace(state, pending=text_before + rest), spans
            elif self.constrained and (call_index := self.parser.call_start(text_before)) >= 0:
                spans.append((Phase.MARKUP, text_before[:call_index]))
                state = IN_CALL
                rest = text_before[call_index:] + marker + rest
            else:
                spans.append((Phase.MARKUP, text_before + marker))
                state = state.after_header(text_before)
        state, final_spans = state.after(rest, is_last)
        return state, spans + final_spans

    def after_header(self, header: str) -> ParserState:
        """Return the state in which the body of a message with this `header` is parsed."""
        header, space_count = _SPACE_IN_HEADER.subn("", header)
        state = replace(self, drops_space=space_count > 0)
        if not self.parser.is_for_user(header):
            # The APIs cannot represent reasoning after the answer, so it is dropped.
            return replace(state, body_phase=Phase.MARKUP if self.has_begun_answer else Phase.REASONING)
        if self.parser.is_last(header, self):
            return _AnswerAfterSpace() if state.drops_space else ANSWER
        return replace(state, body_phase=Phase.ANSWER, has_begun_answer=True)


class _AnswerAfterSpace:
    """The parser state before the text of the last message, if that may begin with the header's space."""

    phase = Phase.ANSWER

    def after(self, text: str, is_last: bool = False) -> tuple[ParserState, Spans]:
        if not text:
            return self, []
        answer = text.removeprefix(" ")
        return ANSWER, [(Phase.MARKUP, text.removesuffix(answer)), (Phase.ANSWER, answer)]


class ChannelReasoningParser(ReasoningParser):
    """The reasoning parser for a format of messages with headers.

    `end` is the special token that ends a message when another follows. `choice` is the fixed text in a header after
    the role, such as `<|channel|>`. After that text, the model chooses between reasoning, a call and the answer.
    """

    header_prefixes: tuple[str, ...]
    """What a header can begin with."""

    def __init__(self, tokenizer: ServingTokenizer, call_format: ToolCallFormat, end: str, choice: str = "") -> None:
        super().__init__(tokenizer, call_format.tokens)
        self.end = end
        self.ids = {text.decode(): token for token, text in self.special_markers.items()}
        self._masks: dict[tuple[str | None, bool], NDArray[np.bool_]] = {}
        self._close_ids = self._ids(f"{end}{START}assistant{choice}")

    @cached_property
    def space_id(self) -> int:
        return self._pieces.index(" ")

    @abstractmethod
    def call_start(self, header: str) -> int:
        """Return the index of the tool call marker in `header`, or -1."""

    @abstractmethod
    def is_for_user(self, header: str) -> bool: ...

    @abstractmethod
    def is_last(self, header: str, state: ChannelState) -> bool:
        """Return whether the message for the user that has this header is the last of the output."""

    @abstractmethod
    def header_rules(self, adapter: TemplateAdapter, selection: ToolSelection | None, has_answer: bool) -> list[str]:
        """Return Lark rules for one header, and for all that follows a tool call's header. Raises ApiError 400."""

    def initial_state(
        self, prompt: Sequence[int], continued_text: str | None, constrained: bool, calls: ToolCallFormat | None = None
    ) -> ParserState:
        """Return the initial state. Templates render a continued message as one for the user."""
        has_answer_grammar = constrained or (calls is not None and not calls.in_header)
        state = ChannelState(self, constrained or calls is not None, has_answer_grammar)
        return state if continued_text is None else replace(state, body_phase=Phase.ANSWER, has_begun_answer=True)

    def is_reasoning(self, state: ParserState) -> bool:
        if not isinstance(state, ChannelState):
            return False
        return state.body_phase in (Phase.REASONING, Phase.MARKUP) and state.pending != self.end

    def closing_tokens(self, state: ParserState, token: int) -> tuple[int, ...]:
        """Return the tokens that end the reasoning, up to the model's choice between a tool call and the answer."""
        has_ended_message = isinstance(state, ChannelState) and state.pending == self.end
        return self._close_ids[1:] if has_ended_message else self._close_ids

    def message_mask(self, pending: str | None, may_end: bool, size: int) -> NDArray[np.bool_]:
        """Return the token mask for free text in a message's body.

        `pending` is the beginning of a message separator, which ordinary tokens must not complete. It is None if no
        further message can follow.
        """
        if (pending, may_end) not in self._masks:
            mask = self.text_mask(size)
            mask[list(self._tokenizer.eos_ids)] = may_end
            if pending is not None:
                separator = self.end + START
                mask[[token for token, piece in self.marker_end_pieces.items() if separator in pending + piece]] = False
                mask[self.ids[self.end]] = True
            self._masks[pending, may_end] = mask
        return self._masks[pending, may_end]


@dataclass(frozen=True, eq=False)
class ChannelGrammar:
    """A grammar state for a series of messages. llguidance constrains headers and calls; free text has cached masks.

    `headers` is the grammar of one header, including a tool call's arguments. `header_state` is its current state, or
    None outside a header. `answer` is the grammar of the content for the user, if any. With `must_call`, the output
    cannot end without a tool call.
    """

    parser: ChannelReasoningParser
    state: ParserState
    headers: GrammarState
    header_state: GrammarState | None
    answer: GrammarState | None
    must_call: bool

    @property
    def costly(self) -> bool:
        return self.header_state is not None and self.header_state.costly

    def prepare(self) -> bool:
        return self.header_state is None or self.header_state.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        if self.header_state is not None:
            return self.header_state.allowed()
        pending = self.state.pending if isinstance(self.state, ChannelState) else None
        # Inside reasoning, the `ReasoningBudget` closes the message in place of EOS.
        may_end = self.state.phase is Phase.REASONING or (self.state.phase is Phase.ANSWER and not self.must_call)
        return self.parser.message_mask(pending, may_end, self.headers.allowed().size)

    def after(self, token: int) -> GrammarState:
        if not self.allowed()[token]:
            raise GrammarError(f"token {token} is not allowed in this message")
        ids = self.parser.ids
        state = self.state.after(self.parser.piece(token))[0]
        if self.header_state is None:
            is_end = token == ids[self.parser.end]
            return replace(self, state=state, header_state=_SingleToken(ids[START], self.headers) if is_end else None)
        header_state = self.header_state.after(token)
        if token != ids[MESSAGE]:
            return replace(self, state=state, header_state=header_state)
        if state is IN_CALL:
            return header_state
        if state is ANSWER and self.answer is not None:
            return self.answer
        if isinstance(state, _AnswerAfterSpace) and self.answer is not None:
            return _OptionalToken(self.parser.space_id, self.answer)
        return replace(self, state=state, header_state=None)


class _OptionalToken(Struct, frozen=True, eq=False):
    """The initial state `first` of a grammar, with an optional `token` before it."""

    token: int
    first: GrammarState

    @property
    def costly(self) -> bool:
        return self.first.costly

    def prepare(self) -> bool:
        return self.first.prepare()

    def allowed(self) -> NDArray[np.bool_]:
        mask = self.first.allowed().copy()
        mask[self.token] = True
        return mask

    def after(self, token: int) -> GrammarState:
        return self.first if token == self.token else self.first.after(token)


class _SingleToken(Struct, frozen=True, eq=False):
    """The initial state `first` of a grammar, restricted to a single `token`."""

    token: int
    first: GrammarState
    costly: bool = False

    def prepare(self) -> bool:
        return True

    def allowed(self) -> NDArray[np.bool_]:
        mask = np.zeros_like(self.first.allowed())
        mask[self.token] = True
        return mask

    def after(self, token: int) -> GrammarState:
        return self.first.after(token)


async def message_grammar(
    engine: GrammarEngine,
    parser: ChannelReasoningParser,
    start: ParserState,
    adapter: TemplateAdapter,
    selection: ToolSelection | None,
    answer: GrammarState | None,
) -> tuple[GrammarState, SchemaGaps]:
    """Compile the grammar of reasoning followed by a tool call or the answer. Raises ApiError 400.

    Also return what the grammar does not enforce of the tools' schemas.
    """
    must_call = selection is not None and selection.required
    rules = parser.header_rules(adapter, selection, answer is not None)
    schemas = () if selection is None else await argument_schemas(adapter, selection)
    header_grammar = await Constraint("tools", GrammarSpec("lark", "\n".join(rules), schemas=schemas)).compile(engine)
    if start.phase is Phase.ANSWER and answer is not None and not must_call:
        return answer, SchemaGaps()
    header_state = header_grammar if start.phase is Phase.START else None
    return ChannelGrammar(parser, start, header_grammar, header_state, answer, must_call), header_grammar.gaps
