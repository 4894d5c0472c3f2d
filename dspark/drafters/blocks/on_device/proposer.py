"""A block drafter's `Proposer`, for the target's round and for a worker. `drafters.proposer` describes the methods.

One pass over a *block*, which is the anchor and mask tokens, gives the base logits of all drafts. Small heads then
condition each draft's logits on the token before it.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from dspark.drafters.blocks.on_device.repetition import RepetitionBonus
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.proposer import Draw, Text, list_anchors
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.models.engines.on_cuda.sizes import pad_count


class BlockProposer[Network: TorchBlockNetwork[Any]](ABC):
    """A `Proposer` for a block drafter's `network`, whose logits stand for the target's `draft_ids`.

    A subclass keeps the contexts, and stages `_batch` with `_staged_rows` tokens for each request, the anchor first.
    """

    kv_shapes: Sequence[KvShape] = ()
    _batch: PagedBatch
    _staged_rows = 1

    def __init__(self, network: Network, draft_ids: Tensor, bonus: RepetitionBonus | None) -> None:
        self.draft_ids: Tensor | None = draft_ids
        self._network = network
        self._bonus = bonus

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        self._cache = cache
        if self._bonus is not None:
            self._bonus.attach(cache)

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        if self._bonus is not None:
            self._bonus.add_request(text.slot, text.tokens, is_nearly_greedy=is_nearly_greedy)

    @abstractmethod
    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None: ...

    def settle(self, anchors: PendingAnchors, padded_count: int) -> None:
        self._batch.settle(anchors, padded_count * self._staged_rows)

    @abstractmethod
    def _run_blocks(self, padded_count: int) -> tuple[PagedTokens, Tensor]:
        """Return the staged tokens, and the hidden states [requests, block size, d] of their blocks."""

    @abstractmethod
    def _store_context(self, tokens: PagedTokens, taps: Tensor) -> None: ...

    def propose(self, padded_count: int, depth: int, draw: Draw) -> list[Tensor]:
        network = self._network
        tokens, hidden = self._run_blocks(padded_count)
        ids, positions, slots = (rows.view(padded_count, -1) for rows in (tokens.ids, tokens.positions, tokens.slots))
        # By index and then by request, so that the logits of one index are contiguous.
        hidden = self._hidden = hidden[:, :depth].transpose(0, 1).contiguous()
        base_logits = network.base_logits(hidden)
        chain = self._chain = [ids[:, 0].contiguous()]
        state = None
        for index in range(depth):
            logits, state = network.condition_on_previous(base_logits[index], hidden[index], chain[-1], state)
            forced_tokens = self._bonus.add(logits, slots, positions, chain[-1], index) if self._bonus else None
            chain.append(draw(logits, index, forced_tokens))
        return chain[1:]

    def list_head_inputs(self, indices: slice) -> tuple[Tensor, list[Tensor]]:
        """Return the hidden states of the drafts at these indices, and the tokens before them. Call this in `draw`."""
        return self._hidden[indices], self._chain[indices]

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        self._store_context(tokens, taps.to(self._network.dtype))
        if self._bonus is not None:
            self._bonus.record(tokens)

    def keep(self, slot: int, length: int) -> None:  # noqa: B027
        """Do nothing, since only `write_context` writes entries that stay."""

    def catch_up(self, texts: Sequence[Text]) -> None:  # noqa: B027
        """Do nothing, since `write_context` leaves no token out."""


class OwnCacheProposer(BlockProposer[TorchBlockNetwork[Any]]):
    """The proposer of a network that keeps its contexts itself, as DeepSeek-V4's does. Only a worker can run it."""

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        super().attach(cache, max_pass_tokens)
        self._memory = self._network.new_memory(cache.padding_slot + 1, cache.length)
        self._batch = PagedBatch([], pad_count(cache.padding_slot), cache.device)

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        super().add_request(text, is_nearly_greedy=is_nearly_greedy)
        self._network.clear(self._memory, text.slot)

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        self._batch.stage(self._cache, list_anchors(texts), padded_count)

    def _run_blocks(self, padded_count: int) -> tuple[PagedTokens, Tensor]:
        anchors = self._batch.read(padded_count)
        hidden = self._network.blocks(self._memory, anchors.slots, anchors.positions, anchors.ids, self._cache.length)
        return anchors, hidden

    def _store_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        self._network.write_context(self._memory, taps, tokens.slots, tokens.positions)
