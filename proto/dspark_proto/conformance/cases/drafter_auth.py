"""Conformance cases (family AUT) for how a drafter authenticates a verifier. Spec: SPEC.md 6.1.

The drafter answers HELLO with a CHALLENGE that holds a nonce. The verifier repeats its HELLO with a *proof*, which is
an HMAC under the shared secret. These cases send proofs that are missing, wrong, replayed, reflected, or made for
another HELLO. They are skipped for a drafter without a secret.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
from functools import partial
from hashlib import sha256
from secrets import token_bytes

from ...frame import encode_frame
from ...hello import Accept, Hello
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES
from ...messages import Ping
from ...prefix import Key
from ...registry import ErrorCode
from ..as_verifier.under_test import DrafterHarness
from ..forge import flip_bit
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed, WrongCode

AUT = CaseFamily("AUT", Role.DRAFTER, tags=("secret",))
E = ErrorCode


def _request_challenge(harness: DrafterHarness) -> tuple[Hello, Hello]:
    """Send a first HELLO, and receive its CHALLENGE. Return that HELLO, and the unsent HELLO with the right proof."""
    hello = harness.handshake.make_hello(auth=token_bytes(AUTH_NONCE_BYTES))
    nonce = harness.handshake.request_challenge(hello)
    return hello, harness.handshake.authentication.proven(hello, nonce)


def _require_reject(harness: DrafterHarness, hello: Hello, code: ErrorCode) -> None:
    """Send ``hello``, and require a REJECT with ``code`` that reveals none of the drafter's values."""
    answer = harness.handshake.send_hello(bytes(encode_frame(hello)))
    if isinstance(answer, Accept):
        raise CaseFailed(f"REJECT {code.name}", "ACCEPT")
    if answer.code is not code:
        raise WrongCode(f"REJECT {code.name}", f"REJECT {answer.code.name}")
    harness.refused = True
    harness.handshake.check_echo(hello, answer)
    if answer.drafter_value or answer.verifier_value:
        raise CaseFailed("constant text", f"{answer.drafter_value} {answer.verifier_value}")


@AUT.case(1, "both sides prove the secret, time and again", "REQ-AUT-1", bug="a proof that is right once only")
def repeated_handshakes(harness: DrafterHarness) -> None:
    for _ in range(3):
        harness.connect()
    harness.open_slot()
    harness.run_round()


@AUT.case(2, "a HELLO without a proof", "REQ-AUT-1", bug="a secret that need not be known")
def missing_proof(harness: DrafterHarness) -> None:
    _require_reject(harness, harness.handshake.make_hello(), E.AUTH_REQUIRED)


def _rejects_damaged_proof(offset: int, harness: DrafterHarness) -> None:
    _, proven_hello = _request_challenge(harness)
    _require_reject(harness, replace(proven_hello, auth=flip_bit(proven_hello.auth, offset)), E.AUTH_FAILED)
    harness.connect()


for _number, _title, _offset in ((3, "first", AUTH_NONCE_BYTES), (4, "last", -1)):
    AUT.add(
        _number,
        f"a proof whose {_title} byte is wrong",
        "REQ-AUT-1",
        "a proof that is compared in part",
        partial(_rejects_damaged_proof, _offset),
    )


@AUT.case(5, "the proof of an earlier connection again", "REQ-AUT-3", bug="a recorded HELLO that opens the door")
def replayed_proof(harness: DrafterHarness) -> None:
    _, proven_hello = _request_challenge(harness)
    answer = harness.handshake.send_hello(bytes(encode_frame(proven_hello)))
    if not isinstance(answer, Accept):
        raise CaseFailed("ACCEPT", f"REJECT {answer.code.name}")
    _require_reject(harness, proven_hello, E.AUTH_FAILED)


@AUT.case(6, "an old proof for a new challenge", "REQ-AUT-3", bug="a proof that does not depend on the drafter's nonce")
def proof_for_old_challenge(harness: DrafterHarness) -> None:
    hello, proven_hello = _request_challenge(harness)
    harness.handshake.request_challenge(hello)
    _require_reject(harness, proven_hello, E.AUTH_FAILED)


@AUT.case(7, "the drafter's own proof sent back", "REQ-AUT-1", bug="a proof that serves both sides")
def reflected_proof(harness: DrafterHarness) -> None:
    drafter_proof = harness.connect().auth
    hello, _ = _request_challenge(harness)
    _require_reject(harness, replace(hello, auth=hello.auth + drafter_proof), E.AUTH_FAILED)
    harness.connect()


@AUT.case(8, "a right proof on another HELLO", "REQ-AUT-2", bug="terms that nobody proved")
def proof_of_other_hello(harness: DrafterHarness) -> None:
    _, proven_hello = _request_challenge(harness)
    _require_reject(harness, replace(proven_hello, max_slots=proven_hello.max_slots + 1), E.AUTH_FAILED)


@AUT.case(9, "a CHALLENGE serves one proof", "REQ-AUT-3", bug="a nonce that lets proofs be tried one after the other")
def one_proof_per_challenge(harness: DrafterHarness) -> None:
    _, proven_hello = _request_challenge(harness)
    wrong_auth = proven_hello.auth[:AUTH_NONCE_BYTES] + bytes(AUTH_PROOF_BYTES)
    _require_reject(harness, replace(proven_hello, auth=wrong_auth), E.AUTH_FAILED)
    _require_reject(harness, proven_hello, E.AUTH_FAILED)


@AUT.case(10, "an incompatible HELLO is not told so before it is proven", "REQ-AUT-1", bug="identities for everybody")
def reveals_nothing_before_proof(harness: DrafterHarness) -> None:
    compatibility = harness.facts.compatibility
    compat = replace(compatibility, vocab_size=compatibility.vocab_size + 1).encoded()
    fields = {"compat": compat, "compat_hash": sha256(compat).digest()}
    _require_reject(harness, harness.handshake.make_hello(**fields), E.AUTH_REQUIRED)
    harness.expect_reject(harness.handshake.make_hello(**fields), E.INCOMPATIBLE)


@AUT.case(11, "every CHALLENGE has a nonce of its own", "REQ-AUT-3", bug="a nonce that can be foreseen")
def fresh_nonces(harness: DrafterHarness) -> None:
    nonces = {
        harness.handshake.request_challenge(harness.handshake.make_hello(auth=bytes(AUTH_NONCE_BYTES)))
        for _ in range(4)
    }
    if len(nonces) != 4:
        raise CaseFailed("4 different nonces", f"{len(nonces)}")


@AUT.case(12, "frames between CHALLENGE and proof", "REQ-AUT-1", bug="slots for a verifier that has proven nothing")
def frames_before_proof(harness: DrafterHarness) -> None:
    harness.connect()
    message, key = harness.make.open_message()
    _, proven_hello = _request_challenge(harness)
    harness.wire.send(encode_frame(Ping(harness.wire.epoch, 9)), encode_frame(message, Key(0, key.generation)))
    answer = harness.handshake.send_hello(bytes(encode_frame(proven_hello)))
    if not isinstance(answer, Accept):
        raise CaseFailed("ACCEPT", f"REJECT {answer.code.name}")
    harness.probe.expect_no_resources()
