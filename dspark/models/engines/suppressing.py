"""A target that never gives the tokens which its publisher forbids: `suppress_tokens`, such as Gemma 4's `<audio|>`.

Their logits are minus infinity as they leave the pass. So every sampler, every rank and the logprobs see the same row,
a draft of such a token is rejected like any other, and a model without such tokens pays nothing.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from dspark.models.segments import DeviceLogits, ForwardResult, Target


class _Suppressing:
    """A wrapper that masks the logits of `forward`, and delegates everything else to the target."""

    def __init__(self, target: Target, ids: tuple[int, ...], predicted: range) -> None:
        self._target = target
        self.description = replace(target.description, suppressed_ids=ids)
        self._local_ids = frozenset(token - predicted.start for token in ids if token in predicted)
        self._columns = np.array(sorted(self._local_ids), np.int64)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def forward(self, *arguments: Any, **options: Any) -> ForwardResult:
        result = self._target.forward(*arguments, **options)
        logits = result.logits
        best = result.best or []
        if not self._local_ids:
            return result
        if isinstance(logits, DeviceLogits):
            logits.ban(self._columns, has_best=not self._local_ids.isdisjoint(logits.best))
            return result
        logits[:, self._columns] = -np.inf
        for row, token in enumerate(best):
            if token in self._local_ids:
                token = int(logits[row].argmax())
                best[row] = token if math.isfinite(logits.item(row, token)) else -1
        return result


def suppressing(target: Target, ids: Sequence[int], vocab: int, predicted: range | None = None) -> Target:
    """Wrap a target so that it never gives `ids`. Ids outside the vocabulary are ignored, as in llama.cpp.

    `predicted` are the ids whose logits this rank computes.
    """
    known = tuple(token for token in ids if 0 <= token < vocab)
    return cast(Target, _Suppressing(target, known, predicted or range(vocab))) if known else target
