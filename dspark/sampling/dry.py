"""The DRY ("don't repeat yourself") penalty, which discourages tokens that would continue a repetition.

Suppose that the last n tokens of the text also occur earlier, followed by some token. If n is at least the allowed
length, that token's logit is lowered by ``multiplier * base ** (n - allowed_length)``. The longest such n counts.

Invariants:

- The text is the prompt and the generated tokens. Both occurrences must lie in its last `window_tokens` tokens.
- A repetition does not extend back into a *sequence breaker*, such as a line break. A token that is a whole breaker is
  never penalised.
- A state is immutable and depends only on the text, so a rejected draft has no effect on it.

Source: llama.cpp's sampler of this name, designed by p-e-w.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np

from dspark.native import portable_math
from dspark.sampling.row import Float64s, Int64s

type Breakers = Mapping[int, frozenset[tuple[int, ...]]]
"""Sequence breakers in tokens. A breaker's first token maps to the *tails* that complete it, which may be empty."""

MAX_TAIL_TOKENS = 20
_MAX_PENALTY = 1e30
"""A bound that keeps logits finite in FP32, so that a token which a grammar requires stays possible."""


@dataclass(frozen=True, slots=True)
class DryPenalty:
    """The DRY parameters of a request, with llama.cpp's defaults. `multiplier` is not 0, and the window not empty."""

    multiplier: float
    base: float = 1.75
    allowed_length: int = 2
    window_tokens: int = 64
    breakers: Breakers = field(default_factory=dict)

    def first_state(self, prompt: Sequence[int]) -> DryState:
        """Return the state before the first generated token."""
        recent = list(reversed(prompt[-self.window_tokens :]))
        breaker = _find_breaker(recent, self.breakers)
        return DryState(self, np.array(recent, np.int64), _measure_matches(recent), breaker)


class _Breaker(NamedTuple):
    """The first and last token of a sequence breaker. A token's *age* is the number of tokens after it."""

    first_age: int
    last_age: int


@dataclass(frozen=True, eq=False)
class DryState:
    """The repetitions at the end of one text."""

    penalty: DryPenalty
    recent: Int64s
    """The tokens of the window, the newest first."""
    match_lengths: Int64s
    """The number of tokens right before each of `recent` that equal the end of the text."""
    breaker: _Breaker | None
    """The sequence breaker that begins last in the window."""

    def after(self, token: int) -> DryState:
        """Return the state one token later."""
        recent = np.append(token, self.recent)[: self.penalty.window_tokens]
        extended = np.where(self.recent == token, self.match_lengths + 1, 0)
        tokens_before = np.arange(recent.size)[::-1]
        match_lengths = np.minimum(np.append(extended, 0)[: recent.size], tokens_before)
        # The new token cannot complete a breaker that began further back.
        breaker = _find_breaker(recent[: MAX_TAIL_TOKENS + 1].tolist(), self.penalty.breakers)
        if breaker is None and self.breaker is not None and self.breaker.first_age + 1 < recent.size:
            breaker = _Breaker(self.breaker.first_age + 1, self.breaker.last_age + 1)
        return DryState(self.penalty, recent, match_lengths, breaker)

    @cached_property
    def penalties(self) -> tuple[Int64s, Float64s]:
        """The distinct ids that are penalised at the next position, and the amounts to subtract from their logits."""
        penalty = self.penalty
        lengths = self.match_lengths[:-1]  # the oldest token follows nothing
        if self.breaker is not None:
            lengths = np.minimum(lengths, self.breaker.last_age)
        ages = np.flatnonzero(lengths >= penalty.allowed_length)
        if not ages.size:
            return np.empty(0, np.int64), np.empty(0)
        ids, id_indices = np.unique(self.recent[ages], return_inverse=True)
        longest_matches = np.zeros(ids.size, np.int64)
        np.maximum.at(longest_matches, id_indices, lengths[ages])
        exponents = (longest_matches - penalty.allowed_length).tolist()
        amounts = np.array([penalty.multiplier * portable_math.power(penalty.base, exponent) for exponent in exponents])
        is_penalised = [() not in penalty.breakers.get(token, ()) for token in ids.tolist()]  # (): a whole breaker
        return ids[is_penalised], amounts[is_penalised].clip(-_MAX_PENALTY, _MAX_PENALTY)


def _find_breaker(recent: list[int], breakers: Breakers) -> _Breaker | None:
    """Return the complete breaker that begins last. Of several that begin in one token, take the longest."""
    for age, token in enumerate(recent):
        if tails := breakers.get(token):
            following = tuple(reversed(recent[max(0, age - MAX_TAIL_TOKENS) : age]))
            for length in range(len(following), -1, -1):
                if following[:length] in tails:
                    return _Breaker(age, age - length)
    return None


def _measure_matches(recent: list[int]) -> Int64s:
    """Return `DryState.match_lengths` for a whole window, in linear time (Gusfield's Z algorithm)."""
    size = len(recent)
    lengths = [0] * (size + 1)
    # The match that reaches furthest back so far. Within it, earlier results tell how much must match.
    match_start = 0
    match_end = 0
    for start in range(1, size):
        if recent[start] != recent[0]:
            continue
        length = max(0, min(lengths[start - match_start], match_end - start))
        while start + length < size and recent[start + length] == recent[length]:
            length += 1
        lengths[start] = length
        if start + length > match_end:
            match_start = start
            match_end = start + length
    return np.array(lengths[1:], np.int64)
