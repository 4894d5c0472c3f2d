"""The keys and values of torch's decoder."""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models import saved
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch import host_copies
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache
from dspark.models.engines.on_torch.split_keys import SplitKeys
from dspark.models.saved import Saved


class Kind(NamedTuple):
    """Layers of one kind share their masks. group: query heads of each KV head."""

    window: int
    group: int


class KVCache:
    """Keys and values of every slot, allocated once: for each layer [slots, kv_heads, length, head_dim].

    A layer that reuses the keys and values of another has that layer's memory, and a recurrent layer has none.
    recurrent: what those keep instead. A slot that gets the rows of another text loses it.
    spoiled: slots that may hold NaN, which no mask hides. Their next pass on a GPU clears their garbage rows first.
    """

    def __init__(
        self, config: DecoderConfig, slots: int, length: int, device: torch.device, dtype: torch.dtype
    ) -> None:
        # The last bit of a CPU's attention depends on alignment, so there every slot begins at a cache line.
        padding = -length % 8 if device.type == "cpu" else 0
        layers = [config.layer(index) for index in range(config.layers)]
        alike = defaultdict(list)
        for index in sorted({layer.kept_by for layer in layers if layer.kv_heads}):
            alike[layers[index].kv_heads, layers[index].head_dim].append(index)
        # One tensor for all layers of a shape, so that a prefix is copied in few launches.
        self._held = [
            torch.zeros(2 * len(indices), slots, kv_heads, length + padding, head_dim, device=device, dtype=dtype)
            for (kv_heads, head_dim), indices in alike.items()
        ]
        pairs = (pair for rows in self._held for pair in torch.unflatten(rows, 0, (-1, 2)))
        kept = dict(zip(itertools.chain(*alike.values()), pairs, strict=True))
        nothing = self._held[0][:2, :, :0]
        self.keys, self.values = ([kept.get(layer.kept_by, nothing)[part] for layer in layers] for part in range(2))
        self.slots = slots
        self.length = length
        self.heads = config.heads
        self.device = device
        self.dtype = dtype
        self.spoiled: set[int] = set()
        self.kinds = [Kind(layer.window, config.heads // (layer.kv_heads or config.kv_heads)) for layer in layers]
        self.split_keys = SplitKeys(config.heads, [pair[0] for pair in kept.values()])
        self.recurrent = RecurrentCache(config.delta_net, slots, device) if config.delta_net else None

    def store(self, layer: int, slots: Tensor, positions: Tensor, new: tuple[Tensor, Tensor] | None) -> None:
        """new: as an `Attention` gets it."""
        if new is not None:
            self.keys[layer][slots, :, positions], self.values[layer][slots, :, positions] = new

    def copy(self, source: int, slot: int, count: int, start: int = 0) -> None:
        saved.check_piece(start, count, self.length)
        if self.recurrent:
            self.recurrent.forget(slot)
        for rows in self._held:
            rows[:, slot, :, start:count] = rows[:, source, :, start:count]
        if source in self.spoiled:
            self.spoiled.add(slot)

    def saved_bytes(self, count: int) -> int:
        return sum(rows[:, 0, :, :count].nbytes for rows in self._held)

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        saved.check_piece(start, count, self.length)
        return [saved.head(start, count, slot in self.spoiled), host_copies.gathered(self._rows(slot, start, count))]

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        first, end, spoiled = saved.read_head(copy, 3)
        saved.check_piece(start, count, self.length)
        saved.check_saved_piece(first, end, start, count)
        own = self._rows(slot, start, count)
        parts = host_copies.shaped(copy[1], [(len(rows), end - start, rows.shape[2]) for rows in own], self.dtype)
        if self.recurrent:
            self.recurrent.forget(slot)
        for rows, part in zip(own, parts, strict=True):
            rows.copy_(part[:, : count - start])
        if spoiled:
            self.spoiled.add(slot)

    def _rows(self, slot: int, start: int, count: int) -> list[Tensor]:
        """Layer by layer: a GPU needs room for a dense copy of all that it transfers at once."""
        return [rows[index, slot, :, start:count] for rows in self._held for index in range(len(rows))]

    def clear(self, slots: int | slice, positions: slice) -> None:
        for rows in self._held:
            rows[:, slots, :, positions].zero_()
