"""The keys and values of torch's decoder."""

from __future__ import annotations

import torch

from dspark.models.config import DecoderConfig


class KVCache:
    """Keys and values of every slot, allocated once: [layers, slots, kv_heads, length, head_dim] each.

    spoiled: slots that may hold NaN, which no mask hides. Their next pass on a GPU clears their garbage rows first.
    """

    def __init__(
        self, config: DecoderConfig, slots: int, length: int, device: torch.device, dtype: torch.dtype
    ) -> None:
        # The last bit of a CPU's attention depends on alignment, so there every slot begins at a cache line.
        padding = -length % 8 if device.type == "cpu" else 0
        shape = (config.layers, slots, config.kv_heads, length + padding, config.head_dim)
        self.keys = torch.zeros(shape, device=device, dtype=dtype)
        self.values = torch.zeros(shape, device=device, dtype=dtype)
        self.slots, self.length, self.heads = slots, length, config.heads
        self.spoiled: set[int] = set()
        self.windows = [config.window(layer) for layer in range(config.layers)]
