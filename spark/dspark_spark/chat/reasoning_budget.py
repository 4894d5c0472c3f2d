"""Forces the end of a model's reasoning: at a limit on reasoning tokens, or when the model leaves it unclosed.

The server forces the closing marker, and then bans the tokens that would end the output or reopen the reasoning.

The engine asks a `TokenForcer` which token to commit in place of each sampled token, and a `TokenBan` which tokens to
mask. Both are immutable states, since speculative decoding may reject the tokens that led to a state.
"""

import math
from collections.abc import Sequence
from copy import replace

from msgspec import Struct

from dspark_spark.chat.content_frames import ContentState
from dspark_spark.chat.markers import split_at_marker, to_byte_chars
from dspark_spark.chat.reasoning import (
    ANSWER,
    IN_CALL,
    MarkerReasoningParser,
    ParserState,
    Phase,
    ReasoningParser,
    RequestReasoning,
)
from dspark_spark.chat.tools.formats import ToolCallFormat
from dspark_spark.engine.api import TokenBan

EFFORT_TOKENS = {"minimal": 256, "low": 1024, "medium": 4096, "high": 16384, "xhigh": -1, "max": -1}
"""The token budget of each reasoning effort. As in a request, -1 means no limit."""


def make_reasoning_budget(
    reasoning: RequestReasoning | None,
    tokens: int | None,
    must_call: bool,
    names: Sequence[str] = (),
    ignore_eos: bool = False,
) -> ReasoningBudget | None:
    """Return a budget of `tokens` reasoning tokens, or None if it could never close any reasoning.

    `must_call` says that the answer has to be a tool call. `names` are the functions that may be called.
    """
    limit = math.inf if tokens is None or tokens < 0 else tokens
    if reasoning is None or (ignore_eos and limit == math.inf):
        return None
    return ReasoningBudget(reasoning.parser, reasoning.start, limit, must_call, names, ignore_eos)


class ReasoningBudget(Struct, frozen=True):
    """The state of a reasoning budget, which implements `TokenForcer`.

    `tokens_left` counts the reasoning tokens that are still allowed, without markers. It may be infinite, and becomes 0
    when the model tries to leave its reasoning unclosed. `forced` holds the tokens that remain to be forced.
    `cut_short` says that the server has closed the reasoning, and that no text has begun since.
    """

    parser: ReasoningParser
    state: ParserState
    tokens_left: float
    must_call: bool
    names: Sequence[str]
    ignore_eos: bool
    forced: tuple[int, ...] = ()
    cut_short: bool = False

    @property
    def has_limit(self) -> bool:
        return self.tokens_left != math.inf

    def substitute(self, token: int) -> int:
        """Return the token to commit when the model has chosen `token`."""
        forced = self._tokens_to_force(token)
        return forced[0] if forced else token

    def replacing(self, token: int, ban: TokenBan | None) -> tuple[ReasoningBudget, TokenBan | None]:
        """Return the budget and the ban after `token` is replaced.

        A token that would leave the reasoning unclosed, such as EOS, ends the budget and adds an `EmptyAnswerBan`.
        """
        if self.forced or not self._leaves_unclosed(token):
            return self, ban
        spent = replace(self, tokens_left=0, forced=self._tokens_to_force(token), cut_short=True)
        return spent, EmptyAnswerBan(self.parser, self.state, ban)

    def after(self, token: int) -> ReasoningBudget | None:
        """Return the budget after committing `token`, or None once no more reasoning can follow."""
        state = self.state.after(self.parser.piece(token))[0]
        if state is ANSWER or state is IN_CALL or (state.phase is Phase.ANSWER and not self.has_limit):
            return None
        if self.forced:
            return replace(self, state=state, forced=self.forced[1:])
        if self.tokens_left:
            tokens_left = self.tokens_left - 1 if self.parser.is_reasoning(self.state) else self.tokens_left
            return ReasoningBudget(self.parser, state, tokens_left, self.must_call, self.names, self.ignore_eos)
        cut_short = self.parser.is_reasoning(self.state) or (self.cut_short and state.phase is Phase.START)
        return replace(self, state=state, forced=self._tokens_to_force(token)[1:], cut_short=cut_short)

    def _leaves_unclosed(self, token: int) -> bool:
        is_open = self.state.phase is Phase.REASONING and not self.ignore_eos
        return is_open and self.parser.leaves_reasoning(self.state, token)

    def _tokens_to_force(self, token: int) -> tuple[int, ...]:
        """Return the tokens to force in place of the `token` that the model has chosen, if any."""
        if self.forced:
            return self.forced
        if self._leaves_unclosed(token) or (not self.tokens_left and self.parser.is_reasoning(self.state)):
            return self.parser.closing_tokens(self.state, token)
        return self.parser.tokens_to_answer(self.state, token, self.must_call, self.names) if self.cut_short else ()


class EmptyAnswerBan(Struct, frozen=True):
    """Bans EOS and the reasoning markers until the answer has begun. It implements `TokenBan`.

    `others` are the request's other bans. A ban slows sampling down, so this ban is added only when it is needed.
    """

    parser: ReasoningParser
    state: ParserState
    others: TokenBan | None

    def banned(self) -> Sequence[int]:
        return [*self.parser.eos_ids, *self.parser.stray_tokens, *(self.others.banned() if self.others else ())]

    def after(self, token: int) -> TokenBan | None:
        state, spans = self.state.after(self.parser.piece(token))
        others = self.others and self.others.after(token)
        has_text = any(text.strip() for phase, text in spans if phase in (Phase.ANSWER, Phase.CALL))
        # Once the markers around the content have begun, a grammar may allow nothing but EOS after them.
        if has_text or isinstance(state, ContentState):
            return others
        return EmptyAnswerBan(self.parser, state, others)


def make_reopening_ban(
    budget: ReasoningBudget | None, max_tokens: int, calls: ToolCallFormat | None
) -> ReopeningBan | None:
    """Return the ban on reopening the reasoning after `budget` has closed it. `calls` is None without tools.

    Return None if the output reaches `max_tokens` first. Models with message headers need no ban either, because the
    budget itself turns their next message into the answer.
    """
    if budget is None or budget.tokens_left >= max_tokens or not isinstance(budget.parser, MarkerReasoningParser):
        return None
    # With `further_parts`, the call marker may also begin more reasoning, so it must not end the ban.
    call_markers = calls.triggers if calls and not calls.further_parts else ()
    return ReopeningBan(budget.parser, budget, tuple(map(to_byte_chars, call_markers)))


class ReopeningBan(Struct, frozen=True):
    """Bans the opening marker once the budget has closed the reasoning. It implements `TokenBan`.

    Forcing another token in the marker's place would not do, because the model would try again after it. Under a ban it
    takes its next best choice, and begins to answer.

    `budget` is None once it has closed the reasoning. The ban ends at one of `call_markers`, since a tool's arguments
    may hold any text. `pending` is text that may be the beginning of a marker.
    """

    parser: MarkerReasoningParser
    budget: ReasoningBudget | None
    call_markers: tuple[str, ...]
    pending: str = ""

    def banned(self) -> Sequence[int]:
        if self.budget is not None:
            return ()
        _, _, marker_prefix = split_at_marker(self.pending, (self.parser.opening_marker,))
        return self.parser.reopening_tokens[marker_prefix]

    def after(self, token: int) -> ReopeningBan | None:
        if self.budget is None:
            text = self.pending + self.parser.piece(token)
            _, marker, pending = split_at_marker(text, (self.parser.opening_marker, *self.call_markers))
            return None if marker else ReopeningBan(self.parser, None, self.call_markers, pending)
        budget = self.budget.after(token)
        if budget is None:
            return None
        has_closed = budget.cut_short and not budget.forced
        return ReopeningBan(self.parser, None if has_closed else budget, self.call_markers)
