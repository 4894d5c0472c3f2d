"""The drafter's side of the handshake: it checks a verifier's HELLO, and encodes ACCEPT or REJECT (SPEC.md 6).

The worker that owns the connection decides which of the two is sent. The *terms* are the limits that ACCEPT fixes. With
a shared secret, a HELLO first gets a CHALLENGE. Until the verifier has proven the secret, the drafter compares no field
of the HELLO, and reveals none of the drafter's values.
"""

from ..connection_state import ConnectionState
from ..errors import LocalProtocolError, RemoteProtocolError
from ..events import DrafterEvent, HelloReceived
from ..frame import encode_frame
from ..hello import Challenge, Hello, Reject
from ..limits import AUTH_NONCE_BYTES
from ..messages import ErrorMessage
from ..negotiation import (
    Mismatch,
    Negotiated,
    accept_message,
    common_version,
    compatibility_for,
    first_mismatch,
    negotiate,
    refusal_values,
    with_remark,
)
from ..registry import ErrorCode, MessageType, Scope
from ..states import DrafterState


class DrafterHandshake:
    """Holds the latest HELLO, with the terms to offer or the reason to refuse it."""

    def __init__(self, shared: ConnectionState[DrafterState]) -> None:
        self._shared = shared
        self._hello: Hello | None = None
        self._refusal: tuple[ErrorCode, Mismatch] | None = None
        self._offer: Negotiated | None = None
        self._challenge: tuple[Hello, bytes] | None = None  # the challenged HELLO, and the nonce that it must prove
        self._proof_nonce = b""
        self._told_hello_required = False

    def on_hello(self, message: Hello) -> list[DrafterEvent]:
        """Drop the old terms and judge the HELLO; there is no event while a CHALLENGE waits for its proof."""
        self._shared.negotiated = None
        self._shared.move("hello")
        self._hello = message
        self._refusal = None
        self._offer = None
        self._told_hello_required = False
        try:
            if not self._authenticate(message):
                return []
            version = common_version(self._shared.parameters, message)
            drafter_compatibility = compatibility_for(self._shared.parameters.compatibility, version)
            mismatch = first_mismatch(drafter_compatibility, message, version)
            if mismatch is None:
                self._offer = negotiate(self._shared.parameters, message, version)
                return [HelloReceived(code=None, mismatch=None, negotiated=self._offer, hello=message)]
            code = ErrorCode.INCOMPATIBLE
        except RemoteProtocolError as error:
            code = error.code
            mismatch = refusal_values(self._shared.parameters, message, error)
        self._shared.count(code)
        self._refusal = code, mismatch
        return [HelloReceived(code, mismatch, negotiated=None, hello=message)]

    def accept(self) -> memoryview:
        """Return the ACCEPT frame for the pending HELLO. Its terms hold from now on."""
        hello = self._pending_hello()
        offer = self._offer
        if offer is None:
            raise LocalProtocolError(ErrorCode.INCOMPATIBLE, "ACCEPT", "reject this HELLO")
        self._shared.move("accept")
        self._shared.negotiated = offer
        message = accept_message(self._shared.parameters, hello, offer)
        authentication = self._shared.parameters.authentication
        if authentication is not None:
            message = authentication.sealed(message, hello, self._proof_nonce)
        return encode_frame(message)

    def reject(self, code: ErrorCode | None = None, remark: str = "") -> memoryview:
        """Return the REJECT frame for the pending HELLO. ``code`` replaces the reason that the comparison gave."""
        hello = self._pending_hello()
        reason = code or ErrorCode.INCOMPATIBLE
        field = ""
        drafter_value = ""
        verifier_value = ""
        if self._refusal is not None:
            refusal, mismatch = self._refusal
            reason = code or refusal
            field = mismatch.field
            drafter_value = mismatch.local
            verifier_value = mismatch.peer
        verifier_value = with_remark(verifier_value, remark)
        self._shared.move("reject")
        epoch = self._shared.parameters.epoch
        return encode_frame(Reject(epoch, hello.epoch, hello.serial, reason, field, drafter_value, verifier_value))

    def refuse_early(self, kind: MessageType, known: bool) -> None:
        """Count a frame that came before the handshake, and ask for a HELLO once.

        Its sender may not have noticed a restart. ``known`` says whether a drafter ever takes this type of message.
        """
        if not known:
            self._shared.count(ErrorCode.UNEXPECTED_MESSAGE)
            return
        self._shared.count(ErrorCode.HELLO_REQUIRED)
        in_handshake = self._shared.state in (DrafterState.HELLO_RECEIVED, DrafterState.CHALLENGED)
        if not in_handshake and not self._told_hello_required and kind is not MessageType.ERROR:
            self._told_hello_required = True
            self._shared.queue(ErrorMessage(ErrorCode.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection"))

    def _pending_hello(self) -> Hello:
        hello = self._hello
        if self._shared.state is not DrafterState.HELLO_RECEIVED or hello is None:
            raise LocalProtocolError(ErrorCode.HELLO_REQUIRED, "HELLO", "wait for HelloReceived")
        return hello

    def _authenticate(self, hello: Hello) -> bool:
        """Return True if ``hello`` needs no more proof, and False if it has been answered with a CHALLENGE.

        A challenge is valid for one attempt. Raises :class:`RemoteProtocolError` AUTH_UNSUPPORTED, AUTH_REQUIRED or
        AUTH_FAILED.
        """
        challenge = self._challenge
        self._challenge = None
        self._proof_nonce = b""
        authentication = self._shared.parameters.authentication
        if authentication is None:
            if hello.auth:
                raise RemoteProtocolError(ErrorCode.AUTH_UNSUPPORTED, "HELLO.auth")
            return True
        if not hello.auth:
            raise RemoteProtocolError(ErrorCode.AUTH_REQUIRED, "HELLO.auth")
        if len(hello.auth) == AUTH_NONCE_BYTES:  # the first HELLO, which has a nonce but no proof
            nonce = authentication.nonce()
            self._challenge = hello, nonce
            self._shared.move("challenge")
            self._shared.queue(Challenge(self._shared.parameters.epoch, hello.epoch, hello.serial, nonce))
            return False
        if challenge is None or not authentication.verifier_is_genuine(hello, *challenge):
            raise RemoteProtocolError(ErrorCode.AUTH_FAILED, "HELLO.auth")
        self._proof_nonce = challenge[1]
        return True
