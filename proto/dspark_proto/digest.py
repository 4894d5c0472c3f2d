"""The *prefix digest*: a running hash of a request's committed tokens, which is updated in O(1) per token.

The verifier sends it with each request for drafts, so that a drafter notices if it holds other tokens. There it covers
every position before the anchor, the token after which drafting starts. It is not cryptographic.
digest_0 is 8 zero bytes, and digest_(i+1) = XXH3-64(digest_i || token_i as u32), all little-endian.
Spec: SPEC.md, section "Prefix digest".
"""

from collections.abc import Iterable
from struct import Struct
from typing import Final

from .checksums import xxh3_64_bytes

DIGEST_BYTES: Final = 8
EMPTY_DIGEST: Final = bytes(DIGEST_BYTES)

pack_token: Final = Struct("<I").pack


def extend_digest(digest: bytes, token: int) -> bytes:
    """Return the digest of a prefix after one more token id."""
    return xxh3_64_bytes(digest + pack_token(token))


def prefix_digest(tokens: Iterable[int], start: bytes = EMPTY_DIGEST) -> bytes:
    """Return the digest of ``tokens`` after a prefix whose digest is ``start``."""
    digest = start
    for token in tokens:
        digest = xxh3_64_bytes(digest + pack_token(token))
    return digest
