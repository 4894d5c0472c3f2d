"""The pages of the index keys of Qwen4's sparse attention.

An indexer has a *raw key* for each position, and a *block key* for each complete block (`config.IndexerConfig`). The
cache holds each kind as if it were the keys and values of one head, so that it is shared, saved and restored with them:

- A raw key has one half where a position's key would be, and the other half where its value would be.
- A block key is halved likewise, and each half is spread over the positions of its block.
"""

from typing import NamedTuple

from torch import Tensor

from dspark.models.config import IndexerConfig
from dspark.models.engines.on_cuda.paged_cache import KvShape

type Addresses = tuple[Tensor, Tensor, Tensor]
"""The block tables, and each token's slot and position."""


class IndexPages(NamedTuple):
    """The pages of one layer's raw keys and block keys."""

    raw: Tensor
    blocks: Tensor


def list_index_shapes(config: IndexerConfig | None, layers: int) -> list[KvShape]:
    """Return the shapes in the cache of the `IndexPages` of this many attention layers."""
    if config is None:
        return []
    half_dim = config.head_dim // 2
    return [KvShape(layers, 1, half_dim), KvShape(layers, 1, half_dim // config.block_tokens)]
