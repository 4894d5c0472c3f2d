"""The reasoning budget: forces the closing marker at a limit on reasoning tokens, and then bans the opening one."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dspark_spark.chat.markers import as_bytes, split_at_marker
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

EFFORT_TOKENS = {"minimal": 256, "low": 1024, "medium": 4096, "high": 16384, "xhigh": -1, "max": -1}
"""The token budget of each reasoning effort. As in a request, -1 means no limit."""


def make_reasoning_budget(
    reasoning: RequestReasoning | None, tokens: int | None, must_call: bool, names: Sequence[str] = ()
) -> ReasoningBudget | None:
    """Return a budget of `tokens` reasoning tokens, or None if there is no reasoning or no limit.

    `must_call` says that the answer has to be a tool call. `names` are the functions that may be called.
    """
    if reasoning is None or tokens is None or tokens < 0:
        return None
    return ReasoningBudget(reasoning.parser, reasoning.start, tokens, must_call, names)


@dataclass(frozen=True, slots=True)
class ReasoningBudget:
    """The state of a reasoning budget, which implements `TokenForcer`.

    `tokens_left` is the budget for all further reasoning, without markers. `forced` holds the tokens that remain to be
    forced. `cut_short` says that the server has closed the reasoning, and that no text has begun since.
    """

    parser: ReasoningParser
    state: ParserState
    tokens_left: int
    must_call: bool
    names: Sequence[str]
    forced: tuple[int, ...] = ()
    cut_short: bool = False

    def substitute(self, token: int) -> int:
        """Return the token to commit when the model has chosen `token`."""
        forced = self._tokens_to_force(token)
        return forced[0] if forced else token

    def after(self, token: int) -> ReasoningBudget | None:
        """Return the budget after committing `token`, or None once no more reasoning can follow."""
        state = self.state.after(self.parser.piece(token))[0]
        if state is ANSWER or state is IN_CALL:
            return None
        if self.forced:
            return replace(self, state=state, forced=self.forced[1:])
        if self.tokens_left:
            tokens_left = self.tokens_left - 1 if self.parser.is_reasoning(self.state) else self.tokens_left
            return ReasoningBudget(self.parser, state, tokens_left, self.must_call, self.names)
        cut_short = self.parser.is_reasoning(self.state) or (self.cut_short and state.phase is Phase.START)
        return replace(self, state=state, forced=self._tokens_to_force(token)[1:], cut_short=cut_short)

    def _tokens_to_force(self, token: int) -> tuple[int, ...]:
        """Return the tokens to force in place of the `token` that the model has chosen, if any."""
        if self.forced or self.tokens_left:
            return self.forced
        if self.parser.is_reasoning(self.state):
            return self.parser.closing_tokens(self.state, token)
        return self.parser.tokens_to_answer(self.state, token, self.must_call, self.names) if self.cut_short else ()


def make_reopening_ban(
    budget: ReasoningBudget | None, max_tokens: int, calls: ToolCallFormat | None
) -> ReopeningBan | None:
    """Return the ban that goes with `budget`. `calls` is the tool call format, if calls are allowed.

    None is needed if the text ends first, at `max_tokens`. Nor do models with channels need one, because the budget
    itself turns their next message into the answer.
    """
    if budget is None or budget.tokens_left >= max_tokens or not isinstance(budget.parser, MarkerReasoningParser):
        return None
    # A header that may also lead to more reasoning must not end the ban.
    call_markers = calls.triggers if calls and not calls.further_parts else ()
    return ReopeningBan(budget.parser, budget, tuple(map(as_bytes, call_markers)))


@dataclass(frozen=True, slots=True)
class ReopeningBan:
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
        _, _, begun = split_at_marker(self.pending, (self.parser.opening_marker,))
        return self.parser.completing_opening[begun]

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
