"""The reasoning budget: limits the number of reasoning tokens, and forces the closing marker at that limit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dspark_spark.chat.reasoning import ANSWER, ParserState, Phase, ReasoningParser, RequestReasoning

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
        if state is ANSWER:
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
