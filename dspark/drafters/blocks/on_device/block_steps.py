"""What a device computes for a block drafter: the context's KV entries, blocks, and logits with the repetition bonus.

The rules are those of `blocks.drafter`, for all requests at once.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.blocks import drafter as rules
from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.history import LONGEST
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS
from dspark.drafters.kind import Shape
from dspark.drafters.round_buffers import MAX_REQUESTS, RoundBuffers

SEARCHED = 4096
"""The last tokens of a text, in which repetitions are sought."""
SLOT, END, ANCHOR, NEARLY_GREEDY, ROWS, TEXT = range(6)
"""The indices of the words in a request's record.

ROWS is the number of context tokens in the whole upload. From TEXT on lies the text, which ends with the anchor.
"""
ROW_SLOT, ROW_POSITION, ROW_TAPS = range(3)
"""Words of a context row; four values in bf16 share a word."""
MIN_UPLOAD_TOKENS = 256
"""The minimum capacity of an upload, in tokens of a prompt."""


class _Tables(NamedTuple):
    places: Tensor
    """Each token's place in the draft vocabulary, or -1; the last entry stands for all ids beyond the target's."""
    bonuses: Tensor
    """The repetition bonus, indexed by whether the request is nearly greedy and by the length of the match."""


class BlockSteps:
    """The steps of a block drafter's round on a GPU.

    `network` is this rank's shard, and `whole` has the sizes before sharding. One extra slot takes the padding. The
    last `searched` tokens of each text are searched for repetitions, so 0 turns the bonus off.
    """

    eager_because: str | None = None

    def __init__(
        self,
        network: TorchBlockNetwork[Any],
        whole: BlockSizes,
        draft_ids: NDArray[np.int32],
        slots: int,
        length: int,
        searched: int,
    ) -> None:
        self.whole = whole
        self.padding_slot = slots
        self.searched_tokens = searched
        self._network = network
        self._memory = network.new_memory(slots + 1, length)
        rows = max(MIN_UPLOAD_TOKENS, self.rows_of_round(min(slots, MAX_REQUESTS)))
        words = TEXT + searched, rows, ROW_TAPS + -(-whole.tap_width // 4)
        self.buffers = RoundBuffers(network.device, slots, whole.block_size, whole.draft_vocab_size, *words)
        places = np.full(whole.vocab_size + 1, -1)
        places[draft_ids] = np.arange(len(draft_ids))
        bonuses = [
            [bias.get(n, 0.0) for n in range(LONGEST + 1)] for bias in (SAMPLED_REPETITION_BIAS, GREEDY_REPETITION_BIAS)
        ]
        self._tables = _Tables(*(torch.tensor(table, device=network.device) for table in (places, bonuses)))
        self._kept: dict[str, Tensor] = {}

    def rows_of_round(self, batch: int) -> int:
        """The most context rows that a round writes: each request's last anchor and accepted drafts."""
        return batch * (self.whole.block_size + 1)

    def upload(self, batch: int, rows: int) -> None:
        self.buffers.upload(batch, rows)

    def clear(self, slot: int) -> None:
        self._network.clear(self._memory, slot)

    def write(self, count: int) -> None:
        """Take in the first `count` uploaded context rows, outside a round."""
        rows = self.buffers.rows[:count]
        self._write(rows, rows[:, ROW_SLOT])

    def first(self, shape: Shape) -> None:
        network = self._network
        _, records = self.buffers.records(shape.batch)
        rows = self.buffers.rows[: self.rows_of_round(shape.batch)]
        is_new = torch.arange(len(rows), device=network.device) < records[:1, ROWS]
        self._write(rows, torch.where(is_new, rows[:, ROW_SLOT], self.padding_slot))
        hidden = network.blocks(self._memory, records[:, SLOT], records[:, END], records[:, ANCHOR], shape.span)
        base = self._keep("base", network.base_logits(hidden))
        hidden = self._keep("hidden", hidden)
        recent = records[:, -LONGEST:]
        self._predict(shape, base[:, 0], hidden[:, 0], records[:, ANCHOR], None, recent.where(recent >= 0, -2))

    def next(self, shape: Shape) -> None:
        kept = {name: rows[: shape.batch] for name, rows in self._kept.items()}
        base, hidden = (kept[name].index_select(1, self.buffers.position)[:, 0] for name in ("base", "hidden"))
        previous = self.buffers.previous[: shape.batch]
        recent = torch.cat([kept["recent"][:, 1:], previous[:, None]], dim=1)
        self._predict(shape, base, hidden, previous, kept.get("state"), recent)

    def _write(self, rows: Tensor, slots: Tensor) -> None:
        taps = rows[:, ROW_TAPS:].view(torch.bfloat16)[:, : self.whole.tap_width]
        # Contiguous: the rows' other words leave the taps at addresses that fast products do not take.
        taps = taps.to(self._network.dtype).contiguous()
        self._network.write_context(self._memory, taps, slots, rows[:, ROW_POSITION])

    def _keep(self, name: str, values: Tensor) -> Tensor:
        """Keep `values` at a fixed address for the next step. The first warm-up allocates, once the shape is known."""
        if name not in self._kept:
            self._kept[name] = values.new_zeros(self.buffers.batches[-1], *values.shape[1:])
        return self._kept[name][: len(values)].copy_(values)

    def _predict(
        self, shape: Shape, base: Tensor, hidden: Tensor, previous: Tensor, state: Tensor | None, recent: Tensor
    ) -> None:
        """Write one position's logits and confidences into the buffers.

        `recent` holds the last tokens of each text and chain, where an unknown token matches nothing.
        """
        buffers = self.buffers
        _, records = self.buffers.records(shape.batch)
        logits, state = self._network.steer(base, hidden, previous, state)
        if state is not None:
            self._keep("state", state)
        self._keep("recent", recent)
        logits = logits.float()
        forced_tokens = buffers.forced_tokens[: shape.batch]
        if self.searched_tokens:
            repeated, matched = _repetitions(records[:, TEXT:], recent)
            places = self._tables.places[repeated.clamp(max=self.whole.vocab_size)]
            logits = self._favoured(logits, places, self._tables.bonuses[records[:, NEARLY_GREEDY], matched])
            is_lacking = (places < 0) & (repeated < self.whole.vocab_size)
            forced_tokens.copy_(repeated.where((matched == LONGEST) & is_lacking, -1))
        logits = buffers.logits[: shape.batch].copy_(self._of_all_ranks(logits, shape))
        if (head := self._network.confidence_logits(hidden, previous)) is not None:
            best, second = logits.topk(2).values.unbind(1)
            greedy_confidence_logits = (
                rules.GREEDY_OFFSET + rules.GREEDY_HEAD * head.float() + rules.GREEDY_LEAD * (best - second).log1p()
            )
            confidence_logits = greedy_confidence_logits.where(records[:, NEARLY_GREEDY] > 0, head)
            buffers.confidence_logits[: shape.batch].copy_(
                confidence_logits.where(forced_tokens < 0, rules.FORCED_CONFIDENCE_LOGIT)
            )

    def _favoured(self, logits: Tensor, places: Tensor, bonuses: Tensor) -> Tensor:
        """Add each request's bonus to its logit at `places`, if that lies in this shard."""
        nearest = places.clamp(0, logits.shape[1] - 1)
        in_shard_mask = nearest == places
        return logits.scatter_add(1, nearest[:, None], (bonuses * in_shard_mask)[:, None])

    def _of_all_ranks(self, logits: Tensor, shape: Shape) -> Tensor:
        return logits


def _repetitions(texts: Tensor, recent: Tensor) -> tuple[Tensor, Tensor]:
    """`TokenHistory.continuation` of each text: the token, and how many matched, which is 0 where none follows."""
    followers = texts[:, LONGEST:]
    earliest, *others = (texts[:, :-1].unfold(1, LONGEST, 1) == recent[:, None]).unbind(2)
    count = followers.shape[1]
    lateness = torch.arange(1, count + 1, device=texts.device) + count * earliest
    best, place = (lateness * (others[0] & others[1] & (followers >= 0))).max(1)
    tokens = followers.gather(1, place[:, None])[:, 0].clamp(min=0)
    bigram_mask = best > 0
    trigram_mask = best > count
    return tokens, 2 * bigram_mask + trigram_mask
