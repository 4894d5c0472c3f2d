"""The sizes of a server's caches that follow its machines, and so can change whenever the target is loaded again."""

import sys
from typing import NamedTuple

UNLIMITED = sys.maxsize


class CacheLimits(NamedTuple):
    """Bounds on an engine's caches. They can only lower the sizes with which the engine was started."""

    max_context: int = UNLIMITED
    """The context that the server states."""
    kv_cache_tokens: int = UNLIMITED
    """The KV pool. It is smaller than the context only where the machines cannot hold the context of the start."""
    offload_bytes: int = UNLIMITED
    """The RAM tier of the prefix cache, for all layers together."""
    slots: int = UNLIMITED


NO_LIMITS = CacheLimits()
