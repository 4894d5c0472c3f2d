"""The harness's side of the handshake with a drafter under test, with and without a secret."""

from collections.abc import Callable
from dataclasses import replace
from secrets import token_bytes
from typing import Any

from ...auth import Authentication
from ...buffers import Buffer
from ...frame import encode_frame
from ...hello import Accept, Challenge, Hello, Reject
from ...limits import AUTH_NONCE_BYTES
from ...negotiation import HelloParameters, hello_message
from ..judging import SlotBook, same, shown
from ..verdicts import Unmet, Unsupported
from .traffic import VerifierSideTraffic


class HarnessHandshake:
    """HELLO and its answers. Each HELLO empties ``slots``."""

    def __init__(self, wire: VerifierSideTraffic, slots: dict[int, SlotBook]) -> None:
        self._wire = wire
        self.facts = wire.facts
        self.slots = slots
        self.serial = 0
        self.accept: Accept | None = None

    def offer(self, **changes: Any) -> Hello:
        """A HELLO that the testee should like; ``changes`` are fields of the message."""
        self.serial += 1
        return replace(hello_message(self.parameters(), self.serial), **changes)

    def parameters(self) -> HelloParameters:
        """What the harness offers."""
        return self.facts.parameters(self._wire.epoch)

    def answer_to(self, hello: Hello | bytes, encode: Callable[[Hello], Buffer] = encode_frame) -> Accept | Reject:
        """Send a HELLO, with a proof where the facts have a secret, and take what comes; every older slot is dead.

        A HELLO that is given as bytes goes out as it is. ``encode`` makes the frames of any other.
        """
        self.slots.clear()
        if self.facts.secret and isinstance(hello, Hello) and not hello.auth:
            return self._proven_answer(replace(hello, auth=token_bytes(AUTH_NONCE_BYTES)), encode)
        self._wire.send(hello if isinstance(hello, bytes) else encode(hello))
        frame, raw = self._wire.next("ACCEPT or REJECT")
        message = frame.message
        if not isinstance(message, Accept | Reject):
            raise Unmet("ACCEPT or REJECT", shown(frame), actual_frame=raw)
        return message

    @property
    def authentication(self) -> Authentication:
        """The authentication from the testee's facts. Reading it skips the case if the testee has no secret."""
        found = self.facts.authentication
        if found is None:
            raise Unsupported("a secret")
        return found

    def challenged(self, hello: Hello, encode: Callable[[Hello], Buffer] = encode_frame) -> bytes:
        """Send a HELLO that asks for a CHALLENGE; returns its nonce."""
        self._wire.send(encode(hello))
        frame, raw = self._wire.expect(Challenge)
        challenge = frame.message
        assert isinstance(challenge, Challenge)
        same("CHALLENGE echo", (hello.epoch, hello.serial), (challenge.verifier_epoch, challenge.serial), raw)
        return challenge.nonce

    def _proven_answer(self, hello: Hello, encode: Callable[[Hello], Buffer]) -> Accept | Reject:
        """The whole of SPEC.md 6.1, the drafter's proof checked."""
        nonce = self.challenged(hello, encode)
        answer = self.answer_to(bytes(encode(self.authentication.proven(hello, nonce))))
        if isinstance(answer, Accept) and not self.authentication.drafter_is_genuine(answer, hello, nonce):
            raise Unmet("the drafter's proof in ACCEPT", answer.auth.hex() or "no proof")
        return answer

    def greet(self, hello: Hello) -> Accept:
        """Connect with this HELLO."""
        answer = self.answer_to(hello)
        if not isinstance(answer, Accept):
            raise Unmet("ACCEPT", f"REJECT {answer.code.name} for {answer.field or 'no field'}")
        self.check_echo(hello, answer)
        self.accept = answer
        self._wire.credit_limit = answer.context_credit_rows
        return answer

    @staticmethod
    def check_echo(hello: Hello, answer: Accept | Reject) -> None:
        """The answer names its HELLO."""
        if (answer.verifier_epoch, answer.serial) != (hello.epoch, hello.serial):
            raise Unmet(f"the HELLO's epoch and serial {hello.serial}", f"{answer.verifier_epoch}, {answer.serial}")

    @property
    def terms(self) -> Accept:
        """The ACCEPT that holds the negotiated terms of the connection."""
        assert self.accept is not None, "say HELLO first"
        return self.accept
