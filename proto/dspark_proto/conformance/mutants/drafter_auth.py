"""Drafters with one planted bug each in authentication, which the conformance suite must detect.

Both peers share a secret. The drafter answers the verifier's HELLO with a CHALLENGE that holds a nonce. The verifier
repeats its HELLO with an HMAC (its proof), and the drafter's ACCEPT is *sealed* with a proof in return.
"""

import hmac
from collections.abc import Callable
from copy import replace
from functools import partial
from typing import Any

from ...auth import VERIFIER_LABEL, Authentication
from ...errors import RemoteProtocolError
from ...frame import encode_frame
from ...hello import Accept, Hello
from ...limits import AUTH_NONCE_BYTES
from ...messages import Ping, Pong
from ...negotiation import first_mismatch
from ...registry import ErrorCode
from ..facts import DRAFTER_EPOCH, REFERENCE_SECRET, drafter_parameters, reference_facts
from ..filters import FilteredPeer, try_decode
from ..reference_drafter import ReferenceDrafter
from .mutant import MutantTable


class _FaultyAuthentication(Authentication):
    """Checks or creates proofs wrongly, in the way that `kind` selects."""

    kind = ""
    sent_proofs: list[bytes]

    def verifier_is_genuine(self, hello: Hello, challenged: Hello, drafter_nonce: bytes) -> bool:
        received = hello.auth[AUTH_NONCE_BYTES:]
        expected = self._proof(VERIFIER_LABEL, challenged, drafter_nonce)
        is_same_hello = replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES]) == challenged
        match self.kind:
            case "own-proof":
                return received in self.sent_proofs or super().verifier_is_genuine(hello, challenged, drafter_nonce)
            case "half-proof":
                return received[:16] == expected[:16] and is_same_hello
            case "last-half-proof":
                return received[16:] == expected[16:] and is_same_hello
            case "any-hello":
                return hmac.compare_digest(received, expected)
        return super().verifier_is_genuine(hello, challenged, drafter_nonce)

    def sealed(self, accept: Accept, hello: Hello, drafter_nonce: bytes) -> Accept:
        if self.kind == "one-seal" and self.sent_proofs:
            return replace(accept, auth=self.sent_proofs[0])
        sealed = super().sealed(accept, hello, drafter_nonce)
        self.sent_proofs.append(sealed.auth)
        return sealed


def _make_drafter(kind: str = "") -> ReferenceDrafter:
    """Return a drafter with a secret and the bug that `kind` names in `MUTANTS`, or without a bug by default."""
    correct = reference_facts(REFERENCE_SECRET).authentication
    assert correct is not None
    # The base class is frozen, so the mutant's state goes into a subclass of its own.
    attributes: dict[str, Any] = {"kind": kind, "sent_proofs": [], "__slots__": ()}
    subclass = type("FaultyAuthentication", (_FaultyAuthentication,), attributes)
    authentication = subclass(correct.secret, correct.nonces, correct.binding)
    if kind == "same-nonce":
        authentication = replace(authentication, nonces=lambda: bytes(AUTH_NONCE_BYTES))
    drafter = ReferenceDrafter(replace(drafter_parameters(reference_facts()), authentication=authentication))
    if kind in _AUTHENTICATE_WRAPPERS:
        handshake: Any = drafter.connection._handshake
        handshake._authenticate = partial(_AUTHENTICATE_WRAPPERS[kind], drafter.connection, handshake._authenticate)
    return drafter


# These three functions wrap the drafter's check of a HELLO, which they get as `authenticate`.


def _allow_missing_proof(connection: Any, authenticate: Callable[[Hello], bool], hello: Hello) -> bool:
    """Admit a verifier that does not authenticate at all."""
    return authenticate(hello) if hello.auth else True


def _reuse_challenge(connection: Any, authenticate: Callable[[Hello], bool], hello: Hello) -> bool:
    """Keep a challenge valid after its first use, which allows replays."""
    old_challenge = connection._handshake._challenge
    try:
        return authenticate(hello)
    finally:
        connection._handshake._challenge = connection._handshake._challenge or old_challenge


def _check_compatibility_first(connection: Any, authenticate: Callable[[Hello], bool], hello: Hello) -> bool:
    """Check compatibility before the proof, which tells an unauthenticated peer about the model."""
    if first_mismatch(connection.parameters.compatibility, hello) is not None:
        raise RemoteProtocolError(ErrorCode.INCOMPATIBLE, "HELLO.compat")
    return authenticate(hello)


_AUTHENTICATE_WRAPPERS: dict[str, Callable[[Any, Callable[[Hello], bool], Hello], bool]] = {
    "optional-proof": _allow_missing_proof,
    "keeps-challenge": _reuse_challenge,
    "tells-first": _check_compatibility_first,
}


def _answer_ping_early(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Answer a PING that arrives between the CHALLENGE and the proof."""
    frame = try_decode(raw)
    if frame is not None and isinstance(frame.message, Ping) and peer.inner.connection.state.value == "challenged":
        peer.inject.append(bytes(encode_frame(Pong(DRAFTER_EPOCH, frame.message.nonce, 0, 0))))
    return [raw]


MUTANTS: MutantTable = (
    ("own-proof", "treats its own proofs as the verifier's", partial(_make_drafter, "own-proof")),
    ("half-proof", "compares the first half of a proof", partial(_make_drafter, "half-proof")),
    ("last-half-proof", "compares the last half of a proof", partial(_make_drafter, "last-half-proof")),
    ("any-hello", "does not compare the proven HELLO with the challenged one", partial(_make_drafter, "any-hello")),
    ("one-seal", "has one proof for every ACCEPT", partial(_make_drafter, "one-seal")),
    ("same-nonce", "has one nonce for every CHALLENGE", partial(_make_drafter, "same-nonce")),
    ("optional-proof", "admits a verifier without a proof", partial(_make_drafter, "optional-proof")),
    ("keeps-challenge", "lets a challenge serve several proofs", partial(_make_drafter, "keeps-challenge")),
    ("tells-first", "compares identities before the proof", partial(_make_drafter, "tells-first")),
    ("answers-early", "answers PING before the proof", lambda: FilteredPeer(_make_drafter(), _answer_ping_early)),
)
