"""Divides the attention of a pass among the GPU's programs. The division changes no bit of the result.

A *tile* is as many tokens of a segment as one program attends for. A *span* is a fixed range of key positions.
A *work item* is a tile with a range of keys, and runs once for each KV head.

A tile usually is one work item. But a few decoding requests would leave most of the GPU idle, and one long context
would hold up all others. Such a tile is *split*: each span is a work item, which writes a partial result (a *part*)
for each token. A second kernel merges the parts.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

SPAN_TOKENS = 256
PROGRAM_COUNT = 512
"""The number of programs that fill the largest GPUs about twice."""
SCRATCH_BYTES = 128 << 20
"""The VRAM for the parts of one layer. Tiles whose parts do not fit are not split."""
MAX_SPLIT_ITEMS = 2048
ITEM_WORDS = 6
"""A work item is: first token, token count, first key, end key, first part or -1, and parts per token."""
PART_EXTRA_WORDS = 16
"""The floats of a part after its values: the largest score, the sum of the weights, and padding for alignment."""

type Int64s = NDArray[np.int64]


class HeadSizes(NamedTuple):
    """The sizes of a network's attention."""

    heads: int
    kv_heads: int
    head_dim: int
    window: int = 0
    """The sliding window of layers that keep only its pages (`paged_windows`), or 0."""


class AttentionPlan(NamedTuple):
    """The work items of a pass, and each token's first part and number of parts, which is 0 unless it is split."""

    items: Int64s
    first_parts: Int64s
    part_counts: Int64s


def count_tile_rows(head_dim: int) -> int:
    """Return the queries of a tile, which is also the number of keys that it reads at a time."""
    if head_dim <= 128:
        return 64
    return 32 if head_dim <= 256 else 16  # more would not fit registers and shared memory


def count_within_groups(sizes: Int64s) -> Int64s:
    """Return 0, 1, ... up to each size in turn: [0, 1, 0, 1, 2] for the sizes [2, 3]."""
    ends = sizes.cumsum()
    indices: Int64s = np.arange(ends[-1] if len(ends) else 0) - (ends - sizes).repeat(sizes)
    return indices


def plan_attention(sizes: HeadSizes, token_counts: Int64s, first_spans: Int64s, end_spans: Int64s) -> AttentionPlan:
    """Plan segments of `token_counts` tokens. A segment sees only the keys of the spans [first span, end span)."""
    tokens_per_tile = count_tile_rows(sizes.head_dim) // (sizes.heads // sizes.kv_heads)
    tile_counts = -(-token_counts // tokens_per_tile)
    # Each of these arrays has an element for each tile.
    tile_tokens = np.minimum(
        token_counts.repeat(tile_counts) - count_within_groups(tile_counts) * tokens_per_tile, tokens_per_tile
    )
    span_counts = (end_spans - first_spans).repeat(tile_counts)
    is_split = _choose_split_tiles(sizes, tile_tokens, span_counts)
    parts_per_token = np.where(is_split, span_counts, 0)
    part_counts = parts_per_token.repeat(tile_tokens)
    first_parts = part_counts.cumsum() - part_counts

    item_counts = np.maximum(parts_per_token, 1)
    tiles = np.arange(len(tile_tokens)).repeat(item_counts)
    span_indices = count_within_groups(item_counts)
    first_tokens = (tile_tokens.cumsum() - tile_tokens)[tiles]
    item_first_spans = first_spans.repeat(tile_counts)[tiles] + span_indices
    item_span_counts = np.where(is_split, 1, span_counts)[tiles]
    items = np.empty((len(tiles), ITEM_WORDS), np.int64)
    items[:, 0] = first_tokens
    items[:, 1] = tile_tokens[tiles]
    items[:, 2] = item_first_spans * SPAN_TOKENS
    items[:, 3] = (item_first_spans + item_span_counts) * SPAN_TOKENS
    items[:, 4] = np.where(is_split[tiles], first_parts[first_tokens] + span_indices, -1)
    items[:, 5] = parts_per_token[tiles]
    # The longest items start first. Within a prompt, those are its last tiles.
    return AttentionPlan(items[np.lexsort((-first_tokens, -item_span_counts))], first_parts, part_counts)


def _choose_split_tiles(sizes: HeadSizes, tile_tokens: Int64s, span_counts: Int64s) -> NDArray[np.bool_]:
    """Return which tiles have more than one program's share of the work, as far as their parts and items fit."""
    fair_span_count = max(1, int(span_counts.sum()) * sizes.kv_heads // PROGRAM_COUNT)
    is_long = span_counts > fair_span_count
    long_span_counts = np.where(is_long, span_counts, 0)
    max_parts = SCRATCH_BYTES // (4 * sizes.heads * (sizes.head_dim + PART_EXTRA_WORDS))
    has_room = ((long_span_counts * tile_tokens).cumsum() <= max_parts) & (long_span_counts.cumsum() <= MAX_SPLIT_ITEMS)
    is_split: NDArray[np.bool_] = is_long & has_room
    return is_split
