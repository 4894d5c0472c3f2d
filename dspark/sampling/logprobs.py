"""Computes the logprobs that clients get from a row of logits, which may be raw or from `process_logits`."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from dspark.native import kernels, portable_math
from dspark.sampling.exponential import exponentiate
from dspark.sampling.processors import LogitsError
from dspark.sampling.row import Float32s, Float64s

LOWEST = -9999.0
"""The logprob of a token that cannot occur, as OpenAI reports it, since JSON has no infinity."""

_GROUPS = 1024
"""The number of interleaved groups into which `_likeliest` divides the vocabulary."""


class TokenLogprob(NamedTuple):
    """The logprobs of one position.

    `rank` is 1 for the likeliest token. `top` holds (id, logprob), with the likeliest first and the lowest id on ties.
    """

    token_id: int
    logprob: float
    rank: int
    top: tuple[tuple[int, float], ...] = ()


class LogprobReader:
    """Computes logprobs from rows of `vocab` logits, in a reused scratch array. Not thread-safe."""

    def __init__(self, vocab: int) -> None:
        self._weights = np.empty(vocab, np.float64)

    def read(self, logits: Float32s | Float64s, token: int, top: int, named: Sequence[int] = ()) -> TokenLogprob:
        """Return the logprob of `token`, and of the `named` tokens or else the `top` likeliest. Raises LogitsError."""
        likeliest_id = int(logits.argmax())  # that of a NaN, if there is one
        peak = logits.item(likeliest_id)
        logit = logits.item(token)
        if not math.isfinite(peak):
            raise LogitsError("the target's logits are not finite")
        log_normaliser = peak + portable_math.log(self._sum_exponentials(logits, peak))
        rank = 1 if logit == peak else 1 + int(np.count_nonzero(logits > logit))
        if named:
            reported_ids = sorted(set(named), key=lambda i: (-logits.item(i), i))
        elif top > 1:
            reported_ids = _likeliest(logits, top)
        else:
            reported_ids = [likeliest_id] if top else []
        top_logprobs = tuple((i, max(LOWEST, logits.item(i) - log_normaliser)) for i in reported_ids)
        return TokenLogprob(token, max(LOWEST, logit - log_normaliser), rank, top_logprobs)

    def _sum_exponentials(self, logits: Float32s | Float64s, peak: float) -> float:
        if (total := kernels.sum_of_exponentials(logits, peak)) is not None:
            return total
        # The last bits of NumPy's `exp` depend on the processor, and `best_of` ranks answers by these values.
        weights = np.subtract(logits, peak, out=self._weights, dtype=np.float64)
        exponentiate(weights)
        return float(weights.sum())


def _likeliest(logits: Float32s | Float64s, count: int) -> list[int]:
    """Return the ids of the `count` largest logits, best first.

    The `count`-th largest of the groups' maxima is a bound that few logits reach, and only these logits are sorted.
    """
    bound = -math.inf
    if count <= _GROUPS <= logits.size:
        maxima = logits[: logits.size - logits.size % _GROUPS].reshape(-1, _GROUPS).max(axis=0)
        maxima.partition(-count)
        bound = maxima.item(-count)
    ids = (logits >= bound).nonzero()[0]
    likeliest: list[int] = ids[(-logits[ids]).argsort(kind="stable")[:count]].tolist()
    return likeliest
