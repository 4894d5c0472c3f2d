"""The GPU side of a block drafter, which computes all draft positions of a request (a block) in one forward pass.

`predict_first` writes the target's new hidden states (taps) into the KV cache, runs that pass, and gives the logits of
the first draft. `predict_next` gives the logits of each further draft, for which only the small heads run. Both add a
logit bonus for the token that prompt lookup finds, by the rules of `blocks.drafter`.

Both work on the whole batch in fixed `RoundBuffers`, so they can be captured as CUDA graphs. `block_drafter` fills
those buffers with one *record* per request, and one *context row* per newly committed token.

A *slot* is one request's part of the KV cache. A draft's *confidence* is the estimated chance that it is accepted.
"""

import math
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.blocks import drafter as rules
from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.history import MAX_NGRAM
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS
from dspark.drafters.kind import GpuRoundShape
from dspark.drafters.round_buffers import MAX_REQUESTS, RoundBuffers

MAX_SEARCHED_TOKENS = 4096
"""The number of a text's last tokens that prompt lookup searches."""
SLOT, CONTEXT_LENGTH, ANCHOR, NEARLY_GREEDY, UPLOADED_ROWS, TEXT = range(6)
"""The int64 columns of a request's record.

ANCHOR is its last committed token. UPLOADED_ROWS is the number of context rows in the whole upload. The columns from
TEXT on hold the end of the text, including the anchor.
"""
ROW_SLOT, ROW_POSITION, ROW_TAPS = range(3)
"""The int64 columns of a context row. From ROW_TAPS on, each holds four bf16 values."""
MIN_UPLOAD_TOKENS = 256
"""The minimum capacity of an upload, in tokens of a prompt."""


class _Tables(NamedTuple):
    logit_indices: Tensor
    """The index of each target token's logit, or -1. The last entry stands for all ids beyond the vocabulary."""
    bonuses: Tensor
    """The repetition bonus, indexed by whether the request is nearly greedy and by the length of the match."""


class BlockSteps:
    """The steps of a block drafter's round on a GPU.

    `network` is this rank's shard. One extra slot takes the batch's padding. Prompt lookup searches the last
    `searched_tokens` of each text, so 0 turns its bonus off.
    """

    eager_reason: str | None = None
    """Why the steps must run without CUDA graphs, or None if they can be captured."""

    def __init__(
        self,
        network: TorchBlockNetwork[Any],
        unsharded_sizes: BlockSizes,
        draft_ids: NDArray[np.int32],
        slots: int,
        length: int,
        searched_tokens: int,
    ) -> None:
        self.unsharded_sizes = unsharded_sizes
        self.padding_slot = slots
        self.searched_tokens = searched_tokens
        self._network = network
        self._kv_cache = network.new_memory(slots + 1, length)
        rows = max(MIN_UPLOAD_TOKENS, self.max_context_rows(min(slots, MAX_REQUESTS)))
        self.buffers = RoundBuffers(
            network.device,
            slots,
            unsharded_sizes.block_size,
            unsharded_sizes.draft_vocab_size,
            request_words=TEXT + searched_tokens,
            rows=rows,
            row_words=ROW_TAPS + math.ceil(unsharded_sizes.tap_width / 4),
        )
        logit_indices = np.full(unsharded_sizes.vocab_size + 1, -1)
        logit_indices[draft_ids] = np.arange(len(draft_ids))
        bonuses = [
            [bias.get(n, 0.0) for n in range(MAX_NGRAM + 1)]
            for bias in (SAMPLED_REPETITION_BIAS, GREEDY_REPETITION_BIAS)
        ]
        self._tables = _Tables(*(torch.tensor(table, device=network.device) for table in (logit_indices, bonuses)))
        self._saved: dict[str, Tensor] = {}  # what one step of a round keeps for the next

    def max_context_rows(self, batch: int) -> int:
        """Return the most context rows that a round writes: each request's last anchor and accepted drafts."""
        return batch * (self.unsharded_sizes.block_size + 1)

    def upload(self, batch: int, rows: int) -> None:
        self.buffers.upload(batch, rows)

    def clear(self, slot: int) -> None:
        self._network.clear(self._kv_cache, slot)

    def write(self, count: int) -> None:
        """Write the first `count` uploaded context rows into the KV cache, outside a round."""
        rows = self.buffers.rows[:count]
        self._write(rows, rows[:, ROW_SLOT])

    def predict_first(self, shape: GpuRoundShape) -> None:
        """Write the round's context rows into the KV cache, run the forward pass, and predict the first draft."""
        network = self._network
        _, records = self.buffers.records(shape.batch)
        rows = self.buffers.rows[: self.max_context_rows(shape.batch)]
        is_new = torch.arange(len(rows), device=network.device) < records[:1, UPLOADED_ROWS]
        self._write(rows, torch.where(is_new, rows[:, ROW_SLOT], self.padding_slot))
        hidden = network.blocks(
            self._kv_cache, records[:, SLOT], records[:, CONTEXT_LENGTH], records[:, ANCHOR], shape.span
        )
        base_logits = self._save("base", network.base_logits(hidden))
        hidden = self._save("hidden", hidden)
        recent_tokens = records[:, -MAX_NGRAM:]
        # An unknown token is -1 in the text. It becomes -2 in the query, so that two unknown tokens do not match.
        recent_tokens = recent_tokens.where(recent_tokens >= 0, -2)
        anchors = records[:, ANCHOR]
        self._predict(shape, base_logits[:, 0], hidden[:, 0], anchors, state=None, recent_tokens=recent_tokens)

    def predict_next(self, shape: GpuRoundShape) -> None:
        """Predict the draft at `buffers.position`, from the saved pass and the tokens that were just sampled."""
        saved = {name: rows[: shape.batch] for name, rows in self._saved.items()}
        base, hidden = (saved[name].index_select(1, self.buffers.position)[:, 0] for name in ("base", "hidden"))
        previous_tokens = self.buffers.previous[: shape.batch]
        recent_tokens = torch.cat([saved["recent"][:, 1:], previous_tokens[:, None]], dim=1)
        self._predict(shape, base, hidden, previous_tokens, saved.get("state"), recent_tokens)

    def _write(self, rows: Tensor, slots: Tensor) -> None:
        taps = rows[:, ROW_TAPS:].view(torch.bfloat16)[:, : self.unsharded_sizes.tap_width]
        # The other columns leave the taps at an alignment that the fast matmul kernels do not accept.
        taps = taps.to(self._network.dtype).contiguous()
        self._network.write_context(self._kv_cache, taps, slots, rows[:, ROW_POSITION])

    def _save(self, name: str, values: Tensor) -> Tensor:
        """Keep `values` at a fixed address for the next step. The first warm-up allocates, once the shape is known."""
        if name not in self._saved:
            self._saved[name] = values.new_zeros(self.buffers.batches[-1], *values.shape[1:])
        return self._saved[name][: len(values)].copy_(values)

    def _predict(
        self,
        shape: GpuRoundShape,
        base_logits: Tensor,
        hidden: Tensor,
        previous_tokens: Tensor,
        state: Tensor | None,
        recent_tokens: Tensor,
    ) -> None:
        """Write one position's logits and confidences into the buffers.

        `state` is that of a recurrent Markov head. `recent_tokens` holds each request's last tokens, drafts included.
        """
        buffers = self.buffers
        _, records = self.buffers.records(shape.batch)
        logits, state = self._network.condition_on_previous(base_logits, hidden, previous_tokens, state)
        if state is not None:
            self._save("state", state)
        self._save("recent", recent_tokens)
        logits = logits.float()
        forced_tokens = buffers.forced_tokens[: shape.batch]
        if self.searched_tokens:
            lookup_tokens, match_lengths = _look_up_ngrams(records[:, TEXT:], recent_tokens)
            logit_indices = self._tables.logit_indices[lookup_tokens.clamp(max=self.unsharded_sizes.vocab_size)]
            logits = self._add_bonuses(
                logits, logit_indices, self._tables.bonuses[records[:, NEARLY_GREEDY], match_lengths]
            )
            # After a 3-gram match, a token outside the draft vocabulary is forced: drafted with probability 1.
            has_no_logit = (logit_indices < 0) & (lookup_tokens < self.unsharded_sizes.vocab_size)
            forced_tokens.copy_(lookup_tokens.where((match_lengths == MAX_NGRAM) & has_no_logit, -1))
        logits = buffers.logits[: shape.batch].copy_(self._gather_logits(logits, shape))
        if (head_logits := self._network.confidence_logits(hidden, previous_tokens)) is not None:
            top_logit, second_logit = logits.topk(2).values.unbind(1)
            greedy_confidence_logits = (
                rules.GREEDY_OFFSET
                + rules.GREEDY_HEAD_WEIGHT * head_logits.float()
                + rules.GREEDY_LEAD_WEIGHT * (top_logit - second_logit).log1p()
            )
            confidence_logits = greedy_confidence_logits.where(records[:, NEARLY_GREEDY] > 0, head_logits)
            buffers.confidence_logits[: shape.batch].copy_(
                confidence_logits.where(forced_tokens < 0, rules.FORCED_CONFIDENCE_LOGIT)
            )

    def _add_bonuses(self, logits: Tensor, logit_indices: Tensor, bonuses: Tensor) -> Tensor:
        """Add each request's bonus to its logit at `logit_indices`, if this rank computes that logit."""
        clamped = logit_indices.clamp(0, logits.shape[1] - 1)
        in_shard_mask = clamped == logit_indices
        return logits.scatter_add(1, clamped[:, None], (bonuses * in_shard_mask)[:, None])

    def _gather_logits(self, logits: Tensor, shape: GpuRoundShape) -> Tensor:
        """Return the logits of the whole draft vocabulary. `ShardedSteps` overrides this for tensor parallelism."""
        return logits


def _look_up_ngrams(texts: Tensor, recent_tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return each text's `TokenHistory.continuation`: the next token, and the match's length, or 0 for no match."""
    next_tokens = texts[:, MAX_NGRAM:]
    first_token_matches, *later_token_matches = (
        texts[:, :-1].unfold(1, MAX_NGRAM, 1) == recent_tokens[:, None]
    ).unbind(2)
    count = next_tokens.shape[1]
    # A later match outranks an earlier one, and any 3-gram match outranks all 2-gram matches.
    priority = torch.arange(1, count + 1, device=texts.device) + count * first_token_matches
    best_priority, index = (priority * (later_token_matches[0] & later_token_matches[1] & (next_tokens >= 0))).max(1)
    tokens = next_tokens.gather(1, index[:, None])[:, 0].clamp(min=0)
    bigram_mask = best_priority > 0
    trigram_mask = best_priority > count
    return tokens, 2 * bigram_mask + trigram_mask
