"""Where the digests of a request begin, for drafters that keep what they have computed for a text.

A worker then shares prefixes only as the engine does, and never between two verifiers: else the time of a first draft
would tell one client what another has asked.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Hashable, Sequence

from dspark_proto import DIGEST_BYTES, prefix_digest


class Scopes:
    def __init__(self) -> None:
        self._key = secrets.token_bytes(16)

    def __call__(self, salt: Hashable) -> bytes:
        """The digest before position 0."""
        return hashlib.blake2b(repr(salt).encode(), key=self._key, digest_size=DIGEST_BYTES).digest()


class ScopedText:
    """The digests of a growing text, which begin with `scope`."""

    def __init__(self, scope: bytes) -> None:
        self.scope = scope
        self._digest = scope
        self._end = 0

    def digest_up_to(self, tokens: Sequence[int], end: int) -> bytes:
        """Return the digest of the first `end` tokens. `end` must not fall from one call to the next."""
        self._digest = prefix_digest(tokens[self._end : end], self._digest)
        self._end = end
        return self._digest
