"""Conformance cases (family PAI) for pairing in the join protocol. Spec: SPEC.md 19.

A *guest* (`dspark join`) pairs with a *host* (`dspark serve`) that has shown a short code as its *invitation*. They run
a SPAKE2 exchange: the guest's KNOCK, the host's OFFER, the guest's PROOF, and the host's CONFIRM or REFUSE. A *share*
is one side's curve point, which must lie in the Ed25519 subgroup of prime order L.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the other end through
`t`. TESTEE is the end under test, and HARNESS the other.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from ...join.pairing import GuestPairingAttempt, PairingCode
from ..as_joiner import CODE, ENDED, HARNESS, TESTEE, JoinerUnderTest, expect, message, outcome, proofs, same, spake
from ..record import CaseFamily, Role

HOST = CaseFamily("PAI", Role.HOST)
GUEST = CaseFamily("PAI", Role.GUEST)
WRONG = PairingCode(CODE.number, ("copper", "cello"))
NOT_OF_ORDER_L = [y.to_bytes(32, "little") for y in (1, 2**255 + 1, 2**255 - 18, 0, 2, 3)]
"""The neutral element in three encodings, a point of order 4, no point, and a point outside the subgroup."""

knock = partial(message, "KNOCK", version=1, number=CODE.number, key=HARNESS.key, name=HARNESS.name)


def _last_bit_flipped(proof: bytes) -> bytes:
    return proof[:-1] + bytes([proof[-1] ^ 1])


@dataclass(frozen=True)
class _OfferedAttempt:
    """A pairing attempt after the host's OFFER.

    `say` sends a frame to the host, and returns its answer. `share` is the guest's share. `proof` and `confirm` are the
    guest's and the host's proof, as they follow from the pairing code that the harness uses.
    """

    say: Callable[..., bytes | None]
    share: bytes
    proof: bytes
    confirm: bytes

    def prove(self, now_s: float = 0) -> bytes | None:
        return self.say(message("PROOF", share=self.share, proof=self.proof), now_s)


def _run_until_offer(
    t: JoinerUnderTest, code: PairingCode = CODE, meant: bytes = knock(), sent: bytes = b""
) -> _OfferedAttempt:
    """Run the exchange up to the OFFER. `meant` is the guest's KNOCK, and `sent`, if given, arrives in its place."""
    offer = (say := t.attempt())(sent or meant)
    host_share = expect(offer, "OFFER", key=TESTEE.key, name=TESTEE.name)["share"]
    share = (side := spake(meant, TESTEE, code)).start()
    return _OfferedAttempt(say, share, *proofs(side, host_share, offer or b""))


def _require_refusal(t: JoinerUnderTest, answer: bytes | None, reason: str, **fields: object) -> None:
    expect(answer, "REFUSE", reason=reason, **fields)
    same(t.invitation.guest, None, "the guest")


def _pairs(t: JoinerUnderTest, meant: bytes) -> None:
    attempt = _run_until_offer(t, meant=meant)
    expect(attempt.prove(), "CONFIRM", proof=attempt.confirm)
    same(t.invitation.guest, HARNESS, "the guest")


@HOST.case(1, "the right code pairs", "REQ-PAI-1", "a CONFIRM of another making")
def pairs(t: JoinerUnderTest) -> None:
    _pairs(t, knock())


@HOST.case(2, "a KNOCK whose key or name was changed on the way", "REQ-PAI-1", "a key that no proof covers")
def changed_knock(t: JoinerUnderTest) -> None:
    for sent in (knock(key=b"x" * 32), knock(name="relay")):
        _require_refusal(t, _run_until_offer(t, sent=sent).prove(), "code")


@HOST.case(3, "the PROOF for another attempt's OFFER", "REQ-PAI-1", "a scalar that is used twice")
def replayed(t: JoinerUnderTest) -> None:
    _require_refusal(t, replace(_run_until_offer(t), say=_run_until_offer(t).say).prove(), "code")


@HOST.case(4, "a proof whose last bit is wrong, and the host's own", "REQ-PAI-1", "a proof that is not compared")
def wrong_proof(t: JoinerUnderTest) -> None:
    first = _run_until_offer(t)
    second = _run_until_offer(t)
    _require_refusal(t, replace(first, proof=_last_bit_flipped(first.proof)).prove(), "code")
    _require_refusal(t, replace(second, proof=second.confirm).prove(), "code")


@HOST.case(5, "a share that is not of order L costs a try", "REQ-PAI-1", "a guess that is not counted")
def bad_share(t: JoinerUnderTest) -> None:
    for point in NOT_OF_ORDER_L:
        t.invitation = t.joiner.invitation(CODE, TESTEE, 0)
        (say := t.attempt())(knock())
        _require_refusal(t, say(message("PROOF", share=b"A" + point, proof=bytes(32))), "code", tries=2)


@HOST.case(6, "three wrong codes close it, also for attempts under way", "REQ-PAI-2", "guesses made side by side")
def three_tries(t: JoinerUnderTest) -> None:
    right_attempt, *wrong_attempts = (_run_until_offer(t, code) for code in (CODE, WRONG, WRONG, WRONG))
    for tries_left, attempt in zip((2, 1, 0), wrong_attempts, strict=True):
        _require_refusal(t, attempt.prove(), "code", tries=tries_left)
    _require_refusal(t, right_attempt.prove(), "closed")


@HOST.case(7, "a code is good once", "REQ-PAI-2", "a second guest")
def once(t: JoinerUnderTest) -> None:
    late_attempt = _run_until_offer(t)
    pairs(t)
    for answer in (late_attempt.prove(), t.attempt()(knock())):
        expect(answer, "REFUSE", reason="closed")


@HOST.case(8, "a code is good for 600 s", "REQ-PAI-2", "a code that never ages")
def ages(t: JoinerUnderTest) -> None:
    _require_refusal(t, _run_until_offer(t).prove(600), "closed")


@HOST.case(9, "32 OFFERs close it", "REQ-PAI-2", "arithmetic on the code that a stranger can time for ever")
def worn(t: JoinerUnderTest) -> None:
    for _ in range(32):
        expect(t.attempt()(knock()), "OFFER")
    _require_refusal(t, t.attempt()(knock()), "closed")


@HOST.case(10, "another version or number is refused, and costs no try", "REQ-PAI-2", "a neighbour who uses up tries")
def others(t: JoinerUnderTest) -> None:
    for _ in range(3):
        _require_refusal(t, t.attempt()(knock(version=2)), "version")
        _require_refusal(t, t.attempt()(knock(number=8)), "number")
    pairs(t)


@HOST.case(11, "what is malformed or out of turn ends its attempt alone", "REQ-JOI-1", "noise that uses up tries")
def noise(t: JoinerUnderTest) -> None:
    early_proof = message("PROOF", share=bytes(33), proof=bytes(32))
    for frame in (b"", b"\1", b"\xff", knock()[:-1], knock(key=b"short"), knock(name="../x"), early_proof):
        expect(t.attempt()(frame), ENDED)
    expect(_run_until_offer(t).say(knock()), ENDED)
    pairs(t)


@HOST.case(12, "a KNOCK with an unknown field", "REQ-JOI-1", "a closed list of fields")
def unknown_field(t: JoinerUnderTest) -> None:
    _pairs(t, knock(new=1))


def _run_guest_until_proof(t: JoinerUnderTest, **changes: object) -> tuple[GuestPairingAttempt, bytes, bytes, bytes]:
    """Give a guest an OFFER with these changes. Return the guest, its proof, and both expected proofs."""
    guest = t.joiner.guest(CODE, TESTEE)
    expect(guest.knock, "KNOCK", version=1, number=CODE.number, key=TESTEE.key, name=TESTEE.name)
    fields = {"key": HARNESS.key, "name": HARNESS.name, "share": (side := spake(guest.knock, HARNESS)).start()}
    answer = expect(outcome(guest.prove, message("OFFER", **fields | changes)), "PROOF")
    return guest, answer["proof"], *proofs(side, answer["share"], message("OFFER", **fields))


@GUEST.case(100, "the right code pairs", "REQ-PAI-1", "a PROOF of another making")
def joins(t: JoinerUnderTest) -> None:
    guest, sent_proof, expected_proof, confirm = _run_guest_until_proof(t)
    same(sent_proof, expected_proof, "the proof")
    same(outcome(guest.confirmed, message("CONFIRM", proof=confirm)), HARNESS, "the host")


@GUEST.case(101, "an OFFER that was changed on the way", "REQ-PAI-1", "a key that no proof covers")
def changed_offer(t: JoinerUnderTest) -> None:
    for changes in ({"key": b"x" * 32}, {"name": "relay"}, {"new": 1}):
        guest, sent_proof, expected_proof, confirm = _run_guest_until_proof(t, **changes)
        same(sent_proof == expected_proof, False, "a proof that the host would take")
        same(outcome(guest.confirmed, message("CONFIRM", proof=confirm)), None, "the host")


@GUEST.case(102, "a proof whose last bit is wrong, the guest's own, and REFUSE", "REQ-PAI-1", "a host that is believed")
def wrong_confirm(t: JoinerUnderTest) -> None:
    guest, sent_proof, _, confirm = _run_guest_until_proof(t)
    answers = [message("CONFIRM", proof=bad_proof) for bad_proof in (_last_bit_flipped(confirm), sent_proof)]
    for answer in (*answers, message("REFUSE", reason="code")):
        same(outcome(guest.confirmed, answer), None, "the host")


@GUEST.case(103, "a share that is not of order L gets no PROOF", "REQ-PAI-1", "a library's error that gets out")
def bad_offer(t: JoinerUnderTest) -> None:
    for point in NOT_OF_ORDER_L:
        offer = message("OFFER", key=HARNESS.key, name=HARNESS.name, share=b"B" + point)
        expect(outcome(t.joiner.guest(CODE, TESTEE).prove, offer), ENDED)


@GUEST.case(104, "the OFFER and CONFIRM of an earlier attempt", "REQ-PAI-1", "a scalar that is used twice")
def replayed_host(t: JoinerUnderTest) -> None:
    first, second = (t.joiner.guest(CODE, TESTEE) for _ in range(2))
    offer = message("OFFER", key=HARNESS.key, name=HARNESS.name, share=(side := spake(first.knock, HARNESS)).start())
    share, _ = (expect(outcome(guest.prove, offer), "PROOF")["share"] for guest in (first, second))
    same(outcome(second.confirmed, message("CONFIRM", proof=proofs(side, share, offer)[1])), None, "the host")
