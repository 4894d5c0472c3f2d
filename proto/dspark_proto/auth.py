"""The HMAC proofs with which a verifier and a drafter show in the handshake that they hold the same secret.

The verifier's HELLO has a nonce, and the drafter answers with a CHALLENGE that has another. The repeated HELLO then
carries the verifier's proof, and the ACCEPT the drafter's proof (it is *sealed*). Spec: SPEC.md 6.1, RFC 2104.

A proof is HMAC-SHA256 over the prover's role, the link's binding, both nonces, the HELLO, and for the drafter the
ACCEPT. Each part is preceded by its length, so that no two lists give the same bytes. The role prevents reflection, and
the nonces prevent replay. Proofs are compared in constant time, and the secret is in no message and no repr.
"""

import hmac
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from .canonical import encode_canonical
from .errors import LocalProtocolError
from .hello import Accept, Hello
from .limits import AUTH_BINDING_BYTES_MAX, AUTH_NONCE_BYTES, AUTH_SECRET_BYTES_MIN
from .registry import ErrorCode

VERIFIER_LABEL: Final = b"dspark2 verifier"
DRAFTER_LABEL: Final = b"dspark2 drafter"


@dataclass(frozen=True, slots=True)
class Authentication:
    """Creates and checks one side's proofs. Raises :class:`LocalProtocolError` for arguments of the wrong size.

    - ``secret`` has at least 16 bytes, and is the same on both sides.
    - ``nonces()`` returns 32 new unpredictable bytes each time, as ``secrets.token_bytes`` does.
    - ``binding`` has up to 96 bytes that both ends know, such as the transport's scheme. A proof is valid only for it.
    - ``current_secret()``, if given, replaces ``secret`` for each proof, so that the secret can be rotated.
    """

    secret: bytes = field(repr=False)
    nonces: Callable[[], bytes] = field(repr=False)
    binding: bytes = b""
    current_secret: Callable[[], bytes] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if len(self.secret) < AUTH_SECRET_BYTES_MIN:
            raise LocalProtocolError(ErrorCode.BAD_FIELD, "authentication.secret", "needs 16 bytes or more")
        if len(self.binding) > AUTH_BINDING_BYTES_MAX:
            raise LocalProtocolError(ErrorCode.BAD_FIELD, "authentication.binding", "has 96 bytes or fewer")

    def nonce(self) -> bytes:
        """Return a new nonce. Raises :class:`LocalProtocolError` if the source does not give 32 bytes."""
        nonce = self.nonces()
        if len(nonce) != AUTH_NONCE_BYTES:
            raise LocalProtocolError(ErrorCode.BAD_FIELD, "authentication.nonces", "must give 32 bytes")
        return nonce

    def proven(self, hello: Hello, drafter_nonce: bytes) -> Hello:
        """Return ``hello`` with the verifier's proof appended to the nonce in its ``auth``."""
        return replace(hello, auth=hello.auth + self._proof(VERIFIER_LABEL, hello, drafter_nonce))

    def verifier_is_genuine(self, hello: Hello, challenged: Hello, drafter_nonce: bytes) -> bool:
        """Return whether ``hello`` repeats the ``challenged`` HELLO, and adds the right proof for ``drafter_nonce``."""
        repeats = replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES]) == challenged
        proof = self._proof(VERIFIER_LABEL, challenged, drafter_nonce)
        return hmac.compare_digest(hello.auth[AUTH_NONCE_BYTES:], proof) and repeats

    def sealed(self, accept: Accept, hello: Hello, drafter_nonce: bytes) -> Accept:
        """Return ``accept`` with the drafter's proof in its empty ``auth``. Any proof in ``hello`` is ignored."""
        return replace(accept, auth=self._proof(DRAFTER_LABEL, hello, drafter_nonce, accept))

    def drafter_is_genuine(self, accept: Accept, hello: Hello, drafter_nonce: bytes) -> bool:
        """Whether ``accept`` has the proof of a drafter that holds the secret and answers ``hello``."""
        proof = self._proof(DRAFTER_LABEL, hello, drafter_nonce, accept)
        return hmac.compare_digest(accept.auth, proof)

    def _proof(self, label: bytes, hello: Hello, drafter_nonce: bytes, accept: Accept | None = None) -> bytes:
        nonce = hello.auth[:AUTH_NONCE_BYTES]
        parts = [label, self.binding, nonce, drafter_nonce, encode_canonical(replace(hello, auth=nonce).values())]
        if accept is not None:
            parts.append(encode_canonical(replace(accept, auth=b"").values()))
        secret = self.secret if self.current_secret is None else self.current_secret()
        return hmac.digest(secret, b"".join(len(part).to_bytes(4, "little") + part for part in parts), sha256)
