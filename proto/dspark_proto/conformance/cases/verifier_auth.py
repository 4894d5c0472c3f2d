"""Conformance cases (family AUT) for how a verifier authenticates a drafter. Spec: SPEC.md 6.1.

The drafter answers HELLO with a CHALLENGE, and the verifier repeats its HELLO with a *proof*, an HMAC under the shared
secret. The drafter's ACCEPT is then *sealed* with a proof in return. These cases forge that seal. All but the last two
are skipped for a verifier without a secret.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Callable
from copy import replace
from dataclasses import dataclass
from functools import partial
from secrets import token_bytes

from ...auth import Authentication
from ...frame import encode_frame
from ...hello import Accept, Challenge, Hello
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES
from ...registry import ErrorCode
from ..as_drafter import VerifierHarness
from ..forge import flip_bit
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed, Unsupported
from .verifier_hello import expect_no_session_until_restart, refuses_changed_accept

AUT = CaseFamily("AUT", Role.VERIFIER, tags=("secret",))
AUT_WITHOUT_SECRET = CaseFamily("AUT", Role.VERIFIER)
E = ErrorCode


@dataclass(frozen=True)
class _PendingAccept:
    """A handshake just before ACCEPT: the HELLO, the CHALLENGE's nonce (or zeros), and the ACCEPT without a proof."""

    hello: Hello
    nonce: bytes
    accept: Accept
    authentication: Authentication

    @property
    def sealed(self) -> Accept:
        """The ACCEPT with the right proof."""
        return self.authentication.sealed(self.accept, self.hello, self.nonce)

    def with_auth(self, auth: bytes) -> Accept:
        return replace(self.accept, auth=auth)


def _require_authentication(harness: VerifierHarness) -> Authentication:
    authentication = harness.facts.authentication
    if authentication is None:
        raise Unsupported("a secret")
    return authentication


def _encode_challenge(harness: VerifierHarness, hello: Hello, nonce: bytes) -> bytes:
    return bytes(encode_frame(Challenge(harness.drafter.epoch, hello.epoch, hello.serial, nonce)))


def _run_until_accept(harness: VerifierHarness, *, challenged: bool = True) -> _PendingAccept:
    """Run the handshake up to the ACCEPT, and check the verifier's proof. ``challenged=False`` skips the CHALLENGE."""
    hello = harness.drafter.current_hello()
    nonce = bytes(AUTH_NONCE_BYTES)
    if challenged:
        nonce = token_bytes(AUTH_NONCE_BYTES)
        harness.wire.send(_encode_challenge(harness, hello, nonce))
        challenged_hello = hello
        hello = harness.drafter.await_hello()
        while hello.serial != challenged_hello.serial:  # a newer HELLO crossed the CHALLENGE, which is now void
            harness.wire.send(_encode_challenge(harness, hello, nonce))
            challenged_hello = hello
            hello = harness.drafter.await_hello()
        if not _require_authentication(harness).verifier_is_genuine(
            hello, replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES]), nonce
        ):
            raise CaseFailed(
                "the verifier's proof in HELLO",
                hello.auth.hex() or "no proof",
                actual_frame=harness.drafter.hello_frame,
            )
    return _PendingAccept(hello, nonce, harness.drafter.make_accept(hello), _require_authentication(harness))


def _refuses_forged_accept(
    forge_accept: Callable[[_PendingAccept], Accept], harness: VerifierHarness, *, challenged: bool = True
) -> None:
    """Require that a forged ACCEPT opens no session, and that a genuine drafter works afterwards."""
    pending = _run_until_accept(harness, challenged=challenged)
    harness.wire.send_message(forge_accept(pending))
    expect_no_session_until_restart(harness)


@AUT.case(100, "both sides prove the secret, time and again", "REQ-AUT-4", bug="a proof that is right once only")
def repeated_handshakes(harness: VerifierHarness) -> None:
    for _ in range(3):
        harness.connect_and_run_round()
        harness.drafter.restart()
    harness.connect_and_run_round()


def _sealed_with_other_secret(pending: _PendingAccept) -> Accept:
    wrong_secret = bytes(reversed(pending.authentication.secret)) + b"!"
    return replace(pending.authentication, secret=wrong_secret).sealed(pending.accept, pending.hello, pending.nonce)


def _sealed_with_other_binding(pending: _PendingAccept) -> Accept:
    """Return the ACCEPT with a proof that is bound to another kind of transport."""
    wrong_binding = pending.authentication.binding + b"?"
    return replace(pending.authentication, binding=wrong_binding).sealed(pending.accept, pending.hello, pending.nonce)


def _changed_after_sealing(pending: _PendingAccept) -> Accept:
    return replace(pending.sealed, max_slots=max(1, pending.accept.max_slots - 1))


def _with_damaged_proof(byte_offset: int, pending: _PendingAccept) -> Accept:
    return pending.with_auth(flip_bit(pending.sealed.auth, byte_offset))


def _with_reflected_proof(pending: _PendingAccept) -> Accept:
    return pending.with_auth(pending.hello.auth[AUTH_NONCE_BYTES:])


_FORGED_ACCEPTS: tuple[tuple[int, str, str, Callable[[_PendingAccept], Accept]], ...] = (
    (101, "ACCEPT without a proof", "a drafter that need not know the secret", lambda pending: pending.accept),
    (102, "a proof under another secret", "a proof that is not compared", _sealed_with_other_secret),
    (103, "a proof whose first byte is wrong", "a proof that is compared in part", partial(_with_damaged_proof, 0)),
    (104, "a proof whose last byte is wrong", "a proof that is compared in part", partial(_with_damaged_proof, -1)),
    (105, "the verifier's own proof sent back", "a proof that serves both sides", _with_reflected_proof),
    (106, "a right proof on other terms", "terms that nobody proved", _changed_after_sealing),
    (
        107,
        "a proof of zeros",
        "a proof that is not compared",
        lambda pending: pending.with_auth(bytes(AUTH_PROOF_BYTES)),
    ),
    (108, "a proof that is bound to another sort of link", "a proof that is passed on", _sealed_with_other_binding),
)
for _number, _title, _bug, _forge in _FORGED_ACCEPTS:
    AUT.add(_number, _title, "REQ-AUT-4", _bug, partial(_refuses_forged_accept, _forge))


@AUT.case(
    109, "a sealed ACCEPT without a CHALLENGE", "REQ-AUT-4", bug="a proof that is bound to no nonce of the drafter's"
)
def accept_without_challenge(harness: VerifierHarness) -> None:
    _refuses_forged_accept(lambda pending: pending.sealed, harness, challenged=False)


@AUT.case(110, "the proof of an earlier connection again", "REQ-AUT-3", bug="a recorded ACCEPT that opens the door")
def replayed_proof(harness: VerifierHarness) -> None:
    old_accept = harness.drafter.connect()
    harness.run_valid_round()
    harness.drafter.restart()
    _refuses_forged_accept(lambda pending: pending.with_auth(old_accept.auth), harness)


@AUT.case(111, "every HELLO has a nonce of its own", "REQ-AUT-3", bug="a nonce that can be foreseen")
def fresh_nonces(harness: VerifierHarness) -> None:
    nonces = set()
    for _ in range(4):
        hello = harness.drafter.current_hello()
        nonces.add(hello.auth)
        if len(hello.auth) != AUTH_NONCE_BYTES:
            raise CaseFailed(
                f"a nonce of {AUTH_NONCE_BYTES} bytes",
                f"{len(hello.auth)} bytes",
                actual_frame=harness.drafter.hello_frame,
            )
        harness.drafter.restart()
    if len(nonces) != 4:
        raise CaseFailed("4 different nonces", str(len(nonces)))
    harness.connect_and_run_round()


@AUT.case(
    112, "a second CHALLENGE for one HELLO is dropped", "REQ-AUT-5", bug="proofs for whoever asks, as many as wanted"
)
def second_challenge(harness: VerifierHarness) -> None:
    harness.drafter.connect(
        frames_before_accept=lambda hello: [_encode_challenge(harness, hello, token_bytes(AUTH_NONCE_BYTES))]
    )
    harness.run_valid_round()


@AUT.case(113, "a CHALLENGE for an older HELLO is dropped", "REQ-HEL-10", bug="a proof for a HELLO that is void")
def stale_challenge(harness: VerifierHarness) -> None:
    hello = harness.drafter.current_hello()
    older_hello = replace(hello, serial=(hello.serial - 1) % 2**32)
    harness.wire.send(_encode_challenge(harness, older_hello, token_bytes(AUTH_NONCE_BYTES)))
    harness.connect_and_run_round()


@AUT.case(114, "the proven HELLO is the challenged one", "REQ-AUT-2", bug="terms that change between nonce and proof")
def proves_challenged_hello(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    first_hello = harness.drafter.restart()
    pending = _run_until_accept(harness)
    if replace(pending.hello, auth=first_hello.auth) != first_hello:
        raise CaseFailed("the same HELLO with a proof", "another HELLO", actual_frame=harness.drafter.hello_frame)
    harness.drafter.restart()
    harness.connect_and_run_round()


@AUT.case(115, "REJECT AUTH_FAILED, then a drafter that accepts", "REQ-LIF-1", bug="a verifier that gives up for ever")
def retries_after_auth_failure(harness: VerifierHarness) -> None:
    pending = _run_until_accept(harness)
    harness.drafter.reject(pending.hello, E.AUTH_FAILED)
    expect_no_session_until_restart(harness)


@AUT_WITHOUT_SECRET.case(
    120, "a CHALLENGE for a verifier without a secret", "REQ-AUT-5", bug="an answer that nobody can give"
)
def challenge_without_secret(harness: VerifierHarness) -> None:
    if harness.facts.secret:
        raise Unsupported("a connection without a secret")
    hello = harness.drafter.current_hello()
    harness.wire.send(_encode_challenge(harness, hello, token_bytes(AUTH_NONCE_BYTES)))
    harness.connect_and_run_round()


@AUT_WITHOUT_SECRET.case(
    121, "a sealed ACCEPT for a verifier without a secret", "REQ-HEL-11", bug="a proof that nobody asked for"
)
def proof_without_secret(harness: VerifierHarness) -> None:
    if harness.facts.secret:
        raise Unsupported("a connection without a secret")
    refuses_changed_accept(lambda accept, hello: {"auth": bytes(AUTH_PROOF_BYTES)}, harness)
