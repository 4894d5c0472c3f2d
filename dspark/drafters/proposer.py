"""The interface of a drafter on a GPU, which vLLM calls a proposer. It runs in the target's round, or in a worker.

A *chain* is one request's drafts. It follows the anchor. The drafter's KV entries are the last of
`PagedKVCache.networks`. In the round, they follow the target's block tables. So they are written for every request,
also while it takes no drafts, since a later request may share its pages.

Nothing here can change a text. A drafter's errors only cost acceptance.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np
from torch import Tensor

from dspark.models.engines.on_cuda.paged_batch import PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.pending_anchors import PENDING_ANCHOR, PendingAnchors

type Draw = Callable[[Tensor, int, Tensor | None], Tensor]
"""Draws one draft for each request, from its logits [requests, draft vocabulary] at an index of the chain.

The last argument may force a token for each request, or has -1. The result has the target's token ids.
"""


class Text(NamedTuple):
    """The tokens of a slot, of which the target has computed the first `computed`."""

    slot: int
    tokens: Sequence[int]
    computed: int
    pending_drafts: int | None = None
    """The drafts of a round in flight, or None without one. That round adds some of them, and then the anchor."""

    @property
    def anchor(self) -> int:
        return self.tokens[-1] if self.pending_drafts is None else PENDING_ANCHOR


def reserve_chains(cache: PagedKVCache, texts: Sequence[Text], token_count: int) -> SegmentArrays:
    """Reserve `token_count` positions from each text's anchor on, and return the anchors as segments."""
    for text in texts:
        cache.reserve(text.slot, text.computed, text.computed + (text.pending_drafts or 0) + token_count)
    return list_anchors(texts)


def list_anchors(texts: Sequence[Text]) -> SegmentArrays:
    """Return a segment for each text that has only its anchor."""
    rows = [(text.slot, text.computed, text.anchor, text.pending_drafts or 0) for text in texts]
    slots, positions, anchors, pending_drafts = np.array(rows, np.int64).reshape(-1, 4).T
    return SegmentArrays(slots, positions, np.ones_like(slots), anchors, pending_drafts=pending_drafts)


class Proposer(Protocol):
    """A drafter on a GPU. A CUDA graph can capture `settle`, `propose` and `write_context`."""

    kv_shapes: Sequence[KvShape]
    tap_layers: Sequence[int]
    """The target's layers whose hidden states (*taps*) it reads. Without any, `write_context` is not called."""
    draft_ids: Tensor | None
    """The target's token id of each logit, or None if they are the leading ids."""

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        """Allocate the buffers for this cache, and compile the kernels."""

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        """Take a request whose computed tokens came from the prefix cache, with the drafter's entries."""

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        """Upload what `propose` needs to continue these texts by `depth` drafts. Each ends with its anchor."""

    def settle(self, anchors: PendingAnchors, padded_count: int) -> None:
        """Apply the results of the round in flight to the staged texts, which all have `pending_drafts`."""

    def propose(self, padded_count: int, depth: int, draw: Draw) -> list[Tensor]:
        """Return the drafts [padded_count] of each index of the staged chains."""

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        """Write the entries for the tokens of a target's pass. Those of rejected drafts are overwritten later."""

    def keep(self, slot: int, length: int) -> None:
        """Note that the entries which `propose` has written for the slot are valid up to `length`."""

    def catch_up(self, texts: Sequence[Text]) -> None:
        """Write the entries of the computed tokens that still lack them."""
