"""The keys and values of torch's decoder."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.on_torch.split_keys import SplitKeys


class Kind(NamedTuple):
    """Layers of one kind share their masks. group: query heads of each KV head."""

    window: int
    group: int


class KVCache:
    """Keys and values of every slot, allocated once: for each layer [slots, kv_heads, length, head_dim].

    spoiled: slots that may hold NaN, which no mask hides. Their next pass on a GPU clears their garbage rows first.
    """

    def __init__(
        self, config: DecoderConfig, slots: int, length: int, device: torch.device, dtype: torch.dtype
    ) -> None:
        # The last bit of a CPU's attention depends on alignment, so there every slot begins at a cache line.
        padding = -length % 8 if device.type == "cpu" else 0
        shape = (config.layers, slots, config.kv_heads, length + padding, config.head_dim)
        self._held = [torch.zeros(shape, device=device, dtype=dtype) for _ in range(2)]
        self.keys, self.values = (list(rows) for rows in self._held)
        self.slots, self.length, self.heads, self.device, self.dtype = slots, length, config.heads, device, dtype
        self.spoiled: set[int] = set()
        self.kinds = [Kind(config.window(n), config.heads // keys.shape[1]) for n, keys in enumerate(self.keys)]
        self.split_keys = SplitKeys(config.heads, self.keys)

    def store(self, layer: int, slots: Tensor, positions: Tensor, new: tuple[Tensor, Tensor] | None) -> None:
        """new: as an `Attention` gets it."""
        if new is not None:
            self.keys[layer][slots, :, positions], self.values[layer][slots, :, positions] = new

    def copy(self, source: int, slot: int, count: int) -> None:
        for rows in self._held:
            rows[:, slot, :, :count] = rows[:, source, :, :count]
        if source in self.spoiled:
            self.spoiled.add(slot)

    def clear(self, slots: int | slice, positions: slice) -> None:
        for rows in self._held:
            rows[:, slots, :, positions].zero_()
