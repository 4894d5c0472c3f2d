"""Checks that the harness and a drafter have the same shared secret, since every case would fail otherwise."""

from contextlib import closing, suppress
from secrets import token_bytes

from ..errors import RemoteProtocolError
from ..frame import encode_frame
from ..hello import Challenge, Reject
from ..limits import AUTH_NONCE_BYTES
from ..registry import ErrorCode
from .as_verifier.under_test import DrafterHarness
from .testees import Testee
from .verdicts import CaseFailed, TimedOut

_AUTH_ERROR_CODES = (ErrorCode.AUTH_REQUIRED, ErrorCode.AUTH_FAILED, ErrorCode.AUTH_UNSUPPORTED)


def find_secret_refusal(drafter: Testee) -> ErrorCode | None:
    """Try a handshake, and return the drafter's authentication error, or None if it reports no such error.

    Any other fault is left to the cases. Raises `Unreachable`.
    """
    authentication = drafter.facts.authentication
    with closing(drafter.connect()) as link, suppress(CaseFailed, TimedOut, RemoteProtocolError):
        harness = DrafterHarness(link, drafter.facts)
        hello = harness.handshake.make_hello(auth=token_bytes(AUTH_NONCE_BYTES) if authentication else b"")
        harness.wire.send(encode_frame(hello))
        answer = harness.wire.next_frame("an answer to HELLO")[0].message
        if authentication and isinstance(answer, Challenge):
            answer = harness.handshake.send_hello(bytes(encode_frame(authentication.proven(hello, answer.nonce))))
        if isinstance(answer, Reject) and answer.code in _AUTH_ERROR_CODES:
            return answer.code
    return None
