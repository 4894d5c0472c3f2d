"""From a loaded block network to what a worker's ranks run."""

from __future__ import annotations

from numpy.typing import ArrayLike

from dspark.drafter_kinds.blocks.drafter import BlockDrafter
from dspark.drafter_kinds.blocks.network import BlockNetwork
from dspark.drafter_kinds.blocks.sharded import ShardedNetwork
from dspark.drafter_kinds.kind import Drafter, Loading
from dspark.models.drafters.block_sizes import BlockSizes


def lead(network: BlockNetwork, whole: BlockSizes, draft_ids: ArrayLike, loading: Loading) -> Drafter:
    """The drafter of a worker's only rank, or of its leader. network: this rank's part of one of the sizes `whole`."""
    if loading.group is not None:
        network = ShardedNetwork(loading.group, network, whole)
    return BlockDrafter(network, draft_ids, loading.slots, loading.length, copy=loading.copy)


def follow(network: BlockNetwork, whole: BlockSizes, draft_ids: ArrayLike, loading: Loading) -> None:
    """Compute for the leader until it stops. Raises GroupBrokenError."""
    assert loading.group is not None
    ShardedNetwork(loading.group, network, whole).follow()
