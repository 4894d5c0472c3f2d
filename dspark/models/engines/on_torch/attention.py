"""Plans the attention of a batch on a GPU, so that each layer makes few kernel calls.

Segments are grouped into batches, each of which attends in one call that reads the KV cache in place. Usually one batch
has all decoding requests, and another has the prefill chunks of more than 32 tokens.

The calls use flash decoding (`SplitKeys`) if Triton works on the GPU, and otherwise torch's attention with masks.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.batched_attention import BatchedAttention, group_into_batches
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.ragged_attention import RaggedAttention
from dspark.models.engines.on_torch.split_keys import SplitAttentionMetadata
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.segments import Segment


class Attention(Protocol):
    """A function that stores a layer's new keys and values, and then attends.

    `q` is [tokens, heads, head_dim], and the result is [tokens, heads * head_dim]. `new` holds the keys and values,
    each [tokens, kv_heads, head_dim]. It is None if the layer reads an earlier layer's. `sinks` is fp32 [heads], and
    gives each head one more score in the softmax.
    """

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor: ...


class SplitAttention:
    """An `Attention` that uses the flash decoding kernels of `SplitKeys`."""

    def __init__(self, cache: KVCache, metadata: SplitAttentionMetadata) -> None:
        self._cache = cache
        self._metadata = metadata

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        cache = self._cache
        metadata = self._metadata
        cache.store(layer, metadata.slots, metadata.latest, new)
        cached = cache.keys[layer], cache.values[layer]
        return cache.split_keys(q, *cached, metadata, window=cache.kinds[layer].window, sinks=sinks)


class _AttentionByBatch:
    """An `Attention` that calls a separate `Attention` for each range of tokens."""

    def __init__(self, attentions: Sequence[tuple[slice, Attention]]) -> None:
        self._attentions = attentions

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        outputs = []
        for rows, attention in self._attentions:
            outputs.append(attention(layer, q[rows], None if new is None else (new[0][rows], new[1][rows]), sinks))
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs)


def even_attention(cache: KVCache, slots: Tensor, positions: Tensor, span: int) -> Attention:
    """Build an attention that a CUDA graph can capture, for requests with equally many tokens.

    `slots` [requests] and `positions` [requests, tokens of each] are on the device, and `span` is above every position.
    Requests that only pad the batch share a slot that no other request has.
    """
    metadata = SplitAttentionMetadata.even(slots, positions, span)
    requests, width = positions.shape
    if not cache.split_keys.unused_because:
        return SplitAttention(cache, metadata)
    # Gathering slots into a copy triples their memory traffic. So from a third of all slots on, read all in place.
    gathered_slots = slots if 3 * requests < cache.slots else None
    columns = torch.arange(width, device=slots.device).repeat(requests)
    return BatchedAttention(
        cache, metadata.slots, metadata.latest, span, columns=columns, width=width, read_slots=gathered_slots
    )


class DeviceInputs(NamedTuple):
    """The inputs of a pass on the device, with its tokens reordered so that each attention batch is contiguous."""

    ids: Tensor
    positions: Tensor
    attention: Attention
    new_indices: Tensor
    """The index of every token after the reordering."""
    logit_indices: Tensor
    """The new index of each token that needs logits."""
    extra_arrays: Sequence[Tensor]


def lay_out(
    cache: KVCache,
    segments: Sequence[Segment],
    logit_rows: Sequence[int] | None,
    staging: DeviceStaging,
    extra_arrays: Sequence[np.ndarray] = (),
) -> DeviceInputs:
    """Group the segments into attention batches, and send all inputs of the pass to the device in one upload.

    `logit_rows` are the indices of the tokens that need logits, or None for all. `extra_arrays` join the upload.
    """
    for segment in segments:
        if segment.slot in cache.slots_with_nan:  # its stale entries may be NaN, which no mask hides
            cache.clear(segment.slot, slice(segment.start, None))
            cache.slots_with_nan.remove(segment.slot)

    uses_flash_decoding = not cache.split_keys.unused_because
    batches = group_into_batches(segments, padded=not uses_flash_decoding)
    segment_offsets = np.cumsum([0, *(len(segment.tokens) for segment in segments)])
    order = np.concatenate(
        [np.arange(segment_offsets[n], segment_offsets[n + 1]) for batch in batches for n in batch.segments]
    )
    # Four rows: each token's id, slot, position, and index within its segment.
    token_table = np.array([(t, s.slot, s.start + i, i) for s in segments for i, t in enumerate(s.tokens)])[order].T
    inverse_order = order.argsort()
    offsets_by_batch = [np.cumsum([0, *(len(segments[n].tokens) for n in batch.segments)]) for batch in batches]
    (ids, slots, positions, columns), new_indices, logit_indices, *uploaded_tables = staging.upload(
        token_table,
        inverse_order,
        inverse_order if logit_rows is None else inverse_order[list(logit_rows)],
        *offsets_by_batch,
        *extra_arrays,
    )

    attentions: list[tuple[slice, Attention]] = []
    rows = slice(0)
    for batch, host_offsets, device_offsets in zip(
        batches, offsets_by_batch, uploaded_tables[: len(offsets_by_batch)], strict=True
    ):
        rows = slice(rows.stop, rows.stop + int(host_offsets[-1]))
        coordinates = slots[rows], positions[rows]
        if uses_flash_decoding:
            metadata = SplitAttentionMetadata(*coordinates, device_offsets, batch.width, batch.span)
            attentions.append((rows, SplitAttention(cache, metadata)))
        elif len(batch.segments) == 1:  # no padding is needed, and a single token needs no mask
            attentions.append((rows, RaggedAttention(cache, [segments[batch.segments[0]]])))
        else:
            padded_attention = BatchedAttention(
                cache, *coordinates, batch.span, columns=columns[rows], width=batch.width, read_slots=batch.slots
            )
            attentions.append((rows, padded_attention))
    uploaded_extras = uploaded_tables[len(offsets_by_batch) :]
    return DeviceInputs(ids, positions, _AttentionByBatch(attentions), new_indices, logit_indices, uploaded_extras)
