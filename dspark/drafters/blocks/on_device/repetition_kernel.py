"""The Triton kernel of `repetition`, with one program for each request."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch

_TRIGRAM_PRIORITY = tl.constexpr(1 << 30)
"""A match's priority is the position of its next token, plus this for a 3-gram."""


@triton.jit
def _load_query_token(text, position):
    """Return a token of the n-gram that is looked up. An unknown one gets a value that matches nothing."""
    token = tl.load(text + position, position >= 0, -1)
    return tl.where(token < 0, -3, token)


@triton.jit(do_not_specialize=["index", "block_rows", "text_length", "vocab_size", "first_logit", "logit_count"])
def _add_bonus(
    logits,
    slots,
    positions,
    previous,
    texts,
    bonuses,
    logit_indices,
    forced_tokens,
    index,
    block_rows,
    text_length,
    vocab_size,
    first_logit,
    logit_count,
    SEARCHED_TOKENS: tl.constexpr,
):
    request = tl.program_id(0).to(tl.int64)
    slot = tl.load(slots + request * block_rows)
    anchor_position = tl.load(positions + request * block_rows).to(tl.int32)
    text = texts + slot * text_length
    last_position = anchor_position + index
    last_token = tl.load(previous + request)
    second_last_token = _load_query_token(text, last_position - 1)
    third_last_token = _load_query_token(text, last_position - 2)

    # The candidates are the committed tokens. What precedes them is never `last_position`.
    first_position = tl.maximum(anchor_position + 1 - SEARCHED_TOKENS, 0)
    candidates = first_position + tl.arange(0, SEARCHED_TOKENS)
    has_bigram = (candidates >= first_position + 2) & (candidates <= anchor_position)
    has_bigram &= tl.load(text + candidates, has_bigram, -1) >= 0
    has_bigram &= tl.load(text + candidates - 1, has_bigram, -2) == last_token
    has_bigram &= tl.load(text + candidates - 2, has_bigram, -2) == second_last_token
    has_trigram = has_bigram & (candidates >= first_position + 3)
    has_trigram &= tl.load(text + candidates - 3, has_trigram, -2) == third_last_token
    priority = tl.max(tl.where(has_trigram, candidates + _TRIGRAM_PRIORITY, tl.where(has_bigram, candidates, 0)))

    position = priority % _TRIGRAM_PRIORITY
    token = tl.load(text + position, position != last_position, 0) + tl.where(position == last_position, last_token, 0)
    has_token = (priority > 0) & (token < vocab_size)
    logit_index = tl.load(logit_indices + token, has_token, -1)
    column = logit_index - first_logit
    is_trigram = priority >= _TRIGRAM_PRIORITY
    bonus = tl.load(bonuses + slot * 4 + tl.where(is_trigram, 3, 2))
    has_logit = (column >= 0) & (column < logit_count)
    logit = logits + request * logit_count + column
    tl.store(logit, (tl.load(logit, has_logit, 0.0).to(tl.float32) + bonus).to(logits.dtype.element_ty), has_logit)
    tl.store(forced_tokens + request, tl.where(is_trigram & has_token & (logit_index < 0), token, -1))
    tl.store(text + last_position, last_token)


@torch.overrides.wrap_torch_function(lambda logits, *others: (logits,))
def add_bonus(
    logits: Tensor,
    slots: Tensor,
    positions: Tensor,
    previous: Tensor,
    index: int,
    tables: tuple[Tensor, Tensor, Tensor, int],
    searched_tokens: int,
) -> Tensor:
    """Launch the kernel. `RepetitionBonus.add` describes the arguments, which are all contiguous."""
    forced_tokens = torch.empty_like(previous)
    texts, bonuses, logit_indices, first_logit = tables
    sizes = positions.shape[1], texts.shape[1], len(logit_indices), first_logit, logits.shape[1]
    arguments = logits, slots, positions, previous, texts, bonuses, logit_indices, forced_tokens, index, *sizes
    launch(_add_bonus, (len(logits),), *arguments, SEARCHED_TOKENS=searched_tokens, num_warps=8)
    return forced_tokens
