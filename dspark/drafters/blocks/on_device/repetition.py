"""The logit bonus of a block drafter for the token that followed the last n-gram earlier in the text.

The rules are those of `blocks.drafter`. A 3-gram match beats a 2-gram match, and of equal ones the latest wins. After a
3-gram match, a token outside the draft vocabulary is *forced*: it is drafted with probability 1. No match has an
`UNKNOWN` token.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.history import MAX_NGRAM, UNKNOWN
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS, pad_count

SEARCHED_TOKENS = 4096
"""The number of a text's last tokens that are searched."""
_BONUSES = np.array(
    [
        [bias.get(length, 0.0) for length in range(MAX_NGRAM + 1)]
        for bias in (SAMPLED_REPETITION_BIAS, GREEDY_REPETITION_BIAS)
    ],
    np.float32,
)
"""The bonus, by whether the request is nearly greedy and by the length of the match."""


class BonusTables(NamedTuple):
    """What a search reads. `texts` and `bonuses` have a row for each slot."""

    texts: Tensor
    bonuses: Tensor
    """The bonus, by the length of the match."""
    logit_indices: Tensor
    """The index of each target token's logit in the whole draft vocabulary, or -1."""
    first_logit: int
    """The index of the first logit that this tensor-parallel rank computes."""


class RepetitionBonus:
    """The bonus inside the target's round, where every token reaches the device, and the texts stay there."""

    def __init__(self, draft_ids: Tensor, vocab_size: int, uses_kernels: bool, first_logit: int = 0) -> None:
        self._logit_indices = draft_ids.new_full((vocab_size,), -1)
        self._logit_indices[draft_ids] = torch.arange(len(draft_ids), device=draft_ids.device)
        self._first_logit = first_logit
        self._add_bonus: Callable[..., Tensor] = _add_bonus_on_torch
        if uses_kernels:
            from dspark.drafters.blocks.on_device.repetition_kernel import add_bonus

            self._add_bonus = add_bonus

    def attach(self, cache: PagedKVCache) -> None:
        """Allocate the texts for the slots of this cache."""
        slot_count = cache.padding_slot + 1
        texts = self._logit_indices.new_zeros(slot_count, cache.length + LOOKAHEAD_TOKENS)
        bonuses = torch.zeros(slot_count, MAX_NGRAM + 1, device=cache.device)
        self._tables = BonusTables(texts, bonuses, self._logit_indices, self._first_logit)

    def add_request(self, slot: int, tokens: Sequence[int], *, is_nearly_greedy: bool) -> None:
        self._tables.bonuses[slot].copy_(torch.from_numpy(_BONUSES[int(is_nearly_greedy)]))
        self._tables.texts[slot, : len(tokens)].copy_(torch.tensor(tokens))

    def record(self, tokens: PagedTokens) -> None:
        """Write the tokens of a target's pass into their texts."""
        self._tables.texts[tokens.slots, tokens.positions] = tokens.ids

    def add(self, logits: Tensor, slots: Tensor, positions: Tensor, previous: Tensor, index: int) -> Tensor:
        """Add the bonus to the contiguous `logits` of the draft at `index`. Return the forced tokens, or -1.

        `slots` and `positions` [requests, block rows] begin with the anchor's. `previous` has the token before the
        draft, which is written into the text.
        """
        return self._add_bonus(logits, slots, positions, previous, index, self._tables, SEARCHED_TOKENS)


class StagedRepetitionBonus(RepetitionBonus):
    """The bonus in a worker, whose contexts may hold less than the text. Each round uploads the ends of its texts."""

    def attach(self, cache: PagedKVCache) -> None:
        max_requests = pad_count(cache.padding_slot)
        self.text_tokens = min(SEARCHED_TOKENS, cache.length + MAX_NGRAM)
        self._texts = MirroredTable(max_requests, self.text_tokens + LOOKAHEAD_TOKENS, cache.device)
        self._bonuses = MirroredTable(max_requests, MAX_NGRAM + 1, cache.device, torch.float32)
        self._tables = BonusTables(
            self._texts.on_device, self._bonuses.on_device, self._logit_indices, self._first_logit
        )
        self._rows = torch.arange(max_requests, device=cache.device)[:, None]
        self._anchor_positions = torch.full_like(self._rows, self.text_tokens - 1)

    def add_request(self, slot: int, tokens: Sequence[int], *, is_nearly_greedy: bool) -> None:
        """Do nothing, since `stage` brings the texts."""

    def record(self, tokens: PagedTokens) -> None:
        """Do nothing, since `stage` brings the texts."""

    def stage(self, texts: NDArray[np.int64], are_nearly_greedy: NDArray[np.int64]) -> None:
        """Upload the last `text_tokens` of each request's text, which ends with its anchor."""
        self._texts.edit()[: len(texts), : self.text_tokens] = texts
        self._bonuses.edit()[: len(texts)] = _BONUSES[are_nearly_greedy]
        self._texts.upload(len(texts))
        self._bonuses.upload(len(texts))

    def add(self, logits: Tensor, slots: Tensor, positions: Tensor, previous: Tensor, index: int) -> Tensor:
        return super().add(logits, self._rows[: len(logits)], self._anchor_positions[: len(logits)], previous, index)


def _add_bonus_on_torch(
    logits: Tensor,
    slots: Tensor,
    positions: Tensor,
    previous: Tensor,
    index: int,
    tables: BonusTables,
    searched_tokens: int,
) -> Tensor:
    """Do what `repetition_kernel.add_bonus` does."""
    texts, bonuses, logit_indices, first_logit = tables
    slots = slots[:, :1]
    anchor_positions = positions[:, :1]
    texts[slots, anchor_positions + index] = previous[:, None]

    def read_before(ends: Tensor, count: int) -> Tensor:
        places = ends + torch.arange(-count, 0, device=texts.device)
        return texts[slots, places.clamp(min=0)].where(places >= 0, UNKNOWN)

    committed = read_before(anchor_positions + 1, min(searched_tokens, texts.shape[1]))
    tokens, match_lengths = _look_up(committed, read_before(anchor_positions + index + 1, MAX_NGRAM))
    is_in_vocabulary = tokens < len(logit_indices)
    draft_indices = logit_indices[tokens.where(is_in_vocabulary, 0)].where(is_in_vocabulary, -1)
    columns = (draft_indices - first_logit).clamp(0, logits.shape[1] - 1)
    own_bonuses = bonuses[slots, match_lengths].where(columns + first_logit == draft_indices, 0)
    logits.scatter_(1, columns, (logits.gather(1, columns) + own_bonuses).to(logits.dtype))
    return tokens.where((match_lengths == MAX_NGRAM) & is_in_vocabulary & (draft_indices < 0), -1)[:, 0]


def _look_up(texts: Tensor, last_tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return each text's `TokenHistory.continuation` as two columns: the token, and the match's length or 0."""
    trigrams = F.pad(texts[:, :-1], (MAX_NGRAM, 0), value=UNKNOWN).unfold(1, MAX_NGRAM, 1)  # those before each token
    first_matches, second_matches, third_matches = ((trigrams == last_tokens[:, None]) & (trigrams >= 0)).unbind(2)
    count = texts.shape[1]
    # A later match outranks an earlier one, and any 3-gram match outranks all 2-gram matches.
    priorities = torch.arange(1, count + 1, device=texts.device) + torch.where(first_matches, count, 0)
    priority, place = priorities.where(second_matches & third_matches & (texts >= 0), 0).max(1, keepdim=True)
    match_lengths = torch.where(priority > count, MAX_NGRAM, torch.where(priority > 0, 2, 0))
    return texts.gather(1, place).clamp(min=0), match_lengths
