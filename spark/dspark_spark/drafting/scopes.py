"""Where the digests of a request begin, for drafters that keep what they have computed for a text.

A worker then shares prefixes only as the engine does, and never between two verifiers: else the time of a first draft
would tell one client what another has asked.
"""

import hashlib
import secrets
from collections.abc import Hashable

from dspark_proto import DIGEST_BYTES


class Scopes:
    def __init__(self) -> None:
        self._key = secrets.token_bytes(16)

    def __call__(self, salt: Hashable) -> bytes:
        """The digest before position 0."""
        return hashlib.blake2b(repr(salt).encode(), key=self._key, digest_size=DIGEST_BYTES).digest()
