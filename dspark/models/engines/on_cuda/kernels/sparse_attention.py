"""Attention over the blocks that an indexer has selected, for prompts, single steps and drafts alike.

A token's *list* is the positions of its selected blocks in ascending order, and then those of its incomplete block. A
*span* is a fixed range of places in that list. Each span has a program, which writes a partial softmax (a *part*), and
a second kernel merges a token's parts. No program serves two tokens, since they select different blocks.
"""

import math

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.config import IndexerConfig
from dspark.models.engines.on_cuda.attention_plan import count_tile_rows
from dspark.models.engines.on_cuda.index_pages import Addresses
from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS

_SPANS_PER_BUDGET = 16
"""The spans of a full list, without its incomplete block. More would speed up single steps, and slow down prompts."""
_PAGE_TOKENS = tl.constexpr(PAGE_TOKENS)
_PART_EXTRA_WORDS = tl.constexpr(16)
"""The floats of a part after its values: the largest score, the sum of the weights, and padding for alignment."""
_NO_SCORE = tl.constexpr(-1e30)
"""The largest score of a query that has seen no key. With minus infinity, differences of scores would be NaN."""


@triton.jit
def _count_listed(slot, position, first_key, padding_slot, BLOCK_TOKENS: tl.constexpr, BUDGET_BLOCKS: tl.constexpr):
    """Return the length of a token's list, which is empty for padding."""
    candidate_count = (position + 1) // BLOCK_TOKENS - first_key // BLOCK_TOKENS
    count = tl.minimum(candidate_count, BUDGET_BLOCKS) * BLOCK_TOKENS + (position + 1) % BLOCK_TOKENS
    return tl.where(slot == padding_slot, 0, count)


@triton.jit(do_not_specialize=["padding_slot", "pages_per_slot"])
def _attend_to_blocks(
    queries,
    slots,
    positions,
    first_keys,
    selected,
    pages,
    block_tables,
    parts,
    score_scale,
    padding_slot,
    pages_per_slot,
    KV_HEADS: tl.constexpr,
    GROUP: tl.constexpr,
    PADDED_GROUP: tl.constexpr,
    TILE: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    BLOCK_TOKENS: tl.constexpr,
    BUDGET_BLOCKS: tl.constexpr,
    SPAN_TOKENS: tl.constexpr,
    SPANS: tl.constexpr,
):
    token = tl.program_id(0)
    kv_head = tl.program_id(1)
    span = tl.program_id(2)
    slot = tl.load(slots + token)
    position = tl.load(positions + token).to(tl.int32)
    first_key = tl.load(first_keys + token).to(tl.int32)
    listed_count = _count_listed(slot, position, first_key, padding_slot, BLOCK_TOKENS, BUDGET_BLOCKS)
    end_place = tl.minimum(listed_count, (span + 1) * SPAN_TOKENS)
    if span * SPAN_TOKENS < end_place:
        block_table = block_tables + slot * pages_per_slot
        complete_blocks = (position + 1) // BLOCK_TOKENS
        first_block = first_key // BLOCK_TOKENS
        # Without a selection, a list is consecutive blocks. After one, only the incomplete block follows.
        selected_count = tl.where(complete_blocks - first_block > BUDGET_BLOCKS, BUDGET_BLOCKS, 0)
        skipped_blocks = tl.maximum(complete_blocks - BUDGET_BLOCKS, first_block)
        is_head = tl.arange(0, PADDED_GROUP) < GROUP
        rows = (token * KV_HEADS + kv_head) * GROUP + tl.arange(0, PADDED_GROUP)
        dims = tl.arange(0, PADDED_DIM)[None, :]
        is_dim = dims < HEAD_DIM
        q = tl.load(queries + rows[:, None] * HEAD_DIM + dims, is_head[:, None] & is_dim, 0.0)

        peak = tl.full((PADDED_GROUP,), _NO_SCORE, tl.float32)
        mass = tl.zeros((PADDED_GROUP,), tl.float32)
        total = tl.zeros((PADDED_GROUP, PADDED_DIM), tl.float32)
        for first_place in range(span * SPAN_TOKENS, end_place, TILE):
            places = first_place + tl.arange(0, TILE)
            indices = places // BLOCK_TOKENS
            is_selected = indices < selected_count
            blocks = tl.load(selected + token * BUDGET_BLOCKS + indices, is_selected, 0)
            blocks = tl.where(is_selected, blocks, skipped_blocks + indices)
            key_positions = blocks * BLOCK_TOKENS + places % BLOCK_TOKENS
            # Other entries may be stale, and a NaN there would survive a weight of zero.
            is_key = (places < end_place) & (key_positions >= first_key)
            key_pages = tl.load(block_table + key_positions // _PAGE_TOKENS, is_key, 0).to(tl.int64)
            key_rows = (key_pages * 2 * KV_HEADS + kv_head) * _PAGE_TOKENS + key_positions % _PAGE_TOKENS
            entries = pages + key_rows[:, None] * HEAD_DIM + dims
            is_entry = is_key[:, None] & is_dim
            scores = tl.dot(q, tl.trans(tl.load(entries, is_entry, 0.0))) * score_scale
            scores = tl.where(is_key[None, :], scores, -float("inf"))
            new_peak = tl.maximum(peak, tl.max(scores, 1))
            weights = tl.exp2(scores - new_peak[:, None])
            old_scale = tl.exp2(peak - new_peak)
            mass = mass * old_scale + tl.sum(weights, 1)
            values = tl.load(entries + KV_HEADS * _PAGE_TOKENS * HEAD_DIM, is_entry, 0.0)
            total = tl.dot(weights.to(values.dtype), values, total * old_scale[:, None])
            peak = new_peak

        part = parts + (rows * SPANS + span) * (HEAD_DIM + _PART_EXTRA_WORDS)
        tl.store(part[:, None] + dims, total, is_head[:, None] & is_dim)
        tl.store(part + HEAD_DIM, peak, is_head)
        tl.store(part + HEAD_DIM + 1, mass, is_head)


@triton.jit(do_not_specialize=["padding_slot"])
def _merge_block_parts(
    parts,
    slots,
    positions,
    first_keys,
    out,
    padding_slot,
    HEADS: tl.constexpr,
    PADDED_SPANS: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    BLOCK_TOKENS: tl.constexpr,
    BUDGET_BLOCKS: tl.constexpr,
    SPAN_TOKENS: tl.constexpr,
    SPANS: tl.constexpr,
):
    token = tl.program_id(0)
    row = token * HEADS + tl.program_id(1)
    position = tl.load(positions + token).to(tl.int32)
    first_key = tl.load(first_keys + token).to(tl.int32)
    listed_count = _count_listed(tl.load(slots + token), position, first_key, padding_slot, BLOCK_TOKENS, BUDGET_BLOCKS)
    spans = tl.arange(0, PADDED_SPANS)
    is_span = spans * SPAN_TOKENS < listed_count
    dims = tl.arange(0, PADDED_DIM)
    part = parts + (row * SPANS + spans) * (HEAD_DIM + _PART_EXTRA_WORDS)
    peaks = tl.load(part + HEAD_DIM, is_span, _NO_SCORE)
    scales = tl.exp2(peaks - tl.max(peaks))
    mass = tl.sum(tl.load(part + HEAD_DIM + 1, is_span, 0.0) * scales)
    totals = tl.load(part[:, None] + dims[None, :], is_span[:, None] & (dims[None, :] < HEAD_DIM), 0.0)
    # Padding sees no key. With zeros, all its tokens go to the same few experts.
    attended = tl.sum(totals * scales[:, None], 0) / tl.where(mass == 0, 1.0, mass)
    tl.store(out + row * HEAD_DIM + dims, attended.to(out.dtype.element_ty), dims < HEAD_DIM)


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def attend(
    queries: Tensor,
    config: IndexerConfig,
    selected: Tensor,
    pages: Tensor,
    addresses: Addresses,
    first_keys: Tensor,
    scale: float,
    scratch: Tensor,
) -> Tensor:
    """Map `queries` [tokens, heads, head_dim] to [tokens, heads * head_dim], which is zero for any padding.

    `selected` comes from `block_selection.select`. A token skips the positions before its `first_keys`. The tokens take
    turns at the `scratch` memory, which holds their parts.
    """
    token_count, heads, head_dim = queries.shape
    kv_heads = pages.shape[2]
    block_tables, slots, positions = addresses
    padding_slot = len(block_tables) - 1
    tile_tokens = count_tile_rows(head_dim)
    span_tokens = tile_tokens * triton.cdiv(config.budget_tokens, _SPANS_PER_BUDGET * tile_tokens)
    span_count = triton.cdiv(config.budget_tokens + config.block_tokens - 1, span_tokens)
    sizes = {
        "HEAD_DIM": head_dim,
        "PADDED_DIM": max(16, triton.next_power_of_2(head_dim)),
        "BLOCK_TOKENS": config.block_tokens,
        "BUDGET_BLOCKS": config.budget_blocks,
        "SPAN_TOKENS": span_tokens,
        "SPANS": span_count,
    }
    part_words = head_dim + _PART_EXTRA_WORDS.value
    tokens_per_turn = len(scratch) // (heads * span_count * part_words) // 16 * 16  # so that slices stay aligned
    out = queries.new_empty((token_count, heads * head_dim))
    for first_token in range(0, token_count, tokens_per_turn):
        turn = slice(first_token, first_token + tokens_per_turn)
        turn_tokens = len(queries[turn])
        launch(
            _attend_to_blocks,
            (turn_tokens, kv_heads, span_count),
            *(by_token[turn] for by_token in (queries, slots, positions, first_keys, selected)),
            pages,
            block_tables,
            scratch,
            scale * math.log2(math.e),
            padding_slot,
            block_tables.shape[1],
            KV_HEADS=kv_heads,
            GROUP=heads // kv_heads,
            PADDED_GROUP=max(16, triton.next_power_of_2(heads // kv_heads)),
            TILE=tile_tokens,
            **sizes,
            num_warps=4,
            num_stages=2,
        )
        launch(
            _merge_block_parts,
            (turn_tokens, heads),
            scratch,
            *(by_token[turn] for by_token in (slots, positions, first_keys, out)),
            padding_slot,
            HEADS=heads,
            PADDED_SPANS=triton.next_power_of_2(span_count),
            **sizes,
            num_warps=4,
        )
    return out
