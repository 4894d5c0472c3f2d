"""Loads a target model in one call, for benchmarks, checks and training."""

from typing import Literal

from dspark.models.engines import register
from dspark.models.engines.engine import AUTO, ModelEngineOptions
from dspark.models.engines.engine import PACKED as PACKED
from dspark.models.engines.engine import PACKED16 as PACKED16
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target


def load_for_serving(
    source: TargetSource,
    *,
    device: str,
    dtype: str,
    quantization: str = "none",
    kv_cache_dtype: str = "auto",
    max_positions: int | None = None,
    threads: int | None = None,
    share: RankShare | None = None,
    keep_logits: bool = False,
    engine_name: str = AUTO,
) -> tuple[Target, str]:
    """Load the target on the first engine that supports it, and return it with its dtype. Raises ModelConfigError.

    With `share`, only this tensor-parallel rank's part is loaded. With `keep_logits`, it is loaded as for a verifier,
    which keeps the logits on the device to verify drafts there.
    """
    ranks = share.ranks.size if share else 1
    role: Literal["verifier"] | None = "verifier" if keep_logits else None
    options = ModelEngineOptions(engine_name, device, dtype, quantization, kv_cache_dtype, threads, ranks, role)
    engine = register.choose(source, options)
    return engine.load(max_positions, share), engine.dtype
