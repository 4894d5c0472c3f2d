"""Wraps a loaded DSpark or DFlash network in the drafter class that suits the device and the tensor-parallel size.

These networks compute a *block* of drafts in one pass. Rank 0, the *leader*, calls `build_drafter` and samples the
drafts, and all other ranks call `follow`. *Phrases* are an optional corpus of answers whose n-grams improve the logits.
`draft_ids` has the target's token id for each of the drafter's logits.
"""

import logging
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from numpy.typing import NDArray

from dspark.drafters.blocks import phrases
from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.compiled import CompiledBlockDrafter
from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.network import BlockNetwork
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.sharded import ShardedNetwork
from dspark.drafters.kind import Drafter, LoadSettings
from dspark.models.files.weight_files import PHRASES

if TYPE_CHECKING:
    from dspark.drafters.blocks.on_device.block_rounds import BlockRounds
    from dspark.drafters.blocks.on_device.sharded_rounds import ShardedRounds

logger = logging.getLogger(__name__)


def build_drafter(
    network: BlockNetwork,
    unsharded_sizes: BlockSizes,
    draft_ids: NDArray[np.int32],
    loading: LoadSettings,
    directory: Path | None = None,
) -> Drafter:
    """Build the drafter of a worker's only rank, or of its leader.

    `network` is this rank's shard. `directory` is the checkpoint's folder, which may hold phrases.
    """
    phrase_index = None
    if directory and loading.favour_repetition:
        phrase_index = _load_phrases(directory, draft_ids, unsharded_sizes.vocab_size, loading)
    if loading.device != "cpu":
        from dspark.drafters.blocks.on_device.block_drafter import DeviceBlockDrafter

        rounds = _build_device_rounds(network, unsharded_sizes, draft_ids, loading)
        return DeviceBlockDrafter(rounds, draft_ids, loading)
    if loading.group is not None:
        network = ShardedNetwork(loading.group, network, unsharded_sizes)
    if phrase_index is not None and isinstance(network, PackedDrafter) and network.native_heads is not None:
        drafter: BlockDrafter = CompiledBlockDrafter(
            network, draft_ids, loading.slots, loading.max_context, phrase_index
        )
    else:
        drafter = BlockDrafter(
            network, draft_ids, loading.slots, loading.max_context, copy=loading.favour_repetition, phrases=phrase_index
        )
    drafter.has_kv_pool = loading.kv_cache_tokens is not None
    return drafter


def follow(
    network: BlockNetwork, unsharded_sizes: BlockSizes, draft_ids: NDArray[np.int32], loading: LoadSettings
) -> None:
    """Compute for the leader until it stops. Raises GroupBrokenError."""
    assert loading.group is not None
    if loading.device != "cpu":
        cast("ShardedRounds", _build_device_rounds(network, unsharded_sizes, draft_ids, loading)).follow()
    else:
        ShardedNetwork(loading.group, network, unsharded_sizes).follow()


def _load_phrases(
    directory: Path, draft_ids: NDArray[np.int32], vocab: int, loading: LoadSettings
) -> phrases.PhraseIndex | None:
    """Index the checkpoint's phrases, or return None if it has none or this worker cannot use them."""
    obstacle = phrases.obstacle() if loading.device == "cpu" else "only a worker on a CPU looks them up"
    if obstacle is None:
        loaded_phrases = phrases.read(directory, vocab)
        if loaded_phrases is None:
            return None
        return phrases.PhraseIndex(loaded_phrases, draft_ids, vocab, may_cache=phrases.is_shipped(directory))
    if (directory / PHRASES).is_file():
        logger.info("the drafter's phrases are left out, so fewer drafts will be accepted: %s", obstacle)
    return None


def _build_device_rounds(
    network: BlockNetwork, unsharded_sizes: BlockSizes, draft_ids: NDArray[np.int32], loading: LoadSettings
) -> BlockRounds:
    """Build the GPU side of the drafter. The imports are local so that a worker on a CPU does not load torch."""
    from dspark.drafters.blocks.on_device.block_rounds import BlockRounds
    from dspark.drafters.blocks.on_device.sharded_rounds import ShardedRounds
    from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork

    assert isinstance(network, TorchBlockNetwork)
    return (ShardedRounds if loading.group else BlockRounds)(network, unsharded_sizes, draft_ids, loading)
