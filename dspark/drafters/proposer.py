"""The interface of a drafter on a GPU, which vLLM calls a proposer. It runs in the target's round, or in a worker.

A *chain* is one request's drafts. It follows the *anchor*, which is the last committed token. The drafter's KV entries
are the last of `PagedKVCache.networks`. In the round, they follow the target's block tables. So they are written for
every request, also while it takes no drafts, since a later request may share its pages.

Nothing here can change a text. A drafter's errors only cost acceptance.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache

type Draw = Callable[[Tensor, int, Tensor | None], Tensor]
"""Draws one draft for each request, from its logits [requests, draft vocabulary] at an index of the chain.

The last argument may force a token for each request, or has -1. The result has the target's token ids.
"""


class Text(NamedTuple):
    """The tokens of a slot, of which the target has computed the first `computed`."""

    slot: int
    tokens: Sequence[int]
    computed: int


class Proposer(Protocol):
    """A drafter on a GPU. A CUDA graph can capture `propose` and `write_context`."""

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

    def propose(self, padded_count: int, depth: int, draw: Draw) -> list[Tensor]:
        """Return the drafts [padded_count] of each index of the staged chains."""

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        """Write the entries for the tokens of a target's pass. Those of rejected drafts are overwritten later."""

    def keep(self, slot: int, length: int) -> None:
        """Note that the entries which `propose` has written for the slot are valid up to `length`."""

    def catch_up(self, texts: Sequence[Text]) -> None:
        """Write the entries of the computed tokens that still lack them."""
