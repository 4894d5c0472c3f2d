"""Derives the keys of CURVE and TLS from a shared secret, so that the secret alone encrypts a link.

Whoever sees a handshake can test guesses of the secret offline, so scrypt makes each guess expensive. The derived keys
only authenticate: CURVE and TLS encrypt with ephemeral keys, so a later leak of the secret exposes no old traffic.
Spec: SPEC.md, section "Encryption by the shared secret".
"""

import hashlib
import hmac
import ssl
from functools import lru_cache
from typing import Final, Literal

from .tls_identity import TlsIdentity, authority_certificate

KeyName = Literal["curve drafter", "curve verifier", "tls link", "tls ranks", "tls router"]
"""The purpose of a key. A key of one purpose is worthless for another, so no link can be spliced into another kind."""

_SALT: Final = b"dspark2 shared secret"
_SCRYPT_COST: Final = 2**15
"""scrypt's N. It takes 32 MiB and about 0.1 s, once in each process."""


def derive_key(secret: bytes, name: KeyName) -> bytes:
    """Return the 32 bytes of a private key."""
    return hmac.digest(_stretch(secret), name.encode(), "sha256")


def tls_context(secret: bytes, name: KeyName, *, is_server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that accepts only a peer with the same secret and key name."""
    authority_key = derive_key(secret, name)
    identity = TlsIdentity.generate(authority_key)
    return identity.create_context(authority_certificate(authority_key), is_server=is_server)


@lru_cache(maxsize=8)
def _stretch(secret: bytes) -> bytes:
    return hashlib.scrypt(secret, salt=_SALT, n=_SCRYPT_COST, r=8, p=1, maxmem=2**26, dklen=32)
