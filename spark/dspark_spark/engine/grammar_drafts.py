"""Makes draft tokens from a request's grammar, and finds which drafts can save a step under that grammar.

A token is *forced* if the grammar allows no other. It is committed without a step of its own, with or without drafts.
So an accepted draft saves a step only if the token after it is not forced.

A grammar often fixes text without forcing a token. After a JSON key, a space and a quote must follow, but several
tokens begin with these two characters. The model nearly always chooses the token that is exactly the fixed text, so
that token is a good guess. A *grammar draft* is a run of forced tokens followed by this guess. It depends only on
committed tokens, so verifying it is lossless.

A grammar is `costly` while its masks have lately taken so long that the engine should compute no extra masks.
"""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from dspark.sampling.grammar import GrammarError, GrammarState
from dspark.sampling.logit_edits import EditState
from dspark_spark.engine.text import ByteTokenizer

MAX_CANDIDATES = 512
"""The most allowed tokens among which a guess is sought. If a mask allows more, the grammar probably fixes no text."""


def make_grammar_draft(state: EditState, forced: list[int], tokenizer: ByteTokenizer) -> list[int]:
    """Return the `forced` tokens of `state` and a guess at the token after them, or [] if there is no guess."""
    with suppress(GrammarError):  # the error is raised again if the committed text reaches this point
        for token in forced:
            state = state.after(token)
        if state.grammar is not None and (guess := _guess_token(state.grammar, tokenizer)) is not None:
            return [*forced, guess]
    return []


def _guess_token(grammar: GrammarState, tokenizer: ByteTokenizer) -> int | None:
    """Return the longest allowed token that is a prefix of all longer allowed tokens, if it is a likely choice."""
    if grammar.costly or np.count_nonzero(allowed := grammar.allowed()) > MAX_CANDIDATES:
        return None
    token_by_text = {tokenizer.decode_bytes((token,)): token for token in np.flatnonzero(allowed).tolist()}
    longer_texts = sorted(token_by_text, key=len)
    guess = None
    while len(longer_texts) > 1:
        shortest_text = longer_texts[0]
        if not shortest_text or not all(text.startswith(shortest_text) for text in longer_texts):
            break
        guess = token_by_text[longer_texts.pop(0)]
    if guess is None or grammar.costly:
        return None
    # If most continuations also form one token with the fixed text, such as " true", the model prefers the joint token.
    continuation_count = np.count_nonzero(grammar.after(guess).allowed())
    return guess if continuation_count > 2 * len(longer_texts) else None


def mark_step_saving_drafts(state: EditState, drafts: Sequence[int]) -> list[bool]:
    """Return for each draft whether accepting it saves a step.

    The list ends before the first draft that the grammar forbids, or where the grammar becomes `costly`.
    """
    saves_step = []
    with suppress(GrammarError):
        for token in drafts:
            if state.grammar is not None and state.grammar.costly:
                break
            state = state.after(token)
            saves_step.append(not state.forced(1))
    return saves_step
