"""The target as the corpus needs it: many sequences behind one prefix, a token of each at a time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.on_torch.decoder import LockstepAttention, RaggedAttention, TargetModel
from dspark.models.packed.target import PackedTarget
from dspark.models.segments import Segment


class Rows(NamedTuple):
    """Of each token that was fed: taps in bf16, the hidden state behind the final norm, and logits."""

    taps: Tensor
    hidden: Tensor
    logits: Tensor


class PackedWriting:
    """In native passes. Results are valid until the next call."""

    def __init__(self, model: PackedTarget, sequences: int, length: int, tap_layers: Sequence[int]) -> None:
        self._model, self._tap_layers = model, tap_layers
        self._cache = model.new_cache(sequences, length)

    def begin(self, prefix: Sequence[int]) -> Rows:
        """Give every sequence the prefix."""
        for slot in range(1, self._cache.slots):
            self._model.forward(self._cache, [Segment(slot, 0, prefix)], logit_rows=())
        return self._rows([Segment(0, 0, prefix)])

    def step(self, tokens: Tensor, positions: Tensor) -> Rows:
        """Feed every sequence its token."""
        pairs = enumerate(zip(positions.tolist(), tokens.tolist(), strict=True))
        return self._rows([Segment(slot, position, (token,)) for slot, (position, token) in pairs])

    def _rows(self, segments: Sequence[Segment]) -> Rows:
        result = self._model.forward(self._cache, segments, tap_layers=self._tap_layers)
        taps = torch.as_tensor(result.taps).view(torch.bfloat16)
        return Rows(taps, torch.as_tensor(result.hidden), torch.as_tensor(result.logits))


class TorchWriting:
    """The same on torch's network, with one attention for all sequences."""

    def __init__(self, model: TargetModel, sequences: int, length: int, tap_layers: Sequence[int]) -> None:
        self._model, self._tap_layers = model, tap_layers
        self._cache = model.new_cache(sequences, length)

    def begin(self, prefix: Sequence[int]) -> Rows:
        count = len(prefix)
        attention = RaggedAttention(self._cache, [Segment(0, 0, prefix)])
        rows = self._rows(torch.tensor(prefix), torch.arange(count), attention)
        for kept in (self._cache.keys, self._cache.values):
            kept[:, :, :, :count] = kept[:, :1, :, :count]
        return rows

    def step(self, tokens: Tensor, positions: Tensor) -> Rows:
        return self._rows(tokens, positions, LockstepAttention(self._cache, positions, int(positions.max()) + 1))

    def _rows(self, tokens: Tensor, positions: Tensor, attention: RaggedAttention | LockstepAttention) -> Rows:
        x, taps = self._model.run_layers(tokens, positions, attention, self._tap_layers)
        assert taps is not None
        hidden = F.rms_norm(x, (x.shape[-1],), self._model.norm, self._model.config.rms_eps)
        return Rows(taps, hidden, self._model.lm_head(hidden))
