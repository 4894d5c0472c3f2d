"""Finds out whether harness and drafter agree on a secret. If they do not, every case would fail for that reason."""

from contextlib import suppress
from secrets import token_bytes

from ..errors import RemoteProtocolError
from ..frame import encode_frame
from ..hello import Challenge, Reject
from ..limits import AUTH_NONCE_BYTES
from ..registry import ErrorCode
from .as_verifier import DrafterUnderTest
from .testees import Testee
from .verdicts import TimedOut, Unmet

_REFUSALS = (ErrorCode.AUTH_REQUIRED, ErrorCode.AUTH_FAILED, ErrorCode.AUTH_UNSUPPORTED)


def find_secret_refusal(drafter: Testee) -> ErrorCode | None:
    """Return the code with which a drafter refuses the facts' secret, or its absence. Raises `Unreachable`.

    Any other fault is left to the cases.
    """
    link = drafter.connect()
    authentication = drafter.facts.authentication
    try:
        with suppress(Unmet, TimedOut, RemoteProtocolError):
            peer = DrafterUnderTest(link, drafter.facts)
            hello = peer.handshake.offer(auth=token_bytes(AUTH_NONCE_BYTES) if authentication else b"")
            peer.wire.send(encode_frame(hello))
            answer = peer.wire.next("an answer to HELLO")[0].message
            if authentication and isinstance(answer, Challenge):
                answer = peer.handshake.answer_to(bytes(encode_frame(authentication.proven(hello, answer.nonce))))
            if isinstance(answer, Reject) and answer.code in _REFUSALS:
                return answer.code
    finally:
        link.close()
    return None
