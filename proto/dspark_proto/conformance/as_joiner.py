"""Lets a conformance case test either end of the join protocol (SPEC.md 19).

A *guest* runs `dspark join` to offer itself to a *host*, which runs `dspark serve`. They first pair with a short code,
by SPAKE2, and then keep a link that carries tasks and multiplexed streams to each other's services.

The end under test runs in this process on a virtual clock. The harness plays the other end. It builds its frames and
proofs from the text of the spec, and shares only third-party libraries with the testee.
"""

import hmac
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]
from spake2 import SPAKE2_A, SPAKE2_B

from ..join.fields import JoinError
from ..join.pairing import GuestPairingAttempt, HostPairingAttempt, Invitation, PairingCode, Party
from ..join.session import JoinSession
from .record import Role
from .verdicts import CaseFailed, CaseHarness

CODE: Final = PairingCode(7, ("copper", "violin"))
TESTEE = Party(b"t" * 32, "testee")
HARNESS = Party(b"h" * 32, "harness")
TESTEE_SERVICE = "of-testee"
HARNESS_SERVICE = "of-harness"
ENDED: Final = "the end of the attempt or link"
"""The type that `decode` reports when the testee has given up instead of answering."""
_TYPES_FROM_0: Final = ("DATA", "KNOCK", "OFFER", "PROOF", "CONFIRM", "REFUSE")
_TYPES_FROM_16: Final = ("HELLO", "TASK", "STATUS", "PING", "PONG", "BYE", "OPEN", "CREDIT", "CLOSE")
_TYPE_NAMES: Final = dict(enumerate(_TYPES_FROM_0)) | dict(enumerate(_TYPES_FROM_16, start=16))
_TYPE_BYTES: Final = {name: bytes([number]) for number, name in _TYPE_NAMES.items()}


@dataclass(frozen=True)
class Joiner:
    """An implementation of the join protocol. The default classes are what `dspark serve` and `dspark join` run."""

    invitation: type[Invitation] = Invitation
    host: type[HostPairingAttempt] = HostPairingAttempt
    guest: type[GuestPairingAttempt] = GuestPairingAttempt
    session: type[JoinSession] = JoinSession


def encode(kind: str, **fields: object) -> bytes:
    """Encode a message of the type named ``kind``: its type byte, and then ``fields`` as a msgpack map."""
    return _TYPE_BYTES[kind] + bytes(msgpack.packb(fields))


def encode_data(stream: int, size: int) -> bytes:
    """Encode a DATA message of ``size`` zero bytes for the stream with this id."""
    return _TYPE_BYTES["DATA"] + stream.to_bytes(4, "little") + bytes(size)


def decode(frame: bytes | None) -> dict[str, Any]:
    """Decode a frame to its fields and its `type`. None stands for a testee that has given up."""
    return {"type": ENDED} if frame is None else {"type": _TYPE_NAMES.get(frame[0]), **msgpack.unpackb(frame[1:])}


def expect_message(frame: bytes | None, kind: str, **fields: object) -> dict[str, Any]:
    """Decode a frame, require that it has the type ``kind`` and these ``fields``, and return all its fields."""
    actual = decode(frame)
    expected = {"type": kind, **fields}
    if any(actual.get(name) != value for name, value in expected.items()):
        raise CaseFailed(str(expected), str(actual), actual_frame=frame or b"")
    return actual


def expect_equal(actual: object, expected: object, what: str) -> None:
    """Require that the two values are equal. ``what`` names the value in the failure message."""
    if actual != expected:
        raise CaseFailed(f"{what}: {expected}", str(actual))


def call_testee(method: Callable[..., Any], *arguments: object, if_ended: object = None) -> Any:
    """Return the result of a testee's method, or ``if_ended`` if it gives up. Any other exception fails the case."""
    try:
        return method(*arguments)
    except JoinError:
        return if_ended
    except Exception as error:
        raise CaseFailed("an answer or an orderly end", f"{type(error).__name__}: {error}") from None


def start_spake(knock: bytes, host: Party, code: PairingCode = CODE) -> SPAKE2_A | SPAKE2_B:
    """Return the harness's side of a SPAKE2 exchange, in which ``host`` has received the frame ``knock``."""
    side = SPAKE2_B if host == HARNESS else SPAKE2_A
    return side(str(code).encode(), idA=knock, idB=host.key + host.name.encode())


def compute_proofs(side: SPAKE2_A | SPAKE2_B, share: bytes, offer: bytes) -> tuple[bytes, bytes]:
    """Finish the exchange with the other side's ``share``. Return (the guest's proof, the host's proof)."""
    secret = side.finish(share)
    guest, host = (hmac.digest(secret, b"dspark join " + role + offer, "sha256") for role in (b"guest", b"host"))
    return guest, host


class JoinHarness(CaseHarness):
    """What a case uses to test a host or a guest.

    `outbox` holds the link's messages that the testee has sent and the case has not taken yet. `last_delivered` is the
    last message that the testee has passed to its application.
    """

    def __init__(self, joiner: Joiner, role: Role) -> None:
        self.joiner = joiner
        self.is_host = role is Role.HOST
        self.invitation = joiner.invitation(CODE, TESTEE, 0)
        self.stream_id = 2 if self.is_host else 1
        """The id of the first stream that the harness opens."""

    def start_pairing(self) -> Callable[..., bytes | None]:
        """Open a pairing attempt with the host. Return a function from a frame and the time to the host's answer."""
        host = self.joiner.host(self.invitation)
        return lambda frame, now_s=0: call_testee(host.answer, frame, now_s)

    def start_link(self) -> None:
        """Start a new link, on which the harness has not sent anything yet."""
        self.outbox: list[bytes] = []
        self.last_delivered: object = None
        self.sequence_number = 0
        self.now_s = 0.0
        self._frames_received = 0
        self.session = self.joiner.session(self._on_testee_frame, [TESTEE_SERVICE], 0, is_host=self.is_host)

    def start_link_with_hellos(self) -> None:
        """Start a new link, and exchange both HELLOs."""
        self.start_link()
        self.expect_accepted(encode("HELLO", version=1, services=[HARNESS_SERVICE]))
        self.outbox.clear()

    def expect_accepted(self, *messages: bytes) -> None:
        """Send the messages, and require that the link stays open."""
        for encoded_message in messages:
            if not self._survives(encoded_message):
                raise CaseFailed("a link that goes on", ENDED, actual_frame=encoded_message)

    def expect_link_ends(self, encoded_message: bytes) -> None:
        """Send a message, and require that the testee ends the link."""
        if self._survives(encoded_message):
            raise CaseFailed(ENDED, "a link that goes on", actual_frame=encoded_message)

    def expect_task_refused(self, task: bytes) -> None:
        """Require the end of the link, or the STATUS `failed`."""
        if self._survives(task):
            expect_message(self.pop_message(), "STATUS", task=decode(task)["number"], phase="failed")

    def pop_message(self) -> bytes:
        """Remove and return the testee's oldest message in `outbox`, which must not be empty."""
        if not self.outbox:
            raise CaseFailed("a message", "none")
        return self.outbox.pop(0)

    def advance_clock(self, now_s: float) -> bool:
        """Advance the clock to ``now_s``, and return whether the testee keeps the link open."""
        self.now_s = now_s
        return call_testee(self.session.tick, now_s, if_ended=ENDED) is not ENDED

    def _survives(self, encoded_message: bytes) -> bool:
        """Send a message with the next sequence number, and return whether the testee keeps the link open."""
        frame = self.sequence_number.to_bytes(4, "little") + encoded_message
        self.sequence_number += 1
        delivered = call_testee(self.session.receive, frame, self.now_s, if_ended=ENDED)
        if delivered is not ENDED:
            self.last_delivered = delivered
        return delivered is not ENDED

    def _on_testee_frame(self, frame: bytes) -> None:
        expect_equal(int.from_bytes(frame[:4], "little"), self._frames_received, "a frame's count")
        self._frames_received += 1
        self.outbox.append(frame[4:])
