"""Attention over the paged KV cache, for prompts, single steps and drafts alike.

A *span* is a fixed range of absolute key positions. A query's softmax is computed for each span alone, and the spans
are then merged in ascending order. A span without visible keys changes no bit. So the result is the same whether one
program walks all spans, or each span has a program and `_merge_parts` follows. `attention_plan` chooses between these,
and explains tiles, work items and parts.
"""

import math

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda import attention_plan
from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.paged_batch import DevicePlan
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS

_SPAN_TOKENS = tl.constexpr(attention_plan.SPAN_TOKENS)
_ITEM_WORDS = tl.constexpr(attention_plan.ITEM_WORDS)
_PART_EXTRA_WORDS = tl.constexpr(attention_plan.PART_EXTRA_WORDS)
_NO_SCORE = tl.constexpr(-1e30)
"""The largest score of a query that has seen no key. With minus infinity, differences of scores would be NaN."""
_LOG2_E = tl.constexpr(math.log2(math.e))
_MERGED_HEADS = tl.constexpr(4)


@triton.jit
def _merge(peak, mass, total, span_peak, span_mass, span_total):
    """Add a span to a running softmax: its largest score, the sum of its weights, and its weighted sum of values."""
    new_peak = tl.maximum(peak, span_peak)
    old_scale = tl.exp2(peak - new_peak)
    span_scale = tl.exp2(span_peak - new_peak)
    new_mass = tl.fma(span_mass, span_scale, mass * old_scale)
    return new_peak, new_mass, tl.fma(span_total, span_scale[:, None], total * old_scale[:, None])


@triton.jit
def _normalize(peak, mass, total, sinks, heads, is_head):
    """Return the result of a finished softmax. A head's *sink* is one more score, which belongs to no value."""
    if sinks is not None:
        sink_scores = tl.load(sinks + heads, is_head, 0.0) * _LOG2_E
        peak, mass, total = _merge(peak, mass, total, sink_scores, tl.full(peak.shape, 1.0, tl.float32), total * 0.0)
    return total / mass[:, None]


@triton.jit(do_not_specialize=["pages_per_slot"])
def _attend(
    queries,
    pages,
    block_tables,
    slots,
    first_keys,
    last_keys,
    items,
    parts,
    sinks,
    out,
    score_scale,
    pages_per_slot,
    KV_HEADS: tl.constexpr,
    GROUP: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    TILE: tl.constexpr,
    PAGE_TOKENS: tl.constexpr,
):
    kv_head = tl.program_id(0)
    # The query heads of one KV head are further rows of the tile, so that its keys are read once.
    tile_tokens = tl.arange(0, TILE) // GROUP
    heads = kv_head * GROUP + tl.arange(0, TILE) % GROUP
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_dim = dims < HEAD_DIM
    key_indices = tl.arange(0, TILE)

    # The first row of `items` holds their number.
    for item_index in range(tl.program_id(1), tl.load(items), tl.num_programs(1)):
        item = items + (1 + item_index) * _ITEM_WORDS
        first_token = tl.load(item)
        is_row = tile_tokens < tl.load(item + 1)
        first_part = tl.load(item + 4)
        tokens = first_token + tile_tokens
        row_first_keys = tl.load(first_keys + tokens, is_row, 2**30).to(tl.int32)
        row_last_keys = tl.load(last_keys + tokens, is_row, -1).to(tl.int32)
        first_key = tl.maximum(tl.min(row_first_keys), tl.load(item + 2))
        end_key = tl.minimum(tl.max(row_last_keys) + 1, tl.load(item + 3))
        block_table = block_tables + tl.load(slots + first_token) * pages_per_slot
        row_offsets = (tokens.to(tl.int64) * (KV_HEADS * GROUP) + heads)[:, None] * HEAD_DIM + dims
        q = tl.load(queries + row_offsets, is_row[:, None] & is_dim, 0.0)

        peak = tl.full((TILE,), _NO_SCORE, tl.float32)
        mass = tl.zeros((TILE,), tl.float32)
        total = tl.zeros((TILE, PADDED_DIM), tl.float32)
        for span_start in range(first_key // _SPAN_TOKENS * _SPAN_TOKENS, end_key, _SPAN_TOKENS):
            span_peak = tl.full((TILE,), _NO_SCORE, tl.float32)
            span_mass = tl.zeros((TILE,), tl.float32)
            span_total = tl.zeros((TILE, PADDED_DIM), tl.float32)
            first_step = tl.maximum(span_start, first_key // TILE * TILE)
            for step in range(first_step, tl.minimum(span_start + _SPAN_TOKENS, end_key), TILE):
                page = tl.load(block_table + step // PAGE_TOKENS).to(tl.int64)
                first_entry = (page * 2 * KV_HEADS + kv_head) * PAGE_TOKENS + step % PAGE_TOKENS
                entries = pages + (first_entry + key_indices[:, None]) * HEAD_DIM + dims
                key_positions = step + key_indices
                # Other entries may be stale, and a NaN there would survive a weight of zero.
                is_entry = ((key_positions >= first_key) & (key_positions < end_key))[:, None] & is_dim
                scores = tl.dot(q, tl.trans(tl.load(entries, is_entry, 0.0))) * score_scale
                is_visible = (key_positions[None, :] >= row_first_keys[:, None]) & (
                    key_positions[None, :] <= row_last_keys[:, None]
                )
                scores = tl.where(is_visible, scores, -float("inf"))
                new_peak = tl.maximum(span_peak, tl.max(scores, 1))
                weights = tl.exp2(scores - new_peak[:, None])
                old_scale = tl.exp2(span_peak - new_peak)
                span_mass = tl.fma(span_mass, old_scale, tl.sum(weights, 1))
                values = tl.load(entries + KV_HEADS * PAGE_TOKENS * HEAD_DIM, is_entry, 0.0)
                span_total = tl.dot(weights.to(values.dtype), values, span_total * old_scale[:, None])
                span_peak = new_peak
            # Merging a single span into nothing changes none of its bits, so a part can be stored from these too.
            peak, mass, total = _merge(peak, mass, total, span_peak, span_mass, span_total)

        if first_part < 0:
            attended = _normalize(peak, mass, total, sinks, heads, is_row)
            tl.store(out + row_offsets, attended.to(out.dtype.element_ty), is_row[:, None] & is_dim)
        else:
            part_rows = (first_part + tile_tokens * tl.load(item + 5)) * (KV_HEADS * GROUP) + heads
            part = parts + part_rows * (HEAD_DIM + _PART_EXTRA_WORDS)
            tl.store(part[:, None] + dims, total, is_row[:, None] & is_dim)
            tl.store(part + HEAD_DIM, peak, is_row)
            tl.store(part + HEAD_DIM + 1, mass, is_row)


@triton.jit
def _merge_parts(
    parts, first_parts, part_counts, sinks, out, HEADS: tl.constexpr, HEAD_DIM: tl.constexpr, PADDED_DIM: tl.constexpr
):
    token = tl.program_id(0)
    part_count = tl.load(part_counts + token).to(tl.int32)
    if part_count != 0:
        first_part = tl.load(first_parts + token).to(tl.int32)
        heads = tl.program_id(1) * _MERGED_HEADS + tl.arange(0, _MERGED_HEADS)
        dims = tl.arange(0, PADDED_DIM)[None, :]
        is_head = heads < HEADS
        is_element = is_head[:, None] & (dims < HEAD_DIM)
        peak = tl.full((_MERGED_HEADS,), _NO_SCORE, tl.float32)
        mass = tl.zeros((_MERGED_HEADS,), tl.float32)
        total = tl.zeros((_MERGED_HEADS, PADDED_DIM), tl.float32)
        for index in tl.range(part_count, num_stages=4):
            part = parts + ((first_part + index) * HEADS + heads) * (HEAD_DIM + _PART_EXTRA_WORDS)
            span_peak = tl.load(part + HEAD_DIM, is_head, 0.0)
            span_mass = tl.load(part + HEAD_DIM + 1, is_head, 1.0)
            span_total = tl.load(part[:, None] + dims, is_element, 0.0)
            peak, mass, total = _merge(peak, mass, total, span_peak, span_mass, span_total)
        offsets = (token.to(tl.int64) * HEADS + heads)[:, None] * HEAD_DIM + dims
        # Padding has a negative count. With zeros, all its tokens go to the same few experts.
        attended = _normalize(peak, tl.where(part_count < 0, 1.0, mass), total, sinks, heads, is_head)
        tl.store(out + offsets, attended.to(out.dtype.element_ty), is_element)


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def attend(
    queries: Tensor,
    pages: Tensor,
    block_tables: Tensor,
    slots: Tensor,
    key_range: tuple[Tensor, Tensor],
    scale: float,
    sinks: Tensor | None,
    plan: DevicePlan,
    parts: Tensor,
) -> Tensor:
    """Launch both kernels. `PagedOperators.attend_to_pages` describes the arguments, and `parts` is scratch memory."""
    token_count, heads, head_dim = queries.shape
    kv_heads = pages.shape[2]
    items, first_parts, part_counts = plan
    out = queries.new_empty((token_count, heads * head_dim))
    sizes = {"HEAD_DIM": head_dim, "PADDED_DIM": max(16, triton.next_power_of_2(head_dim))}
    tile_rows = attention_plan.count_tile_rows(head_dim)
    # A graph's grid is fixed, so each program takes as many work items as there are for it.
    programs_per_head = max(attention_plan.PROGRAM_COUNT // kv_heads, token_count * heads // kv_heads // tile_rows)
    launch(
        _attend,
        (kv_heads, programs_per_head),
        queries,
        pages,
        block_tables,
        slots,
        *key_range,
        items,
        parts,
        sinks,
        out,
        scale * _LOG2_E.value,
        block_tables.shape[1],
        KV_HEADS=kv_heads,
        GROUP=heads // kv_heads,
        TILE=tile_rows,
        PAGE_TOKENS=PAGE_TOKENS,
        **sizes,
        num_warps=4 if head_dim <= 256 else 8,
        num_stages=3 if head_dim <= 256 else 2,
    )
    grid = (token_count, triton.cdiv(heads, _MERGED_HEADS.value))
    launch(_merge_parts, grid, parts, first_parts, part_counts, sinks, out, HEADS=heads, **sizes, num_warps=4)
    return out
