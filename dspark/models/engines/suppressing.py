"""Bans the tokens that a model's publisher lists in `suppress_tokens`, such as Gemma 4's `<audio|>`.

Their logits are set to minus infinity right after the forward pass. So all samplers, ranks and logprobs see the same
logits, and a draft of such a token is rejected like any other. A model without such tokens is not wrapped.
"""

import math
from collections.abc import Sequence
from copy import replace
from typing import Any, cast

import numpy as np

from dspark.models.segments import DeviceLogits, ForwardResult, Target


class _SuppressingTarget:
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
        argmaxes = result.argmax_ids or []
        if not self._local_ids:
            return result
        if isinstance(logits, DeviceLogits):
            logits.ban(self._columns, has_best=not self._local_ids.isdisjoint(logits.argmax_ids))
            return result
        logits[:, self._columns] = -np.inf
        for row, token in enumerate(argmaxes):  # correct the argmaxes that the pass has computed, in place
            if token in self._local_ids:
                token = int(logits[row].argmax())
                argmaxes[row] = token if math.isfinite(logits.item(row, token)) else -1
        return result


def suppressing(target: Target, ids: Sequence[int], vocab: int, predicted: range | None = None) -> Target:
    """Wrap a target so that it never gives `ids`. Ids outside the vocabulary are ignored, as in llama.cpp.

    `predicted` are the ids whose logits this rank computes.
    """
    valid_ids = tuple(token for token in ids if 0 <= token < vocab)
    return cast(Target, _SuppressingTarget(target, valid_ids, predicted or range(vocab))) if valid_ids else target
