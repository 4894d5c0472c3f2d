"""Load a target in one call, as benchmarks, checks and training want it."""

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
) -> tuple[Target, str]:
    """Load the target on the first engine that takes it, and return it with its dtype. Raise ModelConfigError for none.

    With `share`, only this rank's part is loaded. With `keep_logits`, it is loaded as for a verifier, which can verify
    drafts from `DeviceLogits`.
    """
    ranks = share.ranks.size if share else 1
    options = ModelEngineOptions(
        AUTO, device, dtype, quantization, kv_cache_dtype, threads, ranks, "verifier" if keep_logits else None
    )
    engine = register.choose(source, options)
    return engine.load(max_positions, share), engine.dtype
