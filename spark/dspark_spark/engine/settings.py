"""The settings of the engine."""

from msgspec import Struct

from dspark.models.saved import TRANSFER_BLOCK
from dspark.startup.cache_limits import NO_LIMITS, CacheLimits
from dspark_spark.engine.image_embeddings import EMBEDDING_BUDGET_BYTES


class EngineSettings(Struct, frozen=True):
    """The sizes and policies of the engine. Lengths are in tokens, and the defaults are those of `dspark serve`."""

    slots: int = 8
    max_context: int = 2048
    max_num_batched_tokens: int = 256
    audit_rate: float = 1.0
    """The share of drafts, from 0 to 1, for which the verifier repeats the worker's random draw to check it."""
    adaptive_depth: bool = True
    """Whether the number of drafts adapts to past acceptance, measured times and the drafter's confidence."""
    request_groups: int | None = None
    """The number of groups that alternate between drafting and verification: 1, 2, or None to choose by measurement."""
    enable_prefix_caching: bool = True
    kv_cache_tokens: int | None = None
    """The capacity of the KV cache, which all slots share, or None for no limit."""
    prefix_cache_gib: float | None = None
    """The RAM for offloaded prefixes, or None to offload none. `dspark serve` chooses it by the machine's memory."""
    cache_limits: CacheLimits = NO_LIMITS
    """Upper limits on the sizes above, from the memory of the machines that hold the target at the start."""
    transfer_piece_tokens: int = TRANSFER_BLOCK
    """The number of tokens that the prefix cache copies at a time, between slots or to and from RAM."""
    transfer_time_share: float = 0.5
    """The time for such copies between two steps, as a share of a forward pass. One piece is always allowed."""
    embedding_budget_bytes: int = EMBEDDING_BUDGET_BYTES
    """The memory for the embeddings of images."""
