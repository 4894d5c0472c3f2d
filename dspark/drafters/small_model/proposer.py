"""A draft model's `Proposer`, for the target's round and for a worker. `drafters.proposer` describes the methods.

Each draft takes one pass of the model. A pass has two tokens for each request: the newest, and the one before it. After
a round that accepted every draft, that one has no entries yet, and computing it always gives all passes one shape.

Passes for a request without drafts would only cost time. So its entries fall behind, and `catch_up` writes them at once
when it drafts again or ends, or before another request may share its pages.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.proposer import Draw, Text, reserve_chains
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.mirror import uploading_now
from dspark.models.engines.on_cuda.paged_batch import PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.pending_anchors import BEFORE_PENDING_ANCHOR, PendingAnchors
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS, pad_count
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.models.segments import Segment


class ModelProposer:
    """A `Proposer` for the draft model `decoder`, whose first `shared_vocab_size` token ids are the target's."""

    tap_layers: Sequence[int] = ()
    draft_ids: Tensor | None = None

    def __init__(self, decoder: PagedDecoder, shared_vocab_size: int) -> None:
        self.kv_shapes: Sequence[KvShape] = decoder.kv_shapes
        self._decoder = decoder
        self._shared_vocab_size = shared_vocab_size

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        self._cache = cache
        self._written = [0] * cache.padding_slot
        """The number of each slot's leading positions that have their entries."""
        self._chains = self._decoder.new_batch(2 * pad_count(cache.padding_slot))
        self._backlog = self._decoder.new_batch(max_pass_tokens)
        self._backlog_graphs = StepGraphs(cache.device)
        trial.compile_kernels(self._decoder)

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        self._written[text.slot] = text.computed

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        # Drafting for the round in flight has written all entries before this round's two tokens.
        self.catch_up([Text(text.slot, text.tokens, text.computed - 1) for text in texts if not text.pending_drafts])
        anchors = reserve_chains(self._cache, texts, depth)
        tokens_before = [text.tokens[-2] if text.pending_drafts is None else BEFORE_PENDING_ANCHOR for text in texts]
        ids = self._embeddable(np.column_stack([tokens_before, anchors.ids]).ravel())
        pairs = anchors._replace(starts=anchors.starts - 1, token_counts=np.full(len(texts), 2), ids=ids)
        self._chains.stage(self._cache, pairs, 2 * padded_count, lookahead_tokens=depth - 1)

    def settle(self, anchors: PendingAnchors, padded_count: int) -> None:
        self._chains.settle(anchors, 2 * padded_count)
        ids = self._chains.ids[: 2 * padded_count]
        ids.copy_(ids.where(ids < self._shared_vocab_size, 0))

    def propose(self, padded_count: int, depth: int, draw: Draw, drawn_count: Tensor | None = None) -> list[Tensor]:
        """Draw the staged chains, or with a `drawn_count` [1], their next part after that many drafts."""
        tokens = self._chains.read(2 * padded_count)
        if drawn_count is not None:
            tokens = tokens._replace(positions=tokens.positions + drawn_count)
        chain: list[Tensor] = []
        for index in range(depth):
            if chain:
                tokens = tokens._replace(ids=_shift_pairs(tokens.ids, chain[-1]), positions=tokens.positions + 1)
            hidden, _ = self._decoder.run(self._cache, tokens)
            logits, _ = self._decoder.network.head(hidden[1::2].clone())
            chain.append(draw(logits[:, : self._shared_vocab_size].contiguous(), index, None))
        if drawn_count is not None:
            self._chains.ids[: 2 * padded_count] = _shift_pairs(tokens.ids, chain[-1])
        return chain

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        raise AssertionError("a draft model reads no taps")

    def keep(self, slot: int, length: int) -> None:
        self._written[slot] = length

    def catch_up(self, texts: Sequence[Text]) -> None:
        segments: list[Segment] = []
        room_tokens = self._backlog.max_tokens
        for slot, tokens, computed, _ in texts:
            start = self._written[slot]
            while start < computed:
                end = min(computed, start + room_tokens)
                segments.append(Segment(slot, start, tokens[start:end]))
                room_tokens -= end - start
                start = end
                if not room_tokens:
                    self._compute(segments)
                    segments = []
                    room_tokens = self._backlog.max_tokens
        if segments:
            self._compute(segments)

    def _compute(self, segments: Sequence[Segment]) -> None:
        # No page is reserved. A shared one has the same tokens for all its slots, which all gain by these entries.
        arrays = SegmentArrays.of(segments)
        padded_count = pad_count(len(arrays.ids))
        with uploading_now():
            self._backlog.stage(self._cache, arrays._replace(ids=self._embeddable(arrays.ids)), padded_count)
        run_pass = partial(self._run_backlog, padded_count)
        if padded_count <= MAX_GRAPH_TOKENS and self._decoder.operators.can_capture:
            self._backlog_graphs.run_or_capture(padded_count, run_pass)
        else:
            run_pass()
        for segment in segments:
            self._written[segment.slot] = segment.start + len(segment.tokens)

    def _run_backlog(self, padded_count: int) -> None:
        self._decoder.run(self._cache, self._backlog.read(padded_count))

    def _embeddable(self, ids: Sequence[int] | np.ndarray) -> np.ndarray:
        """Return the ids with 0 in place of those that only the target has."""
        return np.where(np.asarray(ids) < self._shared_vocab_size, ids, 0)


def _shift_pairs(ids: Tensor, drafts: Tensor) -> Tensor:
    """Return each request's two tokens for the pass after the one with `ids`."""
    return torch.stack([ids[1::2], drafts], dim=1).flatten()
