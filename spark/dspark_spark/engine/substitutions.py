"""Replaces a token that the target has chosen with one that the server forces, or that a grammar substitutes.

The round ends at such a token, so later drafts are dropped. The replacement depends only on the target's choices up to
that position, so the text has the same distribution with and without drafts.

A reasoning budget forces its closing marker in this way. From there on, the opening marker or EOS is banned in the
logits, because the model would choose it again after any forced token.
"""

from collections import abc

from dspark.sampling.grammar import GrammarError, SubstitutedToken
from dspark_spark.engine.api import TokenForcer
from dspark_spark.engine.sequence import Sequence


def apply_forced_tokens(
    state: TokenForcer | None, drafts: abc.Sequence[int], accepted: int, token: int
) -> tuple[int, int, int | None]:
    """End the round at the first token that the forcer `state` replaces, among the `accepted` drafts and `token`.

    Return (number of drafts to commit, the token after them, the target's token that this replaces or None).
    """
    for index, chosen in enumerate((*drafts[:accepted], token)):
        if state is None:
            break
        if (forced := state.substitute(chosen)) != chosen:
            return index, forced, chosen
        state = state.after(chosen)
    return accepted, token, None


def apply_substitution(sequence: Sequence, drafts: abc.Sequence[int], accepted: int, token: int) -> tuple[int, int]:
    """End the round at the first token that the grammar replaces. Return (drafts to commit, the token after them).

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
