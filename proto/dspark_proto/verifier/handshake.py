"""The verifier's side of the handshake: it sends HELLO, and checks the drafter's ACCEPT or REJECT (SPEC.md 6).

Only an answer to the latest HELLO counts, which it recognises by the *epoch* (the process's random id) and the serial
number. The *terms* are the limits that ACCEPT fixes. With a shared secret, it answers the drafter's CHALLENGE, and
accepts only an ACCEPT with a proof over this HELLO's nonce.
"""

from copy import replace
from typing import Final

from ..connection_state import ConnectionState
from ..errors import LocalProtocolError, RemoteProtocolError
from ..events import Accepted, Rejected, VerifierEvent
from ..frame import encode_frame
from ..hello import Accept, Challenge, Compatibility, Hello, Reject
from ..limits import HANDSHAKE_DEADLINE_MS, NANOSECONDS_PER_MS
from ..negotiation import VERIFIER_NEEDS_2_1, VERIFIER_NEEDS_2_2, Negotiated, accepted_terms, hello_message
from ..registry import ErrorCode, WireVersion
from ..slots import require
from ..states import VerifierState

HANDSHAKING: Final = (VerifierState.HELLO_SENT, VerifierState.PROOF_SENT)
CONNECTED: Final = (VerifierState.ACTIVE, VerifierState.DRAINING)
"""The states in which the negotiated terms hold."""


class VerifierHandshake:
    """Holds the latest HELLO, and the deadline for its answer."""

    def __init__(self, shared: ConnectionState[VerifierState]) -> None:
        self._shared = shared
        self.serial = 0
        self.version: WireVersion = shared.parameters.versions[0]
        self.hello: Hello | None = None
        self.drafter_nonce = b""
        self.deadline_ns = 0

    def start(self, now_ns: int, version: WireVersion | None, compatibility: Compatibility | None = None) -> memoryview:
        """Return the frame of a new HELLO. Answers to earlier HELLOs are stale from now on."""
        configured = self._shared.parameters
        parameters = configured if compatibility is None else replace(configured, compatibility=compatibility)
        version = version or parameters.versions[0]
        is_known_version = version in parameters.versions
        require(is_known_version, ErrorCode.BAD_VERSION, "HELLO.wire_versions", "not one of the parameters' versions")
        nonce = b"" if parameters.authentication is None else parameters.authentication.nonce()
        self.serial += 1
        self.deadline_ns = now_ns + HANDSHAKE_DEADLINE_MS * NANOSECONDS_PER_MS
        self._shared.move("hello")
        self.version = version
        self.drafter_nonce = b""
        self.hello = hello_message(parameters, self.serial, version, nonce)
        return encode_frame(self.hello)

    def require_complete(self) -> Negotiated:
        """Return the terms. Raises :class:`LocalProtocolError` HELLO_REQUIRED without an accepted connection."""
        terms = self._shared.negotiated
        if terms is None or self._shared.state not in CONNECTED:
            raise LocalProtocolError(ErrorCode.HELLO_REQUIRED, "connection", "complete HELLO first")
        return terms

    def on_challenge(self, message: Challenge) -> list[VerifierEvent]:
        """Queue the HELLO again, now with a proof of the secret."""
        self._check_hello_echo(message.verifier_epoch, message.serial)
        authentication = self._shared.parameters.authentication
        hello = self.hello
        if authentication is None or hello is None:
            raise RemoteProtocolError(ErrorCode.UNEXPECTED_MESSAGE, "CHALLENGE")
        self._shared.move("challenge")
        self.drafter_nonce = message.nonce
        self._shared.queue(authentication.proven(hello, message.nonce))
        return []

    def on_accept(self, message: Accept) -> Accepted | Rejected:
        """Adopt the drafter's terms, unless they or its proof are wrong."""
        self._check_hello_echo(message.verifier_epoch, message.serial)
        try:
            self._check_proof(message)
            terms = accepted_terms(self._shared.parameters, message, self.version)
        except RemoteProtocolError as error:
            self._shared.count(error.code)
            self._shared.move("reject")
            return Rejected(error.code, error.where, local="", peer="")
        self._shared.negotiated = terms
        self._shared.move("accept")
        return Accepted(terms)

    def on_reject(self, message: Reject) -> list[VerifierEvent]:
        """Handle a REJECT, which makes the connection idle again."""
        self._check_hello_echo(message.verifier_epoch, message.serial)
        self._shared.move("reject")
        verifier_value = message.verifier_value
        compatibility = self._shared.parameters.compatibility
        if message.code is ErrorCode.BAD_VERSION and compatibility.reads_tokens:
            verifier_value = VERIFIER_NEEDS_2_2 if compatibility.reads_final_norm else VERIFIER_NEEDS_2_1
        return [Rejected(message.code, message.field, verifier_value, message.drafter_value)]

    def _check_hello_echo(self, epoch: int, serial: int) -> None:
        if (epoch, serial) != (self._shared.parameters.epoch, self.serial):
            raise RemoteProtocolError(ErrorCode.STALE_HELLO, "ACCEPT.serial")

    def _check_proof(self, accept: Accept) -> None:
        """Check that, if there is a secret, the ACCEPT follows a CHALLENGE and proves that the drafter has it too."""
        authentication = self._shared.parameters.authentication
        if authentication is None:
            if accept.auth:
                raise RemoteProtocolError(ErrorCode.AUTH_UNSUPPORTED, "ACCEPT.auth")
            return
        hello = self.hello if self._shared.state is VerifierState.PROOF_SENT else None
        if hello is None or not authentication.drafter_is_genuine(accept, hello, self.drafter_nonce):
            raise RemoteProtocolError(ErrorCode.AUTH_FAILED, "ACCEPT.auth")
