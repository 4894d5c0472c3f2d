"""Conformance cases (family AUT) for how a verifier authenticates a drafter. Spec: SPEC.md 6.1.

The drafter answers HELLO with a CHALLENGE, and the verifier repeats its HELLO with a *proof*, an HMAC under the shared
secret. The drafter's ACCEPT is then *sealed* with a proof in return. These cases forge that seal. All but the last two
are skipped for a verifier without a secret.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from secrets import token_bytes

from ...auth import Authentication
from ...frame import encode_frame
from ...hello import Accept, Challenge, Hello, Reject
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES
from ...registry import ErrorCode
from ..as_drafter import VerifierUnderTest
from ..forge import flipped
from ..record import CaseFamily, Role
from ..verdicts import Unmet, Unsupported
from .verifier_hello import bad_accept, no_session

AUT = CaseFamily("AUT", Role.VERIFIER, tags=("secret",))
PLAIN = CaseFamily("AUT", Role.VERIFIER)
E = ErrorCode


@dataclass(frozen=True)
class _PendingAccept:
    """A handshake just before ACCEPT: the HELLO, the CHALLENGE's nonce (or zeros), and the unsealed ACCEPT."""

    hello: Hello
    nonce: bytes
    accept: Accept
    secret: Authentication

    @property
    def sealed(self) -> Accept:
        """Return the ACCEPT with the right proof."""
        return self.secret.sealed(self.accept, self.hello, self.nonce)

    def with_auth(self, auth: bytes) -> Accept:
        """Return the ACCEPT with ``auth`` as its proof."""
        return replace(self.accept, auth=auth)


def _secret(t: VerifierUnderTest) -> Authentication:
    authentication = t.facts.authentication
    if authentication is None:
        raise Unsupported("a secret")
    return authentication


def _challenge(t: VerifierUnderTest, hello: Hello, nonce: bytes) -> bytes:
    return bytes(encode_frame(Challenge(t.peer.epoch, hello.epoch, hello.serial, nonce)))


def _run_until_accept(t: VerifierUnderTest, *, challenged: bool = True) -> _PendingAccept:
    hello = t.peer.hello or t.peer.await_hello()
    nonce = bytes(AUTH_NONCE_BYTES)
    if challenged:
        nonce = token_bytes(AUTH_NONCE_BYTES)
        t.wire.send(_challenge(t, hello, nonce))
        challenged_hello = hello
        hello = t.peer.await_hello()
        while hello.serial != challenged_hello.serial:  # a newer HELLO crossed the CHALLENGE, which is now void
            t.wire.send(_challenge(t, hello, nonce))
            challenged_hello = hello
            hello = t.peer.await_hello()
        if not _secret(t).verifier_is_genuine(hello, replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES]), nonce):
            raise Unmet(
                "the verifier's proof in HELLO", hello.auth.hex() or "no proof", actual_frame=t.peer.hello_frame
            )
    return _PendingAccept(hello, nonce, t.peer.accept_for(hello), _secret(t))


def _refuses_forged_accept(
    forge_accept: Callable[[_PendingAccept], Accept], t: VerifierUnderTest, *, challenged: bool = True
) -> None:
    """Require that a forged ACCEPT opens no session, and that a genuine drafter works afterwards."""
    pending = _run_until_accept(t, challenged=challenged)
    t.wire.say(forge_accept(pending))
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


@AUT.case(100, "both sides prove the secret, time and again", "REQ-AUT-4", bug="a proof that is right once only")
def proven(t: VerifierUnderTest) -> None:
    for _ in range(3):
        t.peer.connect()
        t.serves()
        t.peer.restart()
    t.peer.connect()
    t.serves()


def _sealed_with_other_secret(pending: _PendingAccept) -> Accept:
    wrong_authentication = replace(pending.secret, secret=bytes(reversed(pending.secret.secret)) + b"!")
    return wrong_authentication.sealed(pending.accept, pending.hello, pending.nonce)


def _sealed_with_other_binding(pending: _PendingAccept) -> Accept:
    return replace(pending.secret, binding=pending.secret.binding + b"?").sealed(
        pending.accept, pending.hello, pending.nonce
    )


def _changed_after_sealing(pending: _PendingAccept) -> Accept:
    return replace(pending.sealed, max_slots=max(1, pending.accept.max_slots - 1))


_FORGED_ACCEPTS: tuple[tuple[int, str, str, str, Callable[[_PendingAccept], Accept]], ...] = (
    (
        101,
        "ACCEPT without a proof",
        "REQ-AUT-4",
        "a drafter that need not know the secret",
        lambda pending: pending.accept,
    ),
    (102, "a proof under another secret", "REQ-AUT-4", "a proof that is not compared", _sealed_with_other_secret),
    (
        103,
        "a proof whose first byte is wrong",
        "REQ-AUT-4",
        "a proof that is compared in part",
        lambda pending: pending.with_auth(flipped(pending.sealed.auth, 0)),
    ),
    (
        104,
        "a proof whose last byte is wrong",
        "REQ-AUT-4",
        "a proof that is compared in part",
        lambda pending: pending.with_auth(flipped(pending.sealed.auth, -1)),
    ),
    (
        105,
        "the verifier's own proof sent back",
        "REQ-AUT-4",
        "a proof that serves both sides",
        lambda pending: pending.with_auth(pending.hello.auth[AUTH_NONCE_BYTES:]),
    ),
    (106, "a right proof on other terms", "REQ-AUT-4", "terms that nobody proved", _changed_after_sealing),
    (
        107,
        "a proof of zeros",
        "REQ-AUT-4",
        "a proof that is not compared",
        lambda pending: pending.with_auth(bytes(AUTH_PROOF_BYTES)),
    ),
    (
        108,
        "a proof that is bound to another sort of link",
        "REQ-AUT-4",
        "a proof that is passed on",
        _sealed_with_other_binding,
    ),
)
for _number, _title, _requirement, _bug, _make in _FORGED_ACCEPTS:
    AUT.add(_number, _title, _requirement, _bug, partial(_refuses_forged_accept, _make))


@AUT.case(
    109, "a sealed ACCEPT without a CHALLENGE", "REQ-AUT-4", bug="a proof that is bound to no nonce of the drafter's"
)
def unchallenged(t: VerifierUnderTest) -> None:
    _refuses_forged_accept(lambda pending: pending.sealed, t, challenged=False)


@AUT.case(110, "the proof of an earlier connection again", "REQ-AUT-3", bug="a recorded ACCEPT that opens the door")
def replayed(t: VerifierUnderTest) -> None:
    old_accept = t.peer.connect()
    t.serves()
    t.peer.restart()
    _refuses_forged_accept(lambda pending: pending.with_auth(old_accept.auth), t)


@AUT.case(111, "every HELLO has a nonce of its own", "REQ-AUT-3", bug="a nonce that can be foreseen")
def fresh_nonces(t: VerifierUnderTest) -> None:
    nonces = set()
    for _ in range(4):
        hello = t.peer.hello or t.peer.await_hello()
        nonces.add(hello.auth)
        if len(hello.auth) != AUTH_NONCE_BYTES:
            raise Unmet(
                f"a nonce of {AUTH_NONCE_BYTES} bytes", f"{len(hello.auth)} bytes", actual_frame=t.peer.hello_frame
            )
        t.peer.restart()
    if len(nonces) != 4:
        raise Unmet("4 different nonces", str(len(nonces)))
    t.peer.connect()
    t.serves()


@AUT.case(
    112, "a second CHALLENGE for one HELLO is dropped", "REQ-AUT-5", bug="proofs for whoever asks, as many as wanted"
)
def twice(t: VerifierUnderTest) -> None:
    t.peer.connect(before=lambda hello: [_challenge(t, hello, token_bytes(AUTH_NONCE_BYTES))])
    t.serves()


@AUT.case(113, "a CHALLENGE for an older HELLO is dropped", "REQ-HEL-10", bug="a proof for a HELLO that is void")
def stale(t: VerifierUnderTest) -> None:
    hello = t.peer.hello or t.peer.await_hello()
    older_hello = replace(hello, serial=(hello.serial - 1) % 2**32)
    t.wire.send(_challenge(t, older_hello, token_bytes(AUTH_NONCE_BYTES)))
    t.peer.connect()
    t.serves()


@AUT.case(114, "the proven HELLO is the challenged one", "REQ-AUT-2", bug="terms that change between nonce and proof")
def same_hello(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    first_hello = t.peer.restart()
    pending = _run_until_accept(t)
    if replace(pending.hello, auth=first_hello.auth) != first_hello:
        raise Unmet("the same HELLO with a proof", "another HELLO", actual_frame=t.peer.hello_frame)
    t.peer.restart()
    t.peer.connect()
    t.serves()


@AUT.case(115, "REJECT AUTH_FAILED, then a drafter that accepts", "REQ-LIF-1", bug="a verifier that gives up for ever")
def rejected(t: VerifierUnderTest) -> None:
    pending = _run_until_accept(t)
    t.wire.say(Reject(t.peer.epoch, pending.hello.epoch, pending.hello.serial, E.AUTH_FAILED, "", "", ""))
    no_session(t)
    t.peer.restart()
    t.peer.connect()
    t.serves()


@PLAIN.case(120, "a CHALLENGE for a verifier without a secret", "REQ-AUT-5", bug="an answer that nobody can give")
def no_secret(t: VerifierUnderTest) -> None:
    if t.facts.secret:
        raise Unsupported("a connection without a secret")
    hello = t.peer.hello or t.peer.await_hello()
    t.wire.send(_challenge(t, hello, token_bytes(AUTH_NONCE_BYTES)))
    t.peer.connect()
    t.serves()


@PLAIN.case(121, "a sealed ACCEPT for a verifier without a secret", "REQ-HEL-11", bug="a proof that nobody asked for")
def unasked(t: VerifierUnderTest) -> None:
    if t.facts.secret:
        raise Unsupported("a connection without a secret")
    bad_accept(lambda accept, hello: {"auth": bytes(AUTH_PROOF_BYTES)}, t)
