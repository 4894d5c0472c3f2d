"""Performs the verifier's side of the handshake, for conformance cases that test a drafter.

The verifier sends HELLO, and the drafter answers with ACCEPT or REJECT. With a shared secret, a CHALLENGE and a second
HELLO come in between (SPEC.md 6). The testee's *facts* are its model identities and its secret.
"""

from collections.abc import Callable
from copy import replace
from secrets import token_bytes
from typing import Any

from ...auth import Authentication
from ...buffers import Buffer
from ...frame import encode_frame
from ...hello import Accept, Challenge, Hello, Reject
from ...limits import AUTH_NONCE_BYTES
from ...negotiation import HelloParameters, hello_message
from ..judging import TrackedSlot, describe_frame, expect_equal
from ..verdicts import CaseFailed, Unsupported
from .traffic import VerifierSideTraffic


class HarnessHandshake:
    """Sends HELLO and checks the answer. A HELLO frees all of the drafter's slots, so it also empties ``slots``."""

    def __init__(self, wire: VerifierSideTraffic, slots: dict[int, TrackedSlot]) -> None:
        self._wire = wire
        self.facts = wire.facts
        self.slots = slots
        self.serial = 0
        self.accept: Accept | None = None

    def make_hello(self, **changes: Any) -> Hello:
        """Build a HELLO that the testee should accept. ``changes`` overrides its fields."""
        self.serial += 1
        return replace(hello_message(self.parameters(), self.serial), **changes)

    def parameters(self) -> HelloParameters:
        return self.facts.parameters(self._wire.epoch)

    def send_hello(self, hello: Hello | bytes, encode: Callable[[Hello], Buffer] = encode_frame) -> Accept | Reject:
        """Send a HELLO, with a proof if there is a secret, and return the answer.

        A HELLO that is given as bytes is sent unchanged. Otherwise ``encode`` builds its frames.
        """
        self.slots.clear()
        if self.facts.secret and isinstance(hello, Hello) and not hello.auth:
            return self._proven_answer(replace(hello, auth=token_bytes(AUTH_NONCE_BYTES)), encode)
        self._wire.send(hello if isinstance(hello, bytes) else encode(hello))
        frame, raw = self._wire.next_frame("ACCEPT or REJECT")
        message = frame.message
        if not isinstance(message, Accept | Reject):
            raise CaseFailed("ACCEPT or REJECT", describe_frame(frame), actual_frame=raw)
        return message

    @property
    def authentication(self) -> Authentication:
        """The authentication from the testee's facts. Reading it skips the case if the testee has no secret."""
        authentication = self.facts.authentication
        if authentication is None:
            raise Unsupported("a secret")
        return authentication

    def request_challenge(self, hello: Hello, encode: Callable[[Hello], Buffer] = encode_frame) -> bytes:
        """Send the first HELLO of an authenticated handshake, and return the nonce of the drafter's CHALLENGE."""
        self._wire.send(encode(hello))
        challenge, raw = self._wire.expect_message(Challenge)
        expect_equal("CHALLENGE echo", (hello.epoch, hello.serial), (challenge.verifier_epoch, challenge.serial), raw)
        return challenge.nonce

    def _proven_answer(self, hello: Hello, encode: Callable[[Hello], Buffer]) -> Accept | Reject:
        """Run the challenge and response of SPEC.md 6.1, and check the drafter's proof."""
        nonce = self.request_challenge(hello, encode)
        answer = self.send_hello(bytes(encode(self.authentication.proven(hello, nonce))))
        if isinstance(answer, Accept) and not self.authentication.drafter_is_genuine(answer, hello, nonce):
            raise CaseFailed("the drafter's proof in ACCEPT", answer.auth.hex() or "no proof")
        return answer

    def expect_accept(self, hello: Hello) -> Accept:
        """Send ``hello``, and require an ACCEPT."""
        answer = self.send_hello(hello)
        if not isinstance(answer, Accept):
            raise CaseFailed("ACCEPT", f"REJECT {answer.code.name} for {answer.field or 'no field'}")
        self.check_echo(hello, answer)
        self.accept = answer
        self._wire.credit_limit = answer.context_credit_rows
        return answer

    @staticmethod
    def check_echo(hello: Hello, answer: Accept | Reject) -> None:
        """Require that the answer repeats the HELLO's epoch and serial number."""
        if (answer.verifier_epoch, answer.serial) != (hello.epoch, hello.serial):
            raise CaseFailed(
                f"the HELLO's epoch and serial {hello.serial}", f"{answer.verifier_epoch}, {answer.serial}"
            )

    @property
    def negotiated(self) -> Accept:
        """The ACCEPT that holds the negotiated terms of the connection."""
        assert self.accept is not None, "say HELLO first"
        return self.accept
