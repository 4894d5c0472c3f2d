"""Derives the *scope* that isolates a request in a draft worker's prefix cache, like vLLM's `cache_salt`.

A scope seeds the request's token hashes, and is a keyed hash of its salt. So a worker shares prefixes only between
requests with the same salt, and never between two verifiers. Otherwise the latency of a first draft would tell one
client what another has asked.
"""

import hashlib
import secrets
from collections.abc import Hashable

from dspark_proto import DIGEST_BYTES


class Scopes:
    def __init__(self) -> None:
        self._key = secrets.token_bytes(16)

    def __call__(self, salt: Hashable) -> bytes:
        """Return the scope for `salt`. It is the same for equal salts, but differs between `Scopes` objects."""
        return hashlib.blake2b(repr(salt).encode(), key=self._key, digest_size=DIGEST_BYTES).digest()
