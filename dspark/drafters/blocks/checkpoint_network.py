"""Loads the network of a DSpark or DFlash checkpoint: on the packed CPU engine if possible, and otherwise on torch."""

from typing import TYPE_CHECKING

from dspark.drafters.blocks import packed_drafter
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.shapes import check_drafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.config import add_path_to_errors
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import StoredTensor
from dspark.targets.outline import TargetOutline

if TYPE_CHECKING:
    from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork


def find_tensors(checkpoint: StoredDrafter, source: TargetOutline) -> tuple[DrafterConfig, dict[str, StoredTensor]]:
    """Return a drafter's config and its tensors, still unread. Raises ModelConfigError if their shapes differ."""
    config = checkpoint.config_for_target(source)
    stored = checkpoint.with_embedding(source)
    with add_path_to_errors(checkpoint.directory):
        check_drafter(config, stored, embedding=True)
    return config, stored


def load_drafter(
    checkpoint: StoredDrafter,
    source: TargetOutline,
    *,
    device: str,
    dtype: str,
    max_positions: int | None = None,
    share: RankShare | None = None,
) -> DrafterNetwork | PackedDrafter:
    """Load a drafter with the embedding of the target `source`. With `share`, load only this rank's shard."""
    options = ModelEngineOptions(device=device, dtype=dtype)
    DecoderEngine.check_options(options)
    config, stored = find_tensors(checkpoint, source)
    if options.packed and packed_drafter.is_supported(config):
        with add_path_to_errors(checkpoint.directory):
            return PackedDrafter(config, stored, max_positions=max_positions, share=share)
    from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
    from dspark.drafters.blocks.on_torch.fused_operators import choose_paged_operators
    from dspark.models.engines.on_torch.loading import DTYPES, load_tensors

    if share is not None:
        config = share.sizes(config)
    operators = None if device == "cpu" else choose_paged_operators(config, device, DTYPES[dtype])
    weights = load_tensors(stored, device, DTYPES[dtype], share)
    return DrafterNetwork(config, weights, paged_operators=operators, max_positions=max_positions, share=share)
