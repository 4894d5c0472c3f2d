"""Hashes each token's n-grams, and reads their rows from a table in pinned host memory, without the host's help."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.pinned_table import PinnedTable


@triton.jit
def _gather_ngram_rows(
    windows,
    rows,
    multipliers,
    head_rows,
    head_offsets,
    code_values,
    embeddings,
    SIZE: tl.constexpr,
    HEADS_PER_SIZE: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_HEADS: tl.constexpr,
    PADDED_DIM: tl.constexpr,
):
    """Read the rows of one token's n-gram of one length, as `NgramTable.row_indices` chooses them."""
    token = tl.program_id(0).to(tl.int64)
    predecessor_count = 1 + tl.program_id(1)
    window = windows + token * SIZE
    ngram_hash = tl.load(window) * tl.load(multipliers)
    for distance in tl.static_range(1, SIZE):
        term = tl.load(window + distance) * tl.load(multipliers + distance)
        ngram_hash = tl.where(distance <= predecessor_count, ngram_hash ^ term, ngram_hash)

    is_head = tl.arange(0, PADDED_HEADS)[:, None] < HEADS_PER_SIZE
    heads = tl.program_id(1) * HEADS_PER_SIZE + tl.arange(0, PADDED_HEADS)[:, None]
    row_counts = tl.load(head_rows + heads, is_head, 1)
    remainders = ngram_hash % row_counts
    # A hash that has overflowed is negative, and so is its remainder in Triton.
    row_indices = tl.where(remainders < 0, remainders + row_counts, remainders)
    row_indices += tl.load(head_offsets + heads, is_head, 0)
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_element = is_head & (dims < HEAD_DIM)
    values = tl.load(rows + row_indices * HEAD_DIM + dims, is_element)
    if code_values is not None:
        values = tl.load(code_values + values.to(tl.int32), is_element)
    tl.store(embeddings + (token * (SIZE - 1) * HEADS_PER_SIZE + heads) * HEAD_DIM + dims, values, is_element)


@torch.overrides.wrap_torch_function(lambda windows, *others: (windows,))
def gather_rows(windows: Tensor, table: PinnedTable) -> Tensor:
    """Return what `NgramTable.embed` does, in bf16. `windows` is contiguous."""
    config = table.config
    embeddings = windows.new_empty((len(windows), config.width), dtype=torch.bfloat16)
    launch(
        _gather_ngram_rows,
        (len(windows), config.size - 1),
        windows,
        table.rows,
        table.multipliers,
        table.head_rows,
        table.head_offsets,
        table.code_values,
        embeddings,
        SIZE=config.size,
        HEADS_PER_SIZE=config.heads_per_size,
        HEAD_DIM=config.head_dim,
        PADDED_HEADS=triton.next_power_of_2(config.heads_per_size),
        PADDED_DIM=triton.next_power_of_2(config.head_dim),
        num_warps=4,
    )
    return embeddings
