"""Runs the target model to generate a drafter's training corpus: it prefills one KV cache slot, or decodes all slots.

The two classes have the same interface, one on dspark's compiled CPU engine and one on torch. Besides logits, they
return taps.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.engines.on_torch.attention import even_attention
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment


class TapsAndLogits(NamedTuple):
    """The taps in bf16 and the logits of each token that was fed."""

    taps: Tensor
    logits: Tensor


def _decode_segments(tokens: Sequence[int], positions: Sequence[int]) -> list[Segment]:
    pairs = enumerate(zip(positions, tokens, strict=True))
    return [Segment(slot, position, (token,), rollback_floor=position + 1) for slot, (position, token) in pairs]


class PackedWriting:
    """Runs the target on the compiled CPU engine, whose weights stay quantised."""

    def __init__(self, model: PackedTarget, sequences: int, length: int, tap_layers: Sequence[int]) -> None:
        self._model = model
        self._tap_layers = tap_layers
        self._cache = model.new_cache(sequences, length)

    def reuse_prefix(self, source: int, slot: int, token_count: int) -> bool:
        """Let `slot` continue after the first tokens of the text in `source`, and return whether that is possible.

        A recurrent state or a ring buffer cannot be copied at an earlier position, and may have moved past it.
        """
        if self._cache.states is not None:
            return source == slot and token_count in self._model.starts(self._cache, slot)
        if source != slot:
            self._model.copy_kv(self._cache, source, slot, token_count)
        return True

    def read(self, prompt: Segment) -> Tensor:
        """Prefill a chunk of a prompt, and return its taps."""
        return self._forward([prompt], ()).taps

    def step(self, tokens: Sequence[int], positions: Sequence[int]) -> TapsAndLogits:
        """Feed every slot its token. The logits are valid until the next call."""
        return self._forward(_decode_segments(tokens, positions), None)

    def _forward(self, segments: Sequence[Segment], logit_rows: Sequence[int] | None) -> TapsAndLogits:
        result = self._model.forward(self._cache, segments, tap_layers=self._tap_layers, logit_rows=logit_rows)
        return TapsAndLogits(torch.tensor(result.taps).view(torch.bfloat16), torch.as_tensor(result.logits))


class TorchWriting:
    """Runs the target on torch, with one attention call for all slots. The logits stay on its device."""

    def __init__(self, model: TargetModel, sequences: int, length: int, tap_layers: Sequence[int]) -> None:
        self._model = model
        self._tap_layers = tap_layers
        self._cache = model.new_cache(sequences, length)

    def reuse_prefix(self, source: int, slot: int, token_count: int) -> bool:
        if self._cache.recurrent:
            return False
        if source != slot:
            self._cache.copy(source, slot, token_count)
        return True

    def read(self, prompt: Segment) -> Tensor:
        taps = self._model.forward(self._cache, [prompt], tap_layers=self._tap_layers, logit_rows=[0]).taps
        assert taps is not None
        return taps.cpu()

    def step(self, tokens: Sequence[int], positions: Sequence[int]) -> TapsAndLogits:
        if self._cache.recurrent:  # only `forward` tracks the recurrent states
            result = self._model.forward(self._cache, _decode_segments(tokens, positions), tap_layers=self._tap_layers)
            assert result.taps is not None
            return TapsAndLogits(result.taps.cpu(), result.logits.float())
        ids, slots, position_ids = torch.tensor([tokens, range(len(tokens)), positions], device=self._model.device)
        attention = even_attention(self._cache, slots, position_ids[:, None], max(positions) + 1)
        hidden, taps = self._model.run_layers(ids, position_ids, attention, self._tap_layers)
        assert taps is not None
        return TapsAndLogits(taps.cpu(), self._model.head(hidden)[0].float())
