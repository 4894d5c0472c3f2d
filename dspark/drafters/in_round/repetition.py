"""The logit bonus of a block drafter for the token that followed the last n-gram earlier in the text.

The rules are those of `blocks.drafter`. A 3-gram match beats a 2-gram match, and of equal ones the latest wins. After a
3-gram match, a token outside the draft vocabulary is *forced*: it is drafted with probability 1.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.drafters.blocks.history import MAX_NGRAM, TokenHistory
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS
from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS

SEARCHED_TOKENS = 4096
"""The number of a text's last tokens that are searched."""


class RepetitionBonus:
    """The texts of all slots of `cache` on the device, and the bonus that they give."""

    def __init__(self, cache: PagedKVCache, draft_ids: Tensor, vocab_size: int, uses_kernels: bool) -> None:
        slot_count = cache.padding_slot + 1
        self._texts = draft_ids.new_zeros(slot_count, cache.length + LOOKAHEAD_TOKENS)
        self._bonuses = torch.zeros(slot_count, MAX_NGRAM + 1, device=cache.device)
        """Each slot's bonus, by the length of the match."""
        self._logit_indices = draft_ids.new_full((vocab_size,), -1)
        self._logit_indices[draft_ids] = torch.arange(len(draft_ids), device=cache.device)
        self._add_bonus = _add_bonus_on_host
        if uses_kernels:
            from dspark.drafters.in_round.repetition_kernel import add_bonus

            self._add_bonus = add_bonus

    def add_request(self, slot: int, tokens: Sequence[int], *, is_nearly_greedy: bool) -> None:
        bonuses = GREEDY_REPETITION_BIAS if is_nearly_greedy else SAMPLED_REPETITION_BIAS
        self._bonuses[slot].copy_(torch.tensor([bonuses.get(length, 0.0) for length in range(MAX_NGRAM + 1)]))
        self._texts[slot, : len(tokens)].copy_(torch.tensor(tokens))

    def record(self, tokens: PagedTokens) -> None:
        """Write the tokens of a target's pass into their texts."""
        self._texts[tokens.slots, tokens.positions] = tokens.ids

    def add(self, logits: Tensor, slots: Tensor, positions: Tensor, previous: Tensor, index: int) -> Tensor:
        """Add the bonus to the contiguous `logits` of the draft at `index`. Return the forced tokens, or -1.

        `slots` and `positions` [requests, block rows] begin with the anchor's. `previous` has the token before the
        draft, which is written into the text.
        """
        tables = self._texts, self._bonuses, self._logit_indices
        forced_tokens: Tensor = self._add_bonus(logits, slots, positions, previous, index, tables, SEARCHED_TOKENS)
        return forced_tokens


@torch.overrides.wrap_torch_function(lambda logits, *others: (logits,))
def _add_bonus_on_host(
    logits: Tensor,
    slots: Tensor,
    positions: Tensor,
    previous: Tensor,
    index: int,
    tables: tuple[Tensor, Tensor, Tensor],
    searched_tokens: int,
) -> Tensor:
    """Do what `repetition_kernel.add_bonus` does, with the CPU drafter's index of n-grams."""
    texts, bonuses, logit_indices = tables
    forced_tokens = torch.full_like(previous, -1)
    for request, (slot, anchor_position) in enumerate(zip(slots[:, 0].tolist(), positions[:, 0].tolist(), strict=True)):
        texts[slot, anchor_position + index] = previous[request]
        text = texts[slot, max(0, anchor_position + 1 - searched_tokens) : anchor_position + index + 1].tolist()
        history = TokenHistory()
        history.record(0, text[: len(text) - index])
        if (match := history.continuation(text)) is None:
            continue
        token, length = match
        if logit_indices[token] >= 0:
            logits[request, logit_indices[token]] += bonuses[slot, length]
        elif length == MAX_NGRAM:
            forced_tokens[request] = token
    return forced_tokens
