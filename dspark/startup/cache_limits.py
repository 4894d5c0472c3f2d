"""Upper limits on a server's caches, which follow from its machines' memory and change when machines join or leave."""

import sys
from typing import NamedTuple

UNLIMITED = sys.maxsize


class CacheLimits(NamedTuple):
    """Limits on an engine's caches. They can only lower the sizes with which the engine was started."""

    max_context: int = UNLIMITED
    """The context length that the server reports to clients."""
    kv_cache_tokens: int = UNLIMITED
    """The KV cache of all slots. It is below `max_context` only if the machines cannot hold the initial context."""
    offload_bytes: int = UNLIMITED
    """The RAM for offloaded prefixes, on all machines together."""
    slots: int = UNLIMITED


NO_LIMITS = CacheLimits()
