"""Load models for serving: in native passes where that can be, else on torch.

torch is imported only where it computes: it takes seconds and 200 MB of every process.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from dspark.models.config import ModelConfigError
from dspark.models.drafters.stored_drafter import StoredDrafter
from dspark.models.files.source import TargetSource
from dspark.models.files.zeroed import zeroed
from dspark.models.outline import TargetOutline
from dspark.models.packed import drafter as packed_drafter
from dspark.models.packed import native_support, quantize
from dspark.models.packed.drafter import PackedDrafter
from dspark.models.packed.target import PackedTarget
from dspark.models.segments import Target
from dspark.models.shapes import check_drafter, target_shapes
from dspark.models.shares import Share

if TYPE_CHECKING:
    from dspark.models.on_torch.drafter import DrafterNetwork

logger = logging.getLogger(__name__)

PACKED, PACKED16 = "packed", "packed16"


def check_options(
    device: str, dtype: str, quantization: str = quantize.NONE, kv_cache_dtype: str = "auto"
) -> str | None:
    """The option that needs packed weights, if any. Raises ModelConfigError for options that exclude each other."""
    packed = dtype in (PACKED, PACKED16)
    needs_packed = "--kv-cache-dtype int8" if kv_cache_dtype == "int8" else None
    if quantization != quantize.NONE:
        needs_packed = f"--quantization {quantization}"
    if device != "cpu" and (needs_packed or packed):
        raise ModelConfigError(
            f"{needs_packed or f'--dtype {dtype}'} does not go with --device {device}, because packed weights run on "
            "CPUs only: leave the option out, or use --device cpu"
        )
    if needs_packed and not packed:
        raise ModelConfigError(f"{needs_packed} does not go with --dtype {dtype}: use --dtype packed or packed16")
    return needs_packed


def load_for_serving(
    source: TargetSource,
    *,
    device: str,
    dtype: str,
    quantization: str = quantize.NONE,
    kv_cache_dtype: str = "auto",
    max_positions: int | None = None,
    threads: int | None = None,
    share: Share | None = None,
    keep_logits: bool = False,
) -> tuple[Target, str]:
    """The target and the dtype that it runs in: fp32 where packed weights were asked for and cannot be used.

    quantization: 'none', or 'int8' or 'int4' for a target in floats. kv_cache_dtype: 'auto' or 'int8'.
    Raises ModelConfigError where they cannot be had. share: load only this rank's part.
    keep_logits: the caller can judge `DeviceLogits`, so that a GPU need not send all rows.
    """
    packed = dtype in (PACKED, PACKED16)
    needs_packed = check_options(device, dtype, quantization, kv_cache_dtype)
    _check_for_zeros(source)
    if native_support.computes(source.config, device, dtype) and (packed or share is None or share.in_blocks):
        stored = quantize.quantized(source.stored(), quantization) if packed else quantize.expanded(source.stored())
        target = PackedTarget(
            source.config,
            dict(stored),
            max_positions=max_positions,
            narrow=dtype == PACKED,
            threads=threads,
            kv_bytes=(1 if kv_cache_dtype == "int8" else 2) if packed else 4,
            share=share,
        )
        source.close()
        return target, dtype
    obstacle = native_support.obstacle(source.config)
    if needs_packed:
        raise ModelConfigError(
            f"{needs_packed}: this target cannot run from packed weights, because {obstacle}: leave the option out"
        )
    if packed:
        logger.warning("this target runs on torch in fp32, more slowly and in 4 bytes a weight, because %s", obstacle)
    from dspark.models.on_torch.target import TorchTarget

    name = "fp32" if packed else dtype
    loaded = TorchTarget.load(
        source,
        device=device,
        dtype=name,
        max_positions=max_positions,
        threads=threads,
        share=share,
        keep_logits=keep_logits,
    )
    source.close()
    return loaded, name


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
    check_options(device, dtype)
    config, stored = checkpoint.config, checkpoint.with_embedding(source)
    if dtype in (PACKED, PACKED16) and packed_drafter.is_supported(config, max_positions):
        return PackedDrafter(config, stored, max_positions=max_positions, share=share)
    from dspark.models.on_torch.drafter import DrafterNetwork
    from dspark.models.on_torch.loading import DTYPES, load_tensors

    if share is not None:
        check_drafter(config, stored, embedding=True)
        config = share.sizes(config)
    weights = load_tensors(stored, device, DTYPES[dtype], share)
    return DrafterNetwork(config, weights, max_positions=max_positions, share=share)


def _check_for_zeros(source: TargetSource) -> None:
    """No model answers without embedding, last norm or head. Within a layer, zeros may be its maker's intent."""
    read = target_shapes(source.config)
    names = zeroed((name, tensor.data) for name, tensor in source.stored() if name in read)
    if vital := [name for name in names if not name.startswith("model.layers.")]:
        raise ModelConfigError(f"{source.name} is damaged, its {vital[0]} is all zeros: copy or download it again")
    if names:
        logger.warning("%s may be damaged, its %s is all zeros: copy or download it again", source.name, names[0])
