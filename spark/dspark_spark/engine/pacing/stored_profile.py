"""Keeps the planner's profile of the forward pass between starts, which then need no trial passes."""

import json
from collections.abc import Mapping

from dspark.process.files import derived_cache

_KIND = "pass-times"


class StoredProfile:
    """The fastest time that any start has measured for each number of tokens. `key` identifies model and machine.

    Other programs can only slow a pass down, so the fastest times approach those of the idle machine.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self.fastest_s: dict[int, float] = dict(json.loads(derived_cache.load(_KIND, key) or "[]"))

    def save(self, fastest_s: Mapping[int, float]) -> None:
        """Store these times. Those of other sizes stay, since a server with other slots profiles other sizes."""
        merged = {**self.fastest_s, **fastest_s}
        if merged != self.fastest_s:
            self.fastest_s = merged
            derived_cache.store(_KIND, self._key, json.dumps(list(merged.items())).encode())
