"""Conformance cases (family AUT) for how a drafter authenticates a verifier. Spec: SPEC.md 6.1.

The drafter answers HELLO with a CHALLENGE that holds a nonce. The verifier repeats its HELLO with a *proof*, which is
an HMAC under the shared secret. These cases send proofs that are missing, wrong, replayed, reflected, or made for
another HELLO. They are skipped for a drafter without a secret.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from dataclasses import replace
from functools import partial
from hashlib import sha256
from secrets import token_bytes

from ...frame import encode_frame
from ...hello import Accept, Hello
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES
from ...messages import Ping
from ...prefix import Key
from ...registry import ErrorCode
from ..as_verifier import DrafterUnderTest
from ..forge import flipped
from ..record import CaseFamily, Role
from ..verdicts import Unmet, WrongCode

AUT = CaseFamily("AUT", Role.DRAFTER, tags=("secret",))
E = ErrorCode


def _get_challenged(t: DrafterUnderTest) -> tuple[Hello, bytes, Hello]:
    """Get a HELLO challenged. Return it, the drafter's nonce, and the unsent HELLO with the right proof."""
    hello = t.handshake.offer(auth=token_bytes(AUTH_NONCE_BYTES))
    nonce = t.handshake.challenged(hello)
    return hello, nonce, t.handshake.authentication.proven(hello, nonce)


def _require_reject(t: DrafterUnderTest, hello: Hello, code: ErrorCode) -> None:
    """Send ``hello``, and require a REJECT with ``code`` that reveals none of the drafter's values."""
    answer = t.handshake.answer_to(bytes(encode_frame(hello)))
    if isinstance(answer, Accept):
        raise Unmet(f"REJECT {code.name}", "ACCEPT")
    if answer.code is not code:
        raise WrongCode(f"REJECT {code.name}", f"REJECT {answer.code.name}")
    t.refused = True
    t.handshake.check_echo(hello, answer)
    if answer.drafter_value or answer.verifier_value:
        raise Unmet("constant text", f"{answer.drafter_value} {answer.verifier_value}")


@AUT.case(1, "both sides prove the secret, time and again", "REQ-AUT-1", bug="a proof that is right once only")
def proven(t: DrafterUnderTest) -> None:
    for _ in range(3):
        t.hello()
    t.open()
    t.round()


@AUT.case(2, "a HELLO without a proof", "REQ-AUT-1", bug="a secret that need not be known")
def missing(t: DrafterUnderTest) -> None:
    _require_reject(t, t.handshake.offer(), E.AUTH_REQUIRED)


def _rejects_damaged_proof(offset: int, t: DrafterUnderTest) -> None:
    _, _, proven_hello = _get_challenged(t)
    _require_reject(t, replace(proven_hello, auth=flipped(proven_hello.auth, offset)), E.AUTH_FAILED)
    t.hello()


for _number, _title, _offset in ((3, "first", AUTH_NONCE_BYTES), (4, "last", -1)):
    AUT.add(
        _number,
        f"a proof whose {_title} byte is wrong",
        "REQ-AUT-1",
        "a proof that is compared in part",
        partial(_rejects_damaged_proof, _offset),
    )


@AUT.case(5, "the proof of an earlier connection again", "REQ-AUT-3", bug="a recorded HELLO that opens the door")
def replayed(t: DrafterUnderTest) -> None:
    _, _, proven_hello = _get_challenged(t)
    answer = t.handshake.answer_to(bytes(encode_frame(proven_hello)))
    if not isinstance(answer, Accept):
        raise Unmet("ACCEPT", f"REJECT {answer.code.name}")
    _require_reject(t, proven_hello, E.AUTH_FAILED)


@AUT.case(6, "an old proof for a new challenge", "REQ-AUT-3", bug="a proof that does not depend on the drafter's nonce")
def stale(t: DrafterUnderTest) -> None:
    hello, _, proven_hello = _get_challenged(t)
    t.handshake.challenged(hello)
    _require_reject(t, proven_hello, E.AUTH_FAILED)


@AUT.case(7, "the drafter's own proof sent back", "REQ-AUT-1", bug="a proof that serves both sides")
def reflected(t: DrafterUnderTest) -> None:
    drafter_proof = t.hello().auth
    hello, _, _ = _get_challenged(t)
    _require_reject(t, replace(hello, auth=hello.auth + drafter_proof), E.AUTH_FAILED)
    t.hello()


@AUT.case(8, "a right proof on another HELLO", "REQ-AUT-2", bug="terms that nobody proved")
def other_hello(t: DrafterUnderTest) -> None:
    _, _, proven_hello = _get_challenged(t)
    _require_reject(t, replace(proven_hello, max_slots=proven_hello.max_slots + 1), E.AUTH_FAILED)


@AUT.case(9, "a CHALLENGE serves one proof", "REQ-AUT-3", bug="a nonce that lets proofs be tried one after the other")
def one_try(t: DrafterUnderTest) -> None:
    _, _, proven_hello = _get_challenged(t)
    _require_reject(
        t, replace(proven_hello, auth=proven_hello.auth[:AUTH_NONCE_BYTES] + bytes(AUTH_PROOF_BYTES)), E.AUTH_FAILED
    )
    _require_reject(t, proven_hello, E.AUTH_FAILED)


@AUT.case(10, "an incompatible HELLO is not told so before it is proven", "REQ-AUT-1", bug="identities for everybody")
def tells_nothing(t: DrafterUnderTest) -> None:
    compatibility = t.facts.compatibility
    compat = replace(compatibility, vocab_size=compatibility.vocab_size + 1).encoded()
    _require_reject(t, t.handshake.offer(compat=compat, compat_hash=sha256(compat).digest()), E.AUTH_REQUIRED)
    t.rejected(t.handshake.offer(compat=compat, compat_hash=sha256(compat).digest()), E.INCOMPATIBLE)


@AUT.case(11, "every CHALLENGE has a nonce of its own", "REQ-AUT-3", bug="a nonce that can be foreseen")
def fresh_nonces(t: DrafterUnderTest) -> None:
    nonces = {t.handshake.challenged(t.handshake.offer(auth=bytes(AUTH_NONCE_BYTES))) for _ in range(4)}
    if len(nonces) != 4:
        raise Unmet("4 different nonces", f"{len(nonces)}")


@AUT.case(12, "frames between CHALLENGE and proof", "REQ-AUT-1", bug="slots for a verifier that has proven nothing")
def unproven(t: DrafterUnderTest) -> None:
    t.hello()
    message, key = t.make.open_message()
    _, _, proven_hello = _get_challenged(t)
    t.wire.send(encode_frame(Ping(t.wire.epoch, 9)), encode_frame(message, Key(0, key.generation)))
    answer = t.handshake.answer_to(bytes(encode_frame(proven_hello)))
    if not isinstance(answer, Accept):
        raise Unmet("ACCEPT", f"REJECT {answer.code.name}")
    t.probe.holds_nothing()
