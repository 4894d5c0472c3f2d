"""Pairs a host and a guest by a short one-time code.

The messages KNOCK, OFFER, PROOF and CONFIRM authenticate each side's public CURVE key, with which ZeroMQ then encrypts
their link. The package spake2 derives a key that both ends share only if they have the same code, and have seen the
same keys and names. An eavesdropper learns nothing about the code, and a participant can test one guess.

The host checks the guest's proof before it sends a proof in return, so it counts every guess. spake2 does not run in
constant time, so both ends also limit how often a stranger can make them compute with the code.

The module is in this package because the conformance cases and the fuzzer must run the real pairing.
"""

import hmac
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from spake2 import SPAKE2_A, SPAKE2_B

from .fields import JoinError, JoinRecord
from .messages import VERSION, Confirm, Knock, Offer, Proof, Refuse, decode, encode, name_of

FRAME_BYTES_MAX: Final = 1024
# The limits of one code.
TRIES: Final = 3  # guesses
MAX_KNOCKS: Final = 32
LIFE_S: Final = 600

Entropy = Callable[[int], bytes]


@dataclass(frozen=True, slots=True)
class Party:
    """The identity of a host or a guest: its public CURVE key and its name."""

    key: bytes
    name: str


@dataclass(frozen=True, slots=True)
class PairingCode:
    """A pairing code. The `words` are the secret. The `number` is announced, and tells invitations apart."""

    number: int
    words: tuple[str, ...]

    def __str__(self) -> str:
        return "-".join((str(self.number), *self.words))


class RefusedError(JoinError):
    """The peer has answered with the REFUSE `refusal`."""

    def __init__(self, refusal: Refuse) -> None:
        super().__init__(f"REFUSE ({refusal.reason})")
        self.refusal = refusal


def _expect[Message: JoinRecord](frame: bytes, kind: type[Message]) -> Message:
    if isinstance(message := decode(frame), Refuse):
        raise RefusedError(message)
    if not isinstance(message, kind):
        raise JoinError(f"no {name_of(kind)}")
    return message


def _shared_key(spake: SPAKE2_A | SPAKE2_B, share: bytes) -> bytes | None:
    """Finish SPAKE2 with the peer's message `share`. Return None unless that is a valid point of the Ed25519 curve."""
    if int.from_bytes(share[1:], "little") % 2**255 % (2**255 - 19) == 1:
        return None  # the neutral element, which the library refuses in only one of its four encodings
    try:
        return bytes(spake.finish(share))
    except Exception:  # the library refuses a bad point with errors of several kinds, assertions among them
        return None


def _proof(key: bytes, role: bytes, offer: bytes) -> bytes:
    return hmac.digest(key, b"dspark join " + role + offer, "sha256")


def offerer(frame: bytes) -> Party:
    """Return the identity that an OFFER claims, which is not yet authenticated. Raises JoinError."""
    offer = _expect(frame, Offer)
    return Party(offer.key, offer.name)


class GuestPairingAttempt:
    """A guest's attempt to pair. Send `knock`, answer the OFFER with `prove`, and pass the CONFIRM to `confirmed`.

    `own` is the guest's identity, and `entropy(n)` returns n random bytes.
    """

    def __init__(self, code: PairingCode, own: Party, entropy: Entropy = os.urandom) -> None:
        self.knock = encode(Knock(version=VERSION, number=code.number, key=own.key, name=own.name))
        self._code = code
        self._entropy = entropy
        self._expected_host_proof = b""
        self._claimed = Party(b"", "")  # the host, as its OFFER claims

    def prove(self, frame: bytes) -> bytes:
        """Return the PROOF that answers an OFFER. Raises JoinError.

        Each call lets the OFFER's sender test one guess at the code, even if only by timing it.
        """
        offer = _expect(frame, Offer)
        identities = {"idA": self.knock, "idB": offer.key + offer.name.encode()}
        spake = SPAKE2_A(str(self._code).encode(), **identities, entropy_f=self._entropy)
        share = spake.start()
        if (key := _shared_key(spake, offer.share)) is None:
            raise JoinError("a bad OFFER (share)")
        self._expected_host_proof = _proof(key, b"host", frame)
        self._claimed = Party(offer.key, offer.name)
        return encode(Proof(share=share, proof=_proof(key, b"guest", frame)))

    def confirmed(self, frame: bytes) -> Party:
        """Check the CONFIRM, and return the host that it authenticates. Raises JoinError."""
        if not hmac.compare_digest(_expect(frame, Confirm).proof, self._expected_host_proof):
            raise JoinError("a CONFIRM without the code")
        return self._claimed


@dataclass(slots=True)
class Invitation:
    """The host's record of a code. It is valid for one pairing, within `LIFE_S`, `TRIES` guesses and `MAX_KNOCKS`."""

    code: PairingCode
    own: Party  # the host
    since_s: float  # its creation, by the wall clock, which also runs while the machine sleeps, and may be set back
    tries: int = TRIES  # the guesses that are left
    knocks: int = 0
    guest: Party | None = None  # who has used the code

    @property
    def is_used_up(self) -> bool:
        """Whether the guesses or the offers are used up."""
        return self.tries <= 0 or self.knocks > MAX_KNOCKS

    def is_open(self, now_s: float) -> bool:
        """Return whether a guest can still pair with this code."""
        return self.guest is None and not self.is_used_up and abs(now_s - self.since_s) < LIFE_S


class HostPairingAttempt:
    """The host's side of one attempt to pair. Reply to each frame with `answer`, until the attempt `is_over`."""

    def __init__(self, invitation: Invitation, entropy: Entropy = os.urandom) -> None:
        self.is_over = False
        self._invitation = invitation
        self._entropy = entropy
        self._pending_offer: tuple[SPAKE2_B, bytes, Party] | None = None  # SPAKE2's state, the OFFER, and the guest

    def answer(self, frame: bytes, now_s: float) -> bytes:
        """Return the OFFER for a KNOCK, the CONFIRM for a PROOF, or a REFUSE. Raises JoinError for a bad frame."""
        was_over = self.is_over
        self.is_over = True  # every outcome but an OFFER ends the attempt, even an exception
        if was_over or not self._invitation.is_open(now_s):
            return encode(Refuse(reason="closed"))
        return (
            self._offer(frame)
            if self._pending_offer is None
            else self._check_proof(_expect(frame, Proof), *self._pending_offer)
        )

    def _offer(self, frame: bytes) -> bytes:
        knock = _expect(frame, Knock)
        code = self._invitation.code
        host = self._invitation.own
        if knock.version != VERSION or knock.number != code.number:
            return encode(Refuse(reason="number" if knock.version == VERSION else "version"))
        self._invitation.knocks += 1
        if self._invitation.is_used_up:
            return encode(Refuse(reason="closed"))
        spake = SPAKE2_B(str(code).encode(), idA=frame, idB=host.key + host.name.encode(), entropy_f=self._entropy)
        offer = encode(Offer(key=host.key, name=host.name, share=spake.start()))
        self._pending_offer = (spake, offer, Party(knock.key, knock.name))
        self.is_over = False
        return offer

    def _check_proof(self, proof: Proof, spake: SPAKE2_B, offer: bytes, guest: Party) -> bytes:
        self._invitation.tries -= 1
        key = _shared_key(spake, proof.share)
        if key is None or not hmac.compare_digest(proof.proof, _proof(key, b"guest", offer)):
            return encode(Refuse(reason="code", tries=self._invitation.tries))
        self._invitation.guest = guest
        return encode(Confirm(proof=_proof(key, b"host", offer)))
