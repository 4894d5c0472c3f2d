"""Replaces a token that the target has chosen with one that the server forces, or that a grammar substitutes.

The round ends at such a token. What is committed is a function of a text that has the target's distribution, so it is
the same with and without drafts.

A reasoning budget forces its closing marker in this way. Its place depends only on the target's choices up to there, so
drafts cannot move it. From there on, the opening marker or EOS is banned in the logits, because a model would try it
again after any forced token.
"""

from collections.abc import Sequence as Tokens

from dspark.sampling.grammar import GrammarError, SubstitutedToken
from dspark_spark.engine.api import TokenForcer
from dspark_spark.engine.sequence import Sequence


def apply_forced_tokens(
    state: TokenForcer | None, drafts: Tokens[int], accepted: int, token: int
) -> tuple[int, int, int | None]:
    """End the round at its first forced token.

    Return how many drafts to commit, the token after them, and the token that this replaces, if any.
    """
    for index, chosen in enumerate((*drafts[:accepted], token)):
        if state is None:
            break
        if (forced := state.substitute(chosen)) != chosen:
            return index, forced, chosen
        state = state.after(chosen)
    return accepted, token, None


def apply_substitution(sequence: Sequence, drafts: Tokens[int], accepted: int, token: int) -> tuple[int, int]:
    """End the round at the grammar's first substitution. Return how many drafts to commit, and the token after them.

    Raises GrammarError if the substituted token is banned.
    """
    state = sequence.edit_state()
    grammar = None if state is None else state.grammar
    if state is None or grammar is None:
        return accepted, token
    for index, chosen in enumerate((*drafts[:accepted], token)):
        grammar = grammar.after(chosen)
        if isinstance(grammar, SubstitutedToken):
            for draft in drafts[:index]:
                state = state.after(draft)
            if state.bans(grammar.token):
                raise GrammarError(f"the answer must begin with token {grammar.token}, which is banned; lift the ban")
            return index, grammar.token
    return accepted, token
