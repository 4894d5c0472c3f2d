"""Load a target in one call, as benchmarks, checks and training want it; and load a DSpark drafter."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dspark.models.config import naming
from dspark.models.drafters.stored_drafter import StoredDrafter
from dspark.models.engines import register
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.engine import AUTO, Options
from dspark.models.engines.engine import PACKED as PACKED
from dspark.models.engines.engine import PACKED16 as PACKED16
from dspark.models.files.target_source import TargetSource
from dspark.models.outline import TargetOutline
from dspark.models.packed import drafter as packed_drafter
from dspark.models.packed.drafter import PackedDrafter
from dspark.models.segments import Target
from dspark.models.shapes import check_drafter
from dspark.models.shares import Share

if TYPE_CHECKING:
    from dspark.models.on_torch.drafter import DrafterNetwork


def load_for_serving(
    source: TargetSource,
    *,
    device: str,
    dtype: str,
    quantization: str = "none",
    kv_cache_dtype: str = "auto",
    max_positions: int | None = None,
    threads: int | None = None,
    share: Share | None = None,
    keep_logits: bool = False,
) -> tuple[Target, str]:
    """The target on the first engine that takes it, and the dtype that it runs in. Raises ModelConfigError.

    share: load only this rank's part. keep_logits: load it as a verifier does, which can judge `DeviceLogits`.
    """
    ranks = share.ranks.size if share else 1
    options = Options(
        AUTO, device, dtype, quantization, kv_cache_dtype, threads, ranks, "verifier" if keep_logits else None
    )
    engine = register.choose(source, options)
    return engine.load(max_positions, share), engine.dtype


def load_drafter(
    checkpoint: StoredDrafter,
    source: TargetOutline,
    *,
    device: str,
    dtype: str,
    max_positions: int | None = None,
    share: Share | None = None,
) -> DrafterNetwork | PackedDrafter:
    """The drafter of a worker, with the target's embedding. share: load only this rank's part."""
    DecoderEngine.check_options(options := Options(device=device, dtype=dtype))
    config, stored = checkpoint.config_beside(source), checkpoint.with_embedding(source)
    with naming(checkpoint.directory):
        check_drafter(config, stored, embedding=True)
    if options.packed and packed_drafter.is_supported(config, max_positions):
        return PackedDrafter(config, stored, max_positions=max_positions, share=share)
    from dspark.models.on_torch.drafter import DrafterNetwork
    from dspark.models.on_torch.loading import DTYPES, load_tensors

    if share is not None:
        config = share.sizes(config)
    weights = load_tensors(stored, device, DTYPES[dtype], share)
    return DrafterNetwork(config, weights, max_positions=max_positions, share=share)
