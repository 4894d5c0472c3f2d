"""An MTP head inside the round. `drafters.proposer` describes the methods.

The head's input at a position is that position's token, and the hidden state of the position before it. So no entry
depends on a later token, and a page suits every request that shares it. Position 0 has no such input, and no token
attends to it. The one entry after a prefix hit gets zeros as its hidden state, since the prefix cache keeps none.

In the context, the hidden states are the target's (*taps*). Along a chain they are the head's own, and `write_context`
later overwrites those entries. A ring buffer keeps each slot's last taps, since the next round continues after
whichever token was accepted last.

A head with several residual streams has sparse attention. Its blocks begin at position 0, as they do in llama.cpp.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.drafters.in_round.shortlist_head import ShortlistHead
from dspark.drafters.mtp.on_torch import HeadLayers, StreamHeadLayers
from dspark.drafters.proposer import Draw, Text, reserve_chains
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.index_pages import IndexPages, list_index_shapes
from dspark.models.engines.on_cuda.paged_attention import KeyRange, LayerPages, PagedAttention, PagedOperators
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.paged_sparse_attention import PagedSelector
from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.models.engines.on_cuda.sizes import MTP_KEPT_TAPS, pad_count
from dspark.models.engines.on_torch.hyper_layer import PassInputs
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.segments import FINAL_NORM


class MtpProposer:
    """A `Proposer` for the head `layers`, whose attention has the target's sizes.

    A draft attends to the last `draft_window` positions, or to all if that is None.
    """

    tap_layers: Sequence[int] = (FINAL_NORM,)
    draft_ids: Tensor | None = None

    def __init__(
        self,
        config: DecoderConfig,
        layers: HeadLayers | StreamHeadLayers,
        lm_head: Linear | ShortlistHead,
        rope: RopeTable,
        operators: PagedOperators,
        draft_window: int | None,
    ) -> None:
        index_shapes = list_index_shapes(config.indexer, layers=1)
        self.kv_shapes: Sequence[KvShape] = [KvShape(1, config.kv_heads, config.head_dim), *index_shapes]
        self._config = config
        self._layers = layers
        self._lm_head = lm_head
        self._rope = rope
        self._operators = operators
        self._draft_window = draft_window or 0

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        config = self._config
        self._cache = cache
        self._anchors = self._new_batch(pad_count(cache.padding_slot))
        self._kept_taps = self._rope.cos.new_zeros(cache.padding_slot + 1, MTP_KEPT_TAPS, config.residual_width)
        if isinstance(self._lm_head, ShortlistHead):
            self._lm_head.attach(cache.padding_slot)
        if self._operators.uses_kernels:
            trial.compile_sizes(self._run_on_padding)

    def _new_batch(self, max_tokens: int) -> PagedBatch:
        config = self._config
        return PagedBatch([HeadSizes(config.heads, config.kv_heads, config.head_dim)], max_tokens, self._cache.device)

    def _run_on_padding(self, token_count: int) -> None:
        batch = self._new_batch(token_count)
        batch.stage(self._cache, SegmentArrays.of([]), token_count)
        tokens = batch.read(token_count)
        hidden = self._advance(tokens, self._read_previous_taps(tokens))
        self._compute_logits(hidden[: self._anchors.max_tokens], tokens.slots[: self._anchors.max_tokens])

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        """Forget the taps and the shortlist of the slot's last request."""
        self._kept_taps[text.slot].zero_()
        if isinstance(self._lm_head, ShortlistHead):
            self._lm_head.add_request(text.slot)

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        segments = reserve_chains(self._cache, texts, depth)
        self._anchors.stage(self._cache, segments, padded_count, lookahead_tokens=depth - 1, window=self._draft_window)
        if isinstance(self._lm_head, ShortlistHead):
            self._lm_head.stage(texts)

    def settle(self, anchors: PendingAnchors, padded_count: int) -> None:
        self._anchors.settle(anchors, padded_count)

    def propose(self, padded_count: int, depth: int, draw: Draw) -> list[Tensor]:
        tokens = self._anchors.read(padded_count)
        hidden = self._read_previous_taps(tokens)
        chain: list[Tensor] = []
        for index in range(depth):
            if chain:
                tokens = tokens._replace(ids=chain[-1], positions=tokens.positions + 1)
            hidden = self._advance(tokens, hidden)
            chain.append(draw(self._compute_logits(hidden, tokens.slots), index, None))
        return chain

    def _compute_logits(self, hidden: Tensor, slots: Tensor) -> Tensor:
        head_input = self._layers.mixer(hidden) if isinstance(self._layers, StreamHeadLayers) else hidden
        if isinstance(self._lm_head, ShortlistHead):
            return self._lm_head(head_input, slots)
        return self._lm_head(head_input)

    def _advance(self, tokens: PagedTokens, previous_hidden: Tensor) -> Tensor:
        """Return the head's hidden states for tokens that each continue a text."""
        positions = tokens.positions
        window = self._draft_window
        first_keys = (positions - (window - 1)).clamp_(min=1) if window else torch.ones_like(positions)
        attention = self._make_attention(tokens, (first_keys, positions))
        x = self._layers.join(tokens.ids, previous_hidden)
        if isinstance(self._layers, StreamHeadLayers):
            return self._layers.layer(x, self._make_pass_inputs(attention))[0]
        return self._layers.norm(self._layers.layer(x, self._rope.at(tokens.positions), attention, None))

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        taps = taps.to(self._kept_taps.dtype)
        slots = tokens.slots
        follows_own_token = torch.zeros_like(slots, dtype=torch.bool)
        follows_own_token[1:] = slots[1:] == slots[:-1]
        hidden = torch.where(follows_own_token[:, None], taps.roll(1, 0), self._read_previous_taps(tokens))
        # Only the entries matter, so each token attends to itself alone.
        attention = self._make_attention(tokens, (tokens.positions, tokens.positions))
        x = self._layers.join(tokens.ids, hidden)
        if isinstance(self._layers, StreamHeadLayers):
            self._layers.layer.add_attention(x, self._make_pass_inputs(attention))
        else:
            self._layers.layer.add_attention(x, self._rope.at(tokens.positions), attention)

        # Of two tokens with one place in the ring buffer, the earlier goes to the slot of the padding.
        keeping_slots = slots.clone()
        is_overwritten = slots[MTP_KEPT_TAPS:] == slots[:-MTP_KEPT_TAPS]
        keeping_slots[:-MTP_KEPT_TAPS].masked_fill_(is_overwritten, self._cache.padding_slot)
        self._kept_taps[keeping_slots, tokens.positions % MTP_KEPT_TAPS] = taps

    def keep(self, slot: int, length: int) -> None:
        """Do nothing, since only `write_context` writes entries that stay."""

    def catch_up(self, texts: Sequence[Text]) -> None:
        """Do nothing, since `write_context` leaves no token out."""

    def _read_previous_taps(self, tokens: PagedTokens) -> Tensor:
        return self._kept_taps[tokens.slots, (tokens.positions - 1) % MTP_KEPT_TAPS]

    def _make_attention(self, tokens: PagedTokens, keys: KeyRange) -> PagedAttention:
        pages = LayerPages(self._cache.networks[-len(self.kv_shapes)][0])
        return PagedAttention(self._operators, self._cache, tokens, lambda layer: pages, lambda layer: keys)

    def _make_pass_inputs(self, attention: PagedAttention) -> PassInputs:
        pages = IndexPages(*(network[0] for network in self._cache.networks[-2:]))
        select_blocks = PagedSelector(self._operators, attention, lambda layer: pages)
        return PassInputs(self._rope.at(attention.tokens.positions), select_blocks)
