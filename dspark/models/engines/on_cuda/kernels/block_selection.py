"""The indexer of sparse attention: it stores index keys, scores the blocks, and selects each token's best ones.

`config.IndexerConfig` has the formulas, and `index_pages` the layout of the pages. A block's score depends
only on its key and on the token's queries. The selection compares integers, and so has no order to keep.

A token's *candidates* are its complete blocks, from the one with its first key on. Only a drafter leaves out keys.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.config import IndexerConfig
from dspark.models.engines.on_cuda import attention_plan
from dspark.models.engines.on_cuda.index_pages import Addresses, IndexPages
from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from dspark.models.engines.on_torch.sparse_attention import BlockIndexer

SELECTED_SCORES_PER_STEP = 2048
_PAGE_TOKENS = tl.constexpr(PAGE_TOKENS)
_TILE_TOKENS = tl.constexpr(16)
"""The most tokens of one request that are scored together, and so share the reading of its block keys."""


@triton.jit
def _locate_keys(block_table, indices, dims, is_key, KEYS_PER_PAGE: tl.constexpr, HEAD_DIM: tl.constexpr):
    """Return the offsets in their pages of the raw keys or block keys with these `indices` in a slot."""
    HALF: tl.constexpr = HEAD_DIM // 2
    pages = tl.load(block_table + indices // KEYS_PER_PAGE, is_key, 0).to(tl.int64)
    return ((pages * 2 + dims // HALF) * KEYS_PER_PAGE + indices % KEYS_PER_PAGE) * HALF + dims % HALF


@triton.jit
def _norm_and_rotate(
    own, partners, gain, cos, sin, dims, partner_dims, eps, HEAD_DIM: tl.constexpr, ROTATED_DIMS: tl.constexpr
):
    """Transform rows of `own`, whose `partners` are the values that RoPE pairs them with."""
    is_rotated = dims < ROTATED_DIMS
    inverse_rms = tl.rsqrt(tl.sum(own * own, 1)[:, None] / HEAD_DIM + eps)
    own = own * inverse_rms * tl.load(gain + dims, dims < HEAD_DIM, 0.0).to(tl.float32)
    partners = partners * inverse_rms * tl.load(gain + partner_dims, is_rotated, 0.0).to(tl.float32)
    cosines = tl.load(cos + dims, is_rotated, 0.0).to(tl.float32)
    sines = tl.load(sin + dims, is_rotated, 0.0).to(tl.float32)
    return tl.where(is_rotated, own * cosines + partners * sines, own)


@triton.jit
def _average_raw_keys(
    new_key,
    raw_pages,
    block_table,
    own_slot,
    token,
    position,
    dims,
    is_dim,
    HEADS: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    BLOCK_TOKENS: tl.constexpr,
):
    """Return the mean of the block that ends at a token. Keys of this pass may not have reached their pages yet."""
    total = tl.load(new_key + dims, is_dim, 0.0).to(tl.float32)
    for distance in tl.static_range(1, BLOCK_TOKENS):
        is_in_pass = tl.load(own_slot - distance, token >= distance, -1) == tl.load(own_slot)
        new_dims = tl.where(is_in_pass, HEAD_DIM, 0)
        new = tl.load(new_key - distance * (HEADS + 1) * HEAD_DIM + dims, is_dim & (dims < new_dims), 0.0)
        offsets = _locate_keys(block_table, position - distance, dims, position >= distance, _PAGE_TOKENS, HEAD_DIM)
        stored = tl.load(raw_pages + offsets, is_dim & (dims >= new_dims), 0.0)
        total += tl.where(dims < new_dims, new.to(tl.float32), stored.to(tl.float32))
    return total / BLOCK_TOKENS


@triton.jit(do_not_specialize=["last_rotary_position", "pages_per_slot"])
def _store_index_keys(
    projected,
    queries,
    raw_pages,
    block_pages,
    block_tables,
    slots,
    positions,
    cos,
    sin,
    query_gain,
    key_gain,
    eps,
    last_rotary_position,
    pages_per_slot,
    HEADS: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_HEADS: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    ROTATED_DIMS: tl.constexpr,
    BLOCK_TOKENS: tl.constexpr,
):
    token = tl.program_id(0).to(tl.int64)
    position = tl.load(positions + token)
    block_table = block_tables + tl.load(slots + token) * pages_per_slot
    heads = tl.arange(0, PADDED_HEADS)[:, None]
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_dim = dims < HEAD_DIM
    is_rotated = dims < ROTATED_DIMS
    partner_dims = tl.where(dims < ROTATED_DIMS // 2, dims + ROTATED_DIMS // 2, dims - ROTATED_DIMS // 2)

    head_starts = projected + (token * (HEADS + 1) + heads) * HEAD_DIM
    own = tl.load(head_starts + dims, (heads < HEADS) & is_dim, 0.0).to(tl.float32)
    partners = tl.load(head_starts + partner_dims, (heads < HEADS) & is_rotated, 0.0).to(tl.float32)
    angles = tl.minimum(position, last_rotary_position) * ROTATED_DIMS
    rotated = _norm_and_rotate(
        own, partners, query_gain, cos + angles, sin + angles, dims, partner_dims, eps, HEAD_DIM, ROTATED_DIMS
    )
    query_offsets = (token * HEADS + heads) * HEAD_DIM + dims
    tl.store(queries + query_offsets, rotated.to(queries.dtype.element_ty), (heads < HEADS) & is_dim)

    new_key = projected + (token * (HEADS + 1) + HEADS) * HEAD_DIM
    raw_offsets = _locate_keys(block_table, position, dims, position >= 0, _PAGE_TOKENS, HEAD_DIM)
    tl.store(raw_pages + raw_offsets, tl.load(new_key + dims, is_dim), is_dim)

    if (position + 1) % BLOCK_TOKENS == 0:
        own_slot = slots + token
        mean = _average_raw_keys(
            new_key, raw_pages, block_table, own_slot, token, position, dims, is_dim, HEADS, HEAD_DIM, BLOCK_TOKENS
        )
        partner_mean = _average_raw_keys(
            new_key,
            raw_pages,
            block_table,
            own_slot,
            token,
            position,
            partner_dims,
            is_rotated,
            HEADS,
            HEAD_DIM,
            BLOCK_TOKENS,
        )
        first = tl.minimum(position + 1 - BLOCK_TOKENS, last_rotary_position) * ROTATED_DIMS
        key = _norm_and_rotate(
            mean, partner_mean, key_gain, cos + first, sin + first, dims, partner_dims, eps, HEAD_DIM, ROTATED_DIMS
        )
        block = position // BLOCK_TOKENS
        block_offsets = _locate_keys(block_table, block, dims, block >= 0, _PAGE_TOKENS // BLOCK_TOKENS, HEAD_DIM)
        tl.store(block_pages + block_offsets, key.to(block_pages.dtype.element_ty), is_dim)


@triton.jit(do_not_specialize=["token_count", "pages_per_slot"])
def _score_blocks(
    queries,
    block_pages,
    block_tables,
    slots,
    positions,
    first_keys,
    scores,
    score_stride,
    token_count,
    pages_per_slot,
    HEADS: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    BLOCK_TOKENS: tl.constexpr,
    BUDGET_BLOCKS: tl.constexpr,
    TILE_BLOCKS: tl.constexpr,
):
    """Score the candidates of a tile of tokens. Only the programs of a tile's first token have work."""
    first_token = tl.program_id(0)
    slot = tl.load(slots + first_token)
    if tl.load(slots + first_token - 1, first_token % _TILE_TOKENS != 0, -1) != slot:
        tokens = first_token + tl.arange(0, _TILE_TOKENS)
        is_token = tokens < tl.minimum((first_token // _TILE_TOKENS + 1) * _TILE_TOKENS, token_count)
        is_token &= tl.load(slots + tokens, is_token, -1) == slot
        first_blocks = tl.load(first_keys + tokens, is_token, 0).to(tl.int32) // BLOCK_TOKENS
        end_blocks = (tl.load(positions + tokens, is_token, 0).to(tl.int32) + 1) // BLOCK_TOKENS
        has_choice = end_blocks - first_blocks > BUDGET_BLOCKS
        start_block = tl.min(tl.where(has_choice, first_blocks, 1 << 30)) + tl.program_id(1) * TILE_BLOCKS
        end_block = tl.max(tl.where(has_choice, end_blocks, 0))
        block_table = block_tables + slot * pages_per_slot
        dims = tl.arange(0, PADDED_DIM)[None, :]
        is_dim = dims < HEAD_DIM
        for first_block in range(start_block, end_block, tl.num_programs(1) * TILE_BLOCKS):
            blocks = first_block + tl.arange(0, TILE_BLOCKS)
            is_block = blocks < end_block
            offsets = _locate_keys(
                block_table, blocks[:, None], dims, is_block[:, None], _PAGE_TOKENS // BLOCK_TOKENS, HEAD_DIM
            )
            keys = tl.load(block_pages + offsets, is_block[:, None] & is_dim, 0.0)
            total = tl.zeros((_TILE_TOKENS, TILE_BLOCKS), tl.float32)
            for head in range(HEADS):
                query_offsets = (tokens[:, None] * HEADS + head) * HEAD_DIM + dims
                q = tl.load(queries + query_offsets, is_token[:, None] & is_dim, 0.0)
                total += tl.maximum(tl.dot(q, tl.trans(keys)), 0.0)
            score_offsets = tokens[:, None] * score_stride + blocks[None, :]
            tl.store(scores + score_offsets, total, is_token[:, None] & is_block[None, :])


@triton.jit
def _load_ranks(token_scores, blocks, block_count):
    """Return integers in the order of the scores, which are not negative. Beyond `block_count`, they are -1."""
    bits = tl.load(token_scores + blocks, blocks < block_count, 0.0).to(tl.int32, bitcast=True)
    return tl.where(blocks < block_count, bits & 0x7FFFFFFF, -1)


@triton.jit
def _select_blocks(
    scores,
    positions,
    first_keys,
    selected,
    score_stride,
    BLOCK_TOKENS: tl.constexpr,
    BUDGET_BLOCKS: tl.constexpr,
    STEP: tl.constexpr,
):
    """List a token's best candidates in ascending order, if it has more than the budget."""
    token = tl.program_id(0)
    start_block = tl.load(first_keys + token).to(tl.int32) // BLOCK_TOKENS
    block_count = (tl.load(positions + token).to(tl.int32) + 1) // BLOCK_TOKENS - start_block
    if block_count > BUDGET_BLOCKS:
        token_scores = scores + token * score_stride + start_block
        # Raise a threshold bit by bit, until just the budget reaches it, or it is the score of a tie.
        threshold = tl.zeros((), tl.int32)
        bit = tl.full((), 1 << 30, tl.int32)
        reaching_count = block_count
        exceeding_count = tl.zeros((), tl.int32)
        while (bit > 0) & (reaching_count > BUDGET_BLOCKS):
            counts = tl.zeros((STEP,), tl.int32)
            for first_block in range(0, block_count, STEP):
                ranks = _load_ranks(token_scores, first_block + tl.arange(0, STEP), block_count)
                counts += (ranks >= threshold + bit).to(tl.int32)
            count = tl.sum(counts)
            is_enough = count >= BUDGET_BLOCKS
            threshold = tl.where(is_enough, threshold + bit, threshold)
            reaching_count = tl.where(is_enough, count, reaching_count)
            # After the last bit, the last threshold that was too high is the one just above the tie.
            exceeding_count = tl.where(is_enough, exceeding_count, count)
            bit >>= 1

        listed_count = tl.zeros((), tl.int32)
        tie_count = tl.zeros((), tl.int32)
        for first_block in range(0, block_count, STEP):
            blocks = first_block + tl.arange(0, STEP)
            ranks = _load_ranks(token_scores, blocks, block_count)
            ties = (ranks == threshold).to(tl.int32)
            wins_tie = (ranks == threshold) & (tie_count + tl.cumsum(ties, 0) <= BUDGET_BLOCKS - exceeding_count)
            is_selected = (ranks > threshold) | wins_tie
            places = listed_count + tl.cumsum(is_selected.to(tl.int32), 0) - 1
            tl.store(selected + token * BUDGET_BLOCKS + places, start_block + blocks, is_selected)
            listed_count += tl.sum(is_selected.to(tl.int32))
            tie_count += tl.sum(ties)


def _size_heads(config: IndexerConfig) -> dict[str, int]:
    padded_dim = max(16, triton.next_power_of_2(config.head_dim))
    return {"HEADS": config.heads, "HEAD_DIM": config.head_dim, "PADDED_DIM": padded_dim}


@torch.overrides.wrap_torch_function(lambda projected, *others: (projected,))
def store_keys(projected: Tensor, indexer: BlockIndexer, pages: IndexPages, addresses: Addresses) -> Tensor:
    """Store the raw keys of `projected`, and the keys of the blocks that they complete. Return the queries."""
    config = indexer.config
    rope = indexer.rope
    queries = projected.new_empty((len(projected), config.heads, config.head_dim))
    block_tables, _, _ = addresses
    launch(
        _store_index_keys,
        (len(projected),),
        projected,
        queries,
        *pages,
        *addresses,
        rope.cos,
        rope.sin,
        indexer.query_norm.weight,
        indexer.key_norm.weight,
        indexer.key_norm.eps,
        len(rope.cos) - 1,
        block_tables.shape[1],
        **_size_heads(config),
        PADDED_HEADS=triton.next_power_of_2(config.heads),
        ROTATED_DIMS=rope.cos.shape[1],
        BLOCK_TOKENS=config.block_tokens,
        num_warps=4,
    )
    return queries


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def select(
    queries: Tensor, config: IndexerConfig, pages: Tensor, addresses: Addresses, first_keys: Tensor, scratch: Tensor
) -> Tensor:
    """Return each token's best blocks, as [tokens, budget]. A row is undefined if all its candidates fit the budget.

    `pages` has the block keys. The tokens take turns at the `scratch` memory, which holds their scores.
    """
    block_tables, slots, positions = addresses
    pages_per_slot = block_tables.shape[1]
    # Triton compiles a kernel anew unless sizes and offsets are multiples of 16.
    score_stride = 16 * triton.cdiv(pages_per_slot * PAGE_TOKENS // config.block_tokens, 16)
    tokens_per_turn = len(scratch) // score_stride // 16 * 16
    selected = queries.new_empty((len(queries), config.budget_blocks), dtype=torch.int32)
    sizes = {"BLOCK_TOKENS": config.block_tokens, "BUDGET_BLOCKS": config.budget_blocks}
    tile_blocks = attention_plan.count_tile_rows(config.head_dim)
    for first_token in range(0, len(queries), tokens_per_turn):
        turn = slice(first_token, first_token + tokens_per_turn)
        token_count = len(queries[turn])
        # A graph's grid is fixed, so each program takes as many tiles of blocks as there are for it.
        programs_per_tile = triton.cdiv(attention_plan.PROGRAM_COUNT, triton.cdiv(token_count, _TILE_TOKENS.value))
        launch(
            _score_blocks,
            (token_count, min(programs_per_tile, triton.cdiv(score_stride, tile_blocks))),
            queries[turn],
            pages,
            block_tables,
            slots[turn],
            positions[turn],
            first_keys[turn],
            scratch,
            score_stride,
            token_count,
            pages_per_slot,
            **_size_heads(config),
            **sizes,
            TILE_BLOCKS=tile_blocks,
            num_warps=4,
            num_stages=2,
        )
        arguments = positions[turn], first_keys[turn], selected[turn], score_stride
        launch(_select_blocks, (token_count,), scratch, *arguments, **sizes, STEP=SELECTED_SCORES_PER_STEP, num_warps=8)
    return selected
