"""Prompt lookup for the draft model itself, which guesses its next drafts so that one pass can yield several.

On a CPU a pass is memory-bound, so a few more tokens in it cost little. Whenever the draft model then chooses a
guessed token, the logits after that token are already there. The drafts stay the same, and only take fewer passes.

A pass takes up to three guessed tokens, at about a tenth of its time each. A guess is never sent as a draft unless the
model has chosen it.
"""

from array import array

MAX_MATCH_TOKENS = 3


def guess_continuation(text: list[int]) -> list[int]:
    """Return the n tokens after the latest earlier match of the last n, for the largest n up to `MAX_MATCH_TOKENS`."""
    tokens = array("i", text)
    earlier = tokens[:-1].tobytes()
    for length in range(MAX_MATCH_TOKENS, 0, -1):
        # A match that is not aligned to tokens is rare, and only gives a wrong guess.
        offset = earlier.rfind(tokens[-length:].tobytes())
        if offset >= 0:
            start = offset // tokens.itemsize + length
            return text[start : start + length]
    return []
