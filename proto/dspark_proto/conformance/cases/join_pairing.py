"""Conformance cases (family PAI) for pairing in the join protocol. Spec: SPEC.md 19.

A *guest* (`dspark join`) pairs with a *host* (`dspark serve`) that has shown a short code as its *invitation*. They run
a SPAKE2 exchange: the guest's KNOCK, the host's OFFER, the guest's PROOF, and the host's CONFIRM or REFUSE. A *share*
is one side's curve point, which must be in the Ed25519 subgroup of prime order L.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the other end. TESTEE
and HARNESS are the identities (key and name) of the two ends.
"""

from collections.abc import Callable
from copy import replace
from dataclasses import dataclass
from functools import partial

from ...join.pairing import GuestPairingAttempt, PairingCode
from ..as_joiner import (
    CODE,
    ENDED,
    HARNESS,
    TESTEE,
    JoinHarness,
    call_testee,
    compute_proofs,
    encode,
    expect_equal,
    expect_message,
    start_spake,
)
from ..record import CaseFamily, Role

HOST = CaseFamily("PAI", Role.HOST)
GUEST = CaseFamily("PAI", Role.GUEST)
WRONG_CODE = PairingCode(CODE.number, ("copper", "cello"))
INVALID_SHARES = [y.to_bytes(32, "little") for y in (1, 2**255 + 1, 2**255 - 18, 0, 2, 3)]
"""The neutral element in three encodings, a point of order 4, no point, and a point outside the subgroup."""

make_knock = partial(encode, "KNOCK", version=1, number=CODE.number, key=HARNESS.key, name=HARNESS.name)


def _last_bit_flipped(proof: bytes) -> bytes:
    return proof[:-1] + bytes([proof[-1] ^ 1])


@dataclass(frozen=True)
class _OfferedAttempt:
    """A pairing attempt after the host's OFFER, with the values that follow from the harness's pairing code."""

    send: Callable[..., bytes | None]  # returns the host's answer
    guest_share: bytes
    guest_proof: bytes
    host_proof: bytes

    def prove(self, now_s: float = 0) -> bytes | None:
        """Send the guest's PROOF, and return the host's answer."""
        return self.send(encode("PROOF", share=self.guest_share, proof=self.guest_proof), now_s)


def _run_until_offer(
    harness: JoinHarness, code: PairingCode = CODE, original: bytes = make_knock(), tampered: bytes = b""
) -> _OfferedAttempt:
    """Run the exchange up to the OFFER. `original` is the guest's KNOCK, and `tampered`, if given, arrives instead."""
    send = harness.start_pairing()
    offer = send(tampered or original)
    host_share = expect_message(offer, "OFFER", key=TESTEE.key, name=TESTEE.name)["share"]
    side = start_spake(original, TESTEE, code)
    guest_share = side.start()
    return _OfferedAttempt(send, guest_share, *compute_proofs(side, host_share, offer or b""))


def _require_refusal(harness: JoinHarness, answer: bytes | None, reason: str, **fields: object) -> None:
    expect_message(answer, "REFUSE", reason=reason, **fields)
    expect_equal(harness.invitation.guest, None, "the guest")


def _expect_pairing(harness: JoinHarness, knock_frame: bytes) -> None:
    attempt = _run_until_offer(harness, original=knock_frame)
    expect_message(attempt.prove(), "CONFIRM", proof=attempt.host_proof)
    expect_equal(harness.invitation.guest, HARNESS, "the guest")


@HOST.case(1, "the right code pairs", "REQ-PAI-1", "a CONFIRM of another making")
def right_code_pairs(harness: JoinHarness) -> None:
    _expect_pairing(harness, make_knock())


@HOST.case(2, "a KNOCK whose key or name was changed on the way", "REQ-PAI-1", "a key that no proof covers")
def changed_knock(harness: JoinHarness) -> None:
    for tampered in (make_knock(key=b"x" * 32), make_knock(name="relay")):
        _require_refusal(harness, _run_until_offer(harness, tampered=tampered).prove(), "code")


@HOST.case(3, "the PROOF for another attempt's OFFER", "REQ-PAI-1", "a scalar that is used twice")
def proof_of_other_attempt(harness: JoinHarness) -> None:
    first = _run_until_offer(harness)
    second = _run_until_offer(harness)
    _require_refusal(harness, replace(first, send=second.send).prove(), "code")


@HOST.case(4, "a proof whose last bit is wrong, and the host's own", "REQ-PAI-1", "a proof that is not compared")
def wrong_proof(harness: JoinHarness) -> None:
    first = _run_until_offer(harness)
    second = _run_until_offer(harness)
    _require_refusal(harness, replace(first, guest_proof=_last_bit_flipped(first.guest_proof)).prove(), "code")
    _require_refusal(harness, replace(second, guest_proof=second.host_proof).prove(), "code")


@HOST.case(5, "a share that is not of order L costs a try", "REQ-PAI-1", "a guess that is not counted")
def bad_share(harness: JoinHarness) -> None:
    for point in INVALID_SHARES:
        harness.invitation = harness.joiner.invitation(CODE, TESTEE, 0)
        send = harness.start_pairing()
        send(make_knock())
        _require_refusal(harness, send(encode("PROOF", share=b"A" + point, proof=bytes(32))), "code", tries=2)


@HOST.case(6, "three wrong codes close it, also for attempts under way", "REQ-PAI-2", "guesses made side by side")
def three_tries(harness: JoinHarness) -> None:
    right_attempt, *wrong_attempts = (
        _run_until_offer(harness, code) for code in (CODE, WRONG_CODE, WRONG_CODE, WRONG_CODE)
    )
    for tries_left, attempt in zip((2, 1, 0), wrong_attempts, strict=True):
        _require_refusal(harness, attempt.prove(), "code", tries=tries_left)
    _require_refusal(harness, right_attempt.prove(), "closed")


@HOST.case(7, "a code is good once", "REQ-PAI-2", "a second guest")
def code_is_single_use(harness: JoinHarness) -> None:
    late_attempt = _run_until_offer(harness)
    right_code_pairs(harness)
    for answer in (late_attempt.prove(), harness.start_pairing()(make_knock())):
        expect_message(answer, "REFUSE", reason="closed")


@HOST.case(8, "a code is good for 600 s", "REQ-PAI-2", "a code that never ages")
def code_expires(harness: JoinHarness) -> None:
    _require_refusal(harness, _run_until_offer(harness).prove(now_s=600), "closed")


@HOST.case(9, "32 OFFERs close it", "REQ-PAI-2", "arithmetic on the code that a stranger can time for ever")
def offer_limit(harness: JoinHarness) -> None:
    for _ in range(32):
        expect_message(harness.start_pairing()(make_knock()), "OFFER")
    _require_refusal(harness, harness.start_pairing()(make_knock()), "closed")


@HOST.case(10, "another version or number is refused, and costs no try", "REQ-PAI-2", "a neighbour who uses up tries")
def other_version_or_number(harness: JoinHarness) -> None:
    for _ in range(3):
        _require_refusal(harness, harness.start_pairing()(make_knock(version=2)), "version")
        _require_refusal(harness, harness.start_pairing()(make_knock(number=8)), "number")
    right_code_pairs(harness)


@HOST.case(11, "what is malformed or out of turn ends its attempt alone", "REQ-JOI-1", "noise that uses up tries")
def malformed_messages(harness: JoinHarness) -> None:
    early_proof = encode("PROOF", share=bytes(33), proof=bytes(32))
    for frame in (
        b"",
        b"\1",
        b"\xff",
        make_knock()[:-1],
        make_knock(key=b"short"),
        make_knock(name="../x"),
        early_proof,
    ):
        expect_message(harness.start_pairing()(frame), ENDED)
    expect_message(_run_until_offer(harness).send(make_knock()), ENDED)
    right_code_pairs(harness)


@HOST.case(12, "a KNOCK with an unknown field", "REQ-JOI-1", "a closed list of fields")
def unknown_field(harness: JoinHarness) -> None:
    _expect_pairing(harness, make_knock(new=1))


def _run_guest_until_proof(harness: JoinHarness, **changes: object) -> tuple[GuestPairingAttempt, bytes, bytes, bytes]:
    """Give a guest an OFFER with these changes. Return the guest, its proof, and both expected proofs."""
    guest = harness.joiner.guest(CODE, TESTEE)
    expect_message(guest.knock, "KNOCK", version=1, number=CODE.number, key=TESTEE.key, name=TESTEE.name)
    side = start_spake(guest.knock, HARNESS)
    fields = {"key": HARNESS.key, "name": HARNESS.name, "share": side.start()}
    answer = expect_message(call_testee(guest.prove, encode("OFFER", **fields | changes)), "PROOF")
    return guest, answer["proof"], *compute_proofs(side, answer["share"], encode("OFFER", **fields))


@GUEST.case(100, "the right code pairs", "REQ-PAI-1", "a PROOF of another making")
def guest_pairs(harness: JoinHarness) -> None:
    guest, sent_proof, expected_proof, confirm = _run_guest_until_proof(harness)
    expect_equal(sent_proof, expected_proof, "the proof")
    expect_equal(call_testee(guest.confirmed, encode("CONFIRM", proof=confirm)), HARNESS, "the host")


@GUEST.case(101, "an OFFER that was changed on the way", "REQ-PAI-1", "a key that no proof covers")
def changed_offer(harness: JoinHarness) -> None:
    for changes in ({"key": b"x" * 32}, {"name": "relay"}, {"new": 1}):
        guest, sent_proof, expected_proof, confirm = _run_guest_until_proof(harness, **changes)
        expect_equal(sent_proof == expected_proof, False, "a proof that the host would take")
        expect_equal(call_testee(guest.confirmed, encode("CONFIRM", proof=confirm)), None, "the host")


@GUEST.case(102, "a proof whose last bit is wrong, the guest's own, and REFUSE", "REQ-PAI-1", "a host that is believed")
def wrong_confirm(harness: JoinHarness) -> None:
    guest, sent_proof, _, confirm = _run_guest_until_proof(harness)
    answers = [encode("CONFIRM", proof=bad_proof) for bad_proof in (_last_bit_flipped(confirm), sent_proof)]
    for answer in (*answers, encode("REFUSE", reason="code")):
        expect_equal(call_testee(guest.confirmed, answer), None, "the host")


@GUEST.case(103, "a share that is not of order L gets no PROOF", "REQ-PAI-1", "a library's error that gets out")
def bad_host_share(harness: JoinHarness) -> None:
    for point in INVALID_SHARES:
        offer = encode("OFFER", key=HARNESS.key, name=HARNESS.name, share=b"B" + point)
        expect_message(call_testee(harness.joiner.guest(CODE, TESTEE).prove, offer), ENDED)


@GUEST.case(104, "the OFFER and CONFIRM of an earlier attempt", "REQ-PAI-1", "a scalar that is used twice")
def replayed_host(harness: JoinHarness) -> None:
    first, second = (harness.joiner.guest(CODE, TESTEE) for _ in range(2))
    side = start_spake(first.knock, HARNESS)
    offer = encode("OFFER", key=HARNESS.key, name=HARNESS.name, share=side.start())
    share, _ = (expect_message(call_testee(guest.prove, offer), "PROOF")["share"] for guest in (first, second))
    expect_equal(
        call_testee(second.confirmed, encode("CONFIRM", proof=compute_proofs(side, share, offer)[1])), None, "the host"
    )
