"""The KV cache of the torch engine.

It is dense and not paged: each running request has a slot of the full length, allocated at the start. Prefix caching
copies ranges of positions between slots, or saves them to host memory. An *indexer* is the part of a sparse attention
layer that selects blocks of positions, and has additional keys (`config.IndexerConfig`).
"""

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

_INDEX_ALIGNMENT = 16
"""The unit of a slot's length with an indexer. It gives whole blocks of any size, and whole cache lines of keys."""


class AttentionLayerKind(NamedTuple):
    """A kind of attention layer, whose members share their masks. `group` is the number of query heads per KV head."""

    window: int
    group: int


class KVCache:
    """Keys and values of every slot, allocated once: for each layer [slots, kv_heads, length, head_dim].

    A layer that reuses the keys and values of another has that layer's memory, and a recurrent layer has none.
    An indexer's keys are copied and saved together with the keys and values.
    """

    def __init__(
        self, config: DecoderConfig, slots: int, length: int, device: torch.device, dtype: torch.dtype
    ) -> None:
        # The last bit of a CPU's attention depends on alignment, so there every slot begins at a cache line.
        padding = -length % 8 if device.type == "cpu" else 0
        if config.indexer:
            padding = -length % _INDEX_ALIGNMENT
        layers = [config.layer(index) for index in range(config.layers)]
        layers_by_shape = defaultdict(list)
        for index in sorted({layer.kv_source_layer for layer in layers if layer.kv_heads}):
            layers_by_shape[layers[index].kv_heads, layers[index].head_dim].append(index)
        # One tensor for all layers of a shape, so that a prefix is copied in few launches.
        self._buffers = [
            torch.zeros(2 * len(indices), slots, kv_heads, length + padding, head_dim, device=device, dtype=dtype)
            for (kv_heads, head_dim), indices in layers_by_shape.items()
        ]
        kv_pairs = (pair for buffer in self._buffers for pair in torch.unflatten(buffer, 0, (-1, 2)))
        kv_by_layer = dict(zip(itertools.chain(*layers_by_shape.values()), kv_pairs, strict=True))
        empty_kv = self._buffers[0][:2, :, :0]
        layer_kv = [kv_by_layer.get(layer.kv_source_layer, empty_kv) for layer in layers]
        self.keys = [kv[0] for kv in layer_kv]
        self.values = [kv[1] for kv in layer_kv]
        self._index_keys: dict[int, tuple[Tensor, Tensor]] = {}
        if indexer := config.indexer:
            # Each position holds an equal part of its block's key.
            # So copying a range of positions also copies the keys of the complete blocks in that range.
            raw_keys, block_keys = (
                torch.zeros(len(kv_by_layer), slots, 1, length + padding, width, device=device, dtype=dtype)
                for width in (indexer.head_dim, indexer.head_dim // indexer.block_tokens)
            )
            self._buffers += [raw_keys, block_keys]
            by_block = block_keys.view(len(kv_by_layer), slots, -1, indexer.head_dim)
            self._index_keys = {
                layer: (raw_keys[number, :, 0], by_block[number]) for number, layer in enumerate(kv_by_layer)
            }
        self.slots = slots
        self.length = length
        self.heads = config.heads
        self.device = device
        self.dtype = dtype
        self.slots_with_nan: set[int] = set()
        """The slots that may hold NaN, which no mask hides. Their next GPU pass first clears their stale entries."""
        self.kinds = [
            AttentionLayerKind(layer.window, config.heads // (layer.kv_heads or config.kv_heads)) for layer in layers
        ]
        self.split_keys = SplitKeys(config.heads, [pair[0] for pair in kv_by_layer.values()])
        self.recurrent = RecurrentCache(config, slots, device) if config.delta_net else None
        """The states of the recurrent layers. A slot loses them when it gets another sequence's KV entries."""

    def index_keys(self, layer: int, slot: int) -> tuple[Tensor, Tensor]:
        """Return an indexer's raw keys [positions, head_dim] and its block keys [blocks, head_dim]."""
        raw_keys, block_keys = self._index_keys[layer]
        return raw_keys[slot], block_keys[slot]

    def store(self, layer: int, slots: Tensor, positions: Tensor, new: tuple[Tensor, Tensor] | None) -> None:
        """Write the new keys and values that an `Attention` gets, if there are any."""
        if new is not None:
            self.keys[layer][slots, :, positions], self.values[layer][slots, :, positions] = new

    def copy(self, source: int, slot: int, count: int, start: int = 0) -> None:
        """Copy the positions [start, count) from the slot `source` to `slot`."""
        saved.check_range(start, count, self.length)
        if self.recurrent:
            self.recurrent.forget(slot)
        for buffer in self._buffers:
            buffer[:, slot, :, start:count] = buffer[:, source, :, start:count]
        if source in self.slots_with_nan:
            self.slots_with_nan.add(slot)

    def saved_bytes(self, count: int) -> int:
        return sum(buffer[:, 0, :, :count].nbytes for buffer in self._buffers)

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        """Copy the positions [start, count) of a slot to host memory."""
        saved.check_range(start, count, self.length)
        header = saved.encode_header(start, count, slot in self.slots_with_nan)
        return [header, host_copies.copy_to_host(self._layer_views(slot, start, count))]

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        """Load the positions [start, count) of a slot from `copy`, which `save` returned."""
        saved_start, saved_end, spoiled = saved.decode_header(copy, 3)
        saved.check_range(start, count, self.length)
        saved.check_saved_range(saved_start, saved_end, start, count)
        destinations = self._layer_views(slot, start, count)
        shapes = [(len(buffer), saved_end - start, buffer.shape[2]) for buffer in destinations]
        parts = host_copies.view_as_tensors(copy[1], shapes, self.dtype)
        if self.recurrent:
            self.recurrent.forget(slot)
        for buffer, part in zip(destinations, parts, strict=True):
            buffer.copy_(part[:, : count - start])
        if spoiled:
            self.slots_with_nan.add(slot)

    def _layer_views(self, slot: int, start: int, count: int) -> list[Tensor]:
        """Return views layer by layer, since a GPU needs VRAM for a contiguous copy of what it transfers at once."""
        return [buffer[index, slot, :, start:count] for buffer in self._buffers for index in range(len(buffer))]

    def clear(self, slots: int | slice, positions: slice) -> None:
        for buffer in self._buffers:
            buffer[:, slots, :, positions].zero_()
