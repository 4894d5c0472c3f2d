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
    found = t.facts.authentication
    if found is None:
        raise Unsupported("a secret")
    return found


def _challenge(t: VerifierUnderTest, hello: Hello, nonce: bytes) -> bytes:
    return bytes(encode_frame(Challenge(t.peer.epoch, hello.epoch, hello.serial, nonce)))


def _run_until_accept(t: VerifierUnderTest, *, challenged: bool = True) -> _PendingAccept:
    hello = t.peer.hello or t.peer.await_hello()
    nonce = bytes(AUTH_NONCE_BYTES)
    if challenged:
        nonce = token_bytes(AUTH_NONCE_BYTES)
        t.wire.send(_challenge(t, hello, nonce))
        first = hello
        hello = t.peer.await_hello()
        while hello.serial != first.serial:  # a newer HELLO crossed the CHALLENGE, which is now void
            t.wire.send(_challenge(t, hello, nonce))
            first = hello
            hello = t.peer.await_hello()
        if not _secret(t).verifier_is_genuine(hello, replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES]), nonce):
            raise Unmet(
                "the verifier's proof in HELLO", hello.auth.hex() or "no proof", actual_frame=t.peer.hello_frame
            )
    return _PendingAccept(hello, nonce, t.peer.accept_for(hello), _secret(t))


def _refused(make: Callable[[_PendingAccept], Accept], t: VerifierUnderTest, *, challenged: bool = True) -> None:
    """Require that a forged ACCEPT opens no session, and that a genuine drafter works afterwards."""
    asked = _run_until_accept(t, challenged=challenged)
    t.wire.say(make(asked))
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


def _other_secret(asked: _PendingAccept) -> Accept:
    other = replace(asked.secret, secret=bytes(reversed(asked.secret.secret)) + b"!")
    return other.sealed(asked.accept, asked.hello, asked.nonce)


def _other_binding(asked: _PendingAccept) -> Accept:
    return replace(asked.secret, binding=asked.secret.binding + b"?").sealed(asked.accept, asked.hello, asked.nonce)


def _other_terms(asked: _PendingAccept) -> Accept:
    return replace(asked.sealed, max_slots=max(1, asked.accept.max_slots - 1))


_FORGED: tuple[tuple[int, str, str, str, Callable[[_PendingAccept], Accept]], ...] = (
    (101, "ACCEPT without a proof", "REQ-AUT-4", "a drafter that need not know the secret", lambda asked: asked.accept),
    (102, "a proof under another secret", "REQ-AUT-4", "a proof that is not compared", _other_secret),
    (
        103,
        "a proof whose first byte is wrong",
        "REQ-AUT-4",
        "a proof that is compared in part",
        lambda asked: asked.with_auth(flipped(asked.sealed.auth, 0)),
    ),
    (
        104,
        "a proof whose last byte is wrong",
        "REQ-AUT-4",
        "a proof that is compared in part",
        lambda asked: asked.with_auth(flipped(asked.sealed.auth, -1)),
    ),
    (
        105,
        "the verifier's own proof sent back",
        "REQ-AUT-4",
        "a proof that serves both sides",
        lambda asked: asked.with_auth(asked.hello.auth[AUTH_NONCE_BYTES:]),
    ),
    (106, "a right proof on other terms", "REQ-AUT-4", "terms that nobody proved", _other_terms),
    (
        107,
        "a proof of zeros",
        "REQ-AUT-4",
        "a proof that is not compared",
        lambda asked: asked.with_auth(bytes(AUTH_PROOF_BYTES)),
    ),
    (108, "a proof that is bound to another sort of link", "REQ-AUT-4", "a proof that is passed on", _other_binding),
)
for _number, _title, _anchor, _bug, _make in _FORGED:
    AUT.add(_number, _title, _anchor, _bug, partial(_refused, _make))


@AUT.case(
    109, "a sealed ACCEPT without a CHALLENGE", "REQ-AUT-4", bug="a proof that is bound to no nonce of the drafter's"
)
def unchallenged(t: VerifierUnderTest) -> None:
    _refused(lambda asked: asked.sealed, t, challenged=False)


@AUT.case(110, "the proof of an earlier connection again", "REQ-AUT-3", bug="a recorded ACCEPT that opens the door")
def replayed(t: VerifierUnderTest) -> None:
    old = t.peer.connect()
    t.serves()
    t.peer.restart()
    _refused(lambda asked: asked.with_auth(old.auth), t)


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
    older = replace(hello, serial=(hello.serial - 1) % 2**32)
    t.wire.send(_challenge(t, older, token_bytes(AUTH_NONCE_BYTES)))
    t.peer.connect()
    t.serves()


@AUT.case(114, "the proven HELLO is the challenged one", "REQ-AUT-2", bug="terms that change between nonce and proof")
def same_hello(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    first = t.peer.restart()
    asked = _run_until_accept(t)
    if replace(asked.hello, auth=first.auth) != first:
        raise Unmet("the same HELLO with a proof", "another HELLO", actual_frame=t.peer.hello_frame)
    t.peer.restart()
    t.peer.connect()
    t.serves()


@AUT.case(115, "REJECT AUTH_FAILED, then a drafter that accepts", "REQ-LIF-1", bug="a verifier that gives up for ever")
def rejected(t: VerifierUnderTest) -> None:
    asked = _run_until_accept(t)
    t.wire.say(Reject(t.peer.epoch, asked.hello.epoch, asked.hello.serial, E.AUTH_FAILED, "", "", ""))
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
