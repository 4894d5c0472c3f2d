"""The Triton kernel of `repetition`, with one program for each request."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch

_TRIGRAM_PRIORITY = tl.constexpr(1 << 30)
"""A match's priority is the position of its next token, plus this for a 3-gram."""


@triton.jit(do_not_specialize=["index", "block_rows", "text_length", "draft_vocab_size"])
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
    draft_vocab_size,
    SEARCHED_TOKENS: tl.constexpr,
):
    request = tl.program_id(0).to(tl.int64)
    slot = tl.load(slots + request * block_rows)
    anchor_position = tl.load(positions + request * block_rows).to(tl.int32)
    text = texts + slot * text_length
    last_position = anchor_position + index
    last_token = tl.load(previous + request)
    second_last_token = tl.load(text + last_position - 1, last_position >= 1, -1)
    third_last_token = tl.load(text + last_position - 2, last_position >= 2, -1)

    # The candidates are the committed tokens. Only what precedes them is read, which is never `last_position`.
    first_position = tl.maximum(anchor_position + 1 - SEARCHED_TOKENS, 0)
    candidates = first_position + tl.arange(0, SEARCHED_TOKENS)
    has_bigram = (candidates >= first_position + 2) & (candidates <= anchor_position)
    has_bigram &= tl.load(text + candidates - 1, has_bigram, -2) == last_token
    has_bigram &= tl.load(text + candidates - 2, has_bigram, -2) == second_last_token
    has_trigram = has_bigram & (candidates >= first_position + 3)
    has_trigram &= tl.load(text + candidates - 3, has_trigram, -2) == third_last_token
    priority = tl.max(tl.where(has_trigram, candidates + _TRIGRAM_PRIORITY, tl.where(has_bigram, candidates, 0)))

    position = priority % _TRIGRAM_PRIORITY
    token = tl.load(text + position, position != last_position, 0) + tl.where(position == last_position, last_token, 0)
    logit_index = tl.load(logit_indices + token)
    is_trigram = priority >= _TRIGRAM_PRIORITY
    bonus = tl.load(bonuses + slot * 4 + tl.where(is_trigram, 3, 2))
    has_logit = (priority > 0) & (logit_index >= 0)
    logit = logits + request * draft_vocab_size + logit_index
    tl.store(logit, (tl.load(logit, has_logit, 0.0).to(tl.float32) + bonus).to(logits.dtype.element_ty), has_logit)
    tl.store(forced_tokens + request, tl.where(is_trigram & (logit_index < 0), token, -1))
    tl.store(text + last_position, last_token)


@torch.overrides.wrap_torch_function(lambda logits, *others: (logits,))
def add_bonus(
    logits: Tensor,
    slots: Tensor,
    positions: Tensor,
    previous: Tensor,
    index: int,
    tables: tuple[Tensor, Tensor, Tensor],
    searched_tokens: int,
) -> Tensor:
    """Launch the kernel. `RepetitionBonus.add` describes the arguments, which are all contiguous."""
    forced_tokens = torch.empty_like(previous)
    sizes = positions.shape[1], tables[0].shape[1], logits.shape[1]
    arguments = logits, slots, positions, previous, *tables, forced_tokens, index, *sizes
    launch(_add_bonus, (len(logits),), *arguments, SEARCHED_TOKENS=searched_tokens, num_warps=8)
    return forced_tokens
