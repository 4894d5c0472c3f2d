"""Stores the measured times of the target's forward pass on disk, so that the next start need not measure them."""

import json
from collections.abc import Mapping

from dspark.process.files import derived_cache

_CACHE_KIND = "pass-times"


class StoredProfile:
    """The fastest time that any start has measured for each number of tokens. `key` identifies model and machine.

    Other programs can only slow a pass down, so the fastest times approach those of the idle machine.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self.fastest_s: dict[int, float] = dict(json.loads(derived_cache.load(_CACHE_KIND, key) or "[]"))

    def save(self, fastest_s: Mapping[int, float]) -> None:
        """Store these times. Those of other sizes stay, since a server with other slots profiles other sizes."""
        merged = {**self.fastest_s, **fastest_s}
        if merged != self.fastest_s:
            self.fastest_s = merged
            derived_cache.store(_CACHE_KIND, self._key, json.dumps(list(merged.items())).encode())
