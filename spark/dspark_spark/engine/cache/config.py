"""The sizes of the KV cache and of the prefix cache, as the engine derives them from its settings."""

from msgspec import Struct

from dspark.models.saved import TRANSFER_BLOCK

MAX_STRIDE_TOKENS = 256
"""The limit on `CacheConfig.stride_tokens`, so that a GPU's large prefill chunks do not make hits coarser."""


class CacheConfig(Struct, frozen=True, kw_only=True):
    """The sizes of the KV cache and of the prefix cache."""

    slots: int
    slot_tokens: int
    enabled: bool
    """Whether prefixes are reused. If not, the cache only assigns slots."""
    max_num_batched_tokens: int
    ram_bytes: int = 0
    kv_cache_tokens: int | None = None
    """The maximum number of KV entries in all slots together, or None for no limit."""
    max_drafts: int = 0
    piece_tokens: int = TRANSFER_BLOCK
    """The number of KV entries that a transfer copies at a time."""

    @property
    def stride_tokens(self) -> int:
        """The unit of the distances in the cache's heuristics, such as those between checkpoints."""
        return min(self.max_num_batched_tokens, MAX_STRIDE_TOKENS)

    @property
    def min_gain_tokens(self) -> int:
        """The number of tokens that a text or a state must save in order to be worth offloading."""
        return self.stride_tokens // 4
