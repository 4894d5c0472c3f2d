"""Norms and rotates the projected heads of each token, and writes its keys and values to their page of the KV cache."""

from typing import NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS

_PAGE_TOKENS = tl.constexpr(PAGE_TOKENS)
_HEADS_PER_PROGRAM = tl.constexpr(8)


class HeadNorms(NamedTuple):
    """The RMS norms of each head. Queries and keys both have a gain, or neither. Values never have one."""

    query_gain: Tensor | None
    key_gain: Tensor | None
    eps: float
    includes_values: bool = False


@triton.jit
def _load_gains(query_gain, key_gain, dims, is_dim, is_query):
    query_gains = tl.load(query_gain + dims, is_dim, 0.0).to(tl.float32)
    return tl.where(is_query, query_gains, tl.load(key_gain + dims, is_dim, 0.0).to(tl.float32))


@triton.jit(do_not_specialize=["pages_per_slot"])
def _rotate_and_store(
    qkv,
    queries,
    pages,
    block_tables,
    slots,
    positions,
    cos,
    sin,
    query_gain,
    key_gain,
    eps,
    query_scale,
    pages_per_slot,
    HEADS: tl.constexpr,
    KV_HEADS: tl.constexpr,
    HEAD_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    ROTATED_DIMS: tl.constexpr,
    HAS_NORM: tl.constexpr,
    HAS_VALUE_NORM: tl.constexpr,
    PROJECTED_HEADS: tl.constexpr,
):
    token = tl.program_id(0).to(tl.int64)
    heads = tl.program_id(1) * _HEADS_PER_PROGRAM + tl.arange(0, _HEADS_PER_PROGRAM)[:, None]
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_dim = dims < HEAD_DIM
    is_element = (heads < HEADS + 2 * KV_HEADS) & is_dim
    is_query = heads < HEADS
    # RoPE pairs each dimension of the first half with one of the second.
    is_rotated = dims < ROTATED_DIMS
    partner_dims = tl.where(dims < ROTATED_DIMS // 2, dims + ROTATED_DIMS // 2, dims - ROTATED_DIMS // 2)

    # Without a value projection, the values are the keys before their norm.
    projected_heads = tl.where(heads < PROJECTED_HEADS, heads, heads - KV_HEADS)
    head_starts = qkv + (token * PROJECTED_HEADS + projected_heads) * HEAD_DIM
    projected = tl.load(head_starts + dims, is_element, 0.0).to(tl.float32)
    own = projected
    partners = tl.load(head_starts + partner_dims, is_element & is_rotated, 0.0).to(tl.float32)
    if HAS_NORM:
        inverse_rms = tl.rsqrt(tl.sum(own * own, 1)[:, None] / HEAD_DIM + eps)
        own *= inverse_rms
        partners *= inverse_rms
        if HAS_VALUE_NORM:
            projected *= inverse_rms
        if query_gain is not None:
            own *= _load_gains(query_gain, key_gain, dims, is_dim, is_query)
            partners *= _load_gains(query_gain, key_gain, partner_dims, is_rotated, is_query)
    if ROTATED_DIMS > 0:
        cosines = tl.load(cos + token * ROTATED_DIMS + dims, is_rotated, 0.0).to(tl.float32)
        sines = tl.load(sin + token * ROTATED_DIMS + dims, is_rotated, 0.0).to(tl.float32)
        own = tl.where(is_rotated, own * cosines + partners * sines, own)

    query_offsets = (token * HEADS + heads) * HEAD_DIM + dims
    tl.store(queries + query_offsets, (own * query_scale).to(queries.dtype.element_ty), is_query & is_dim)

    # In a page, as in `qkv`, the heads of values follow those of keys.
    position = tl.load(positions + token)
    page = tl.load(block_tables + tl.load(slots + token) * pages_per_slot + position // _PAGE_TOKENS).to(tl.int64)
    entry_offsets = ((page * 2 * KV_HEADS + heads - HEADS) * _PAGE_TOKENS + position % _PAGE_TOKENS) * HEAD_DIM + dims
    entries = tl.where(heads < HEADS + KV_HEADS, own, projected)
    tl.store(pages + entry_offsets, entries.to(pages.dtype.element_ty), is_element & (heads >= HEADS))


@torch.overrides.wrap_torch_function(lambda qkv, *others: (qkv,))
def rotate_and_store(
    qkv: Tensor,
    pages: Tensor,
    addresses: tuple[Tensor, Tensor, Tensor],
    angles: tuple[Tensor, Tensor] | None,
    norm: HeadNorms | None,
    heads: int,
    query_scale: float,
) -> Tensor:
    """Store the keys and values of `qkv` [tokens, all heads, head_dim] in one layer's `pages`, and return the queries.

    The first `heads` are the queries, and there may be no others. `addresses` are the block tables, and each token's
    slot and position. `angles` come from `RopeTable.at`.
    """
    token_count, projected_heads, head_dim = qkv.shape
    kv_heads = pages.shape[2] if projected_heads > heads else 0
    queries = qkv.new_empty((token_count, heads, head_dim))
    block_tables, _, _ = addresses
    launch(
        _rotate_and_store,
        (token_count, triton.cdiv(heads + 2 * kv_heads, _HEADS_PER_PROGRAM.value)),
        qkv,
        queries,
        pages,
        *addresses,
        *(angles or (None, None)),
        *((norm.query_gain, norm.key_gain, norm.eps) if norm else (None, None, 0.0)),
        float(query_scale),
        block_tables.shape[1],
        HEADS=heads,
        KV_HEADS=kv_heads,
        HEAD_DIM=head_dim,
        PADDED_DIM=triton.next_power_of_2(head_dim),
        ROTATED_DIMS=angles[0].shape[-1] if angles else 0,
        HAS_NORM=norm is not None,
        HAS_VALUE_NORM=norm is not None and norm.includes_values,
        PROJECTED_HEADS=projected_heads,
        num_warps=4,
    )
    return queries
