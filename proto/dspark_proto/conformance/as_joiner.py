"""The handle through which conformance cases test either end of the join protocol (SPEC.md 19).

A *guest* runs `dspark join` to offer itself to a *host*, which runs `dspark serve`. They first pair with a short code,
by SPAKE2, and then keep a link that carries tasks and multiplexed streams to each other's services.

The end under test (the *testee*) runs in this process on a virtual clock. The harness plays the other end. It builds
its frames and proofs from the text of the spec, and shares only third-party libraries with the testee.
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
from .verdicts import Remarks, Unmet

CODE: Final = PairingCode(7, ("copper", "violin"))
TESTEE = Party(b"t" * 32, "testee")
HARNESS = Party(b"h" * 32, "harness")
OFFERED, ASKED = "of-testee", "of-harness"
"""The names of the services that the testee and the harness offer."""
ENDED: Final = "the end of the attempt or link"
_TYPE_NAMES: Final = dict(enumerate(["DATA", "KNOCK", "OFFER", "PROOF", "CONFIRM", "REFUSE"])) | dict(
    enumerate(["HELLO", "TASK", "STATUS", "PING", "PONG", "BYE", "OPEN", "CREDIT", "CLOSE"], 16)
)
_TYPE_BYTES: Final = {name: bytes([number]) for number, name in _TYPE_NAMES.items()}


@dataclass(frozen=True)
class Joiner:
    """The classes of a testee; by default those that `dspark serve` and `dspark join` run."""

    invitation: type[Invitation] = Invitation
    host: type[HostPairingAttempt] = HostPairingAttempt
    guest: type[GuestPairingAttempt] = GuestPairingAttempt
    session: type[JoinSession] = JoinSession


def message(kind: str, **fields: object) -> bytes:
    """Encode a message of the type named ``kind``: its type byte, and then ``fields`` as a msgpack map."""
    return _TYPE_BYTES[kind] + bytes(msgpack.packb(fields))


def data(stream: int, size: int) -> bytes:
    """Encode a DATA message of ``size`` zero bytes for the stream with this id."""
    return _TYPE_BYTES["DATA"] + stream.to_bytes(4, "little") + bytes(size)


def read(frame: bytes | None) -> dict[str, Any]:
    """Decode a frame to its fields and its `type`. None stands for a testee that has given up."""
    return {"type": ENDED} if frame is None else {"type": _TYPE_NAMES.get(frame[0]), **msgpack.unpackb(frame[1:])}


def expect(frame: bytes | None, kind: str, **fields: object) -> dict[str, Any]:
    """Decode a frame, require that it has the type ``kind`` and these ``fields``, and return all its fields."""
    actual = read(frame)
    expected = {"type": kind, **fields}
    if any(actual.get(name) != value for name, value in expected.items()):
        raise Unmet(str(expected), str(actual), actual_frame=frame or b"")
    return actual


def same(actual: object, expected: object, what: str) -> None:
    """Require that the two values are equal. ``what`` names the value in the failure message."""
    if actual != expected:
        raise Unmet(f"{what}: {expected}", str(actual))


def outcome(step: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of calling `step`, or None if the testee gives up."""
    return next(iter(_result(step, *arguments)), None)


def _result(step: Callable[..., Any], *arguments: object) -> list[Any]:
    """Return the result in a list, or an empty list if the testee gives up. Any other exception is its fault."""
    try:
        return [step(*arguments)]
    except JoinError:
        return []
    except Exception as error:
        raise Unmet("an answer or an orderly end", f"{type(error).__name__}: {error}") from None


def spake(knock: bytes, host: Party, code: PairingCode = CODE) -> SPAKE2_A | SPAKE2_B:
    """Return the harness's side of a SPAKE2 exchange with ``host``."""
    side = SPAKE2_B if host == HARNESS else SPAKE2_A
    return side(str(code).encode(), idA=knock, idB=host.key + host.name.encode())


def proofs(side: SPAKE2_A | SPAKE2_B, share: bytes, offer: bytes) -> tuple[bytes, bytes]:
    """Return the guest's proof and the host's proof of the shared secret."""
    secret = side.finish(share)
    guest, host = (hmac.digest(secret, b"dspark join " + role + offer, "sha256") for role in (b"guest", b"host"))
    return guest, host


class JoinerUnderTest(Remarks):
    """A host or a guest, as a case drives it.

    `sent` holds the link's messages that the testee has sent and the case has not taken yet. `told` is the last message
    that the testee has passed to its owner.
    """

    def __init__(self, joiner: Joiner, role: Role) -> None:
        self.joiner = joiner
        self.is_host = role is Role.HOST
        self.invitation = joiner.invitation(CODE, TESTEE, 0)
        self.stream = 2 if self.is_host else 1
        """The first stream id that the harness may open."""

    def attempt(self) -> Callable[..., bytes | None]:
        """Open a pairing attempt with the host. Return a function from a frame and the time to the host's answer."""
        host = self.joiner.host(self.invitation)
        return lambda frame, now_s=0: outcome(host.answer, frame, now_s)

    def connect(self) -> None:
        """Start a new link, on which the harness has not sent anything yet."""
        self.sent: list[bytes] = []
        self.told: object = None
        self.count = 0
        self.now_s = 0.0
        self._frames_received = 0
        self.session = self.joiner.session(self._on_testee_frame, [OFFERED], 0, is_host=self.is_host)

    def link(self) -> None:
        """Start a new link, and exchange both HELLOs."""
        self.connect()
        self.takes(message("HELLO", version=1, services=[ASKED]))
        self.sent.clear()

    def takes(self, *messages: bytes) -> None:
        """Send the messages, and require that the link stays open."""
        for encoded_message in messages:
            if not self._survives(encoded_message):
                raise Unmet("a link that goes on", ENDED, actual_frame=encoded_message)

    def refuses(self, encoded_message: bytes) -> None:
        """Send a message, and require that the testee ends the link."""
        if self._survives(encoded_message):
            raise Unmet(ENDED, "a link that goes on", actual_frame=encoded_message)

    def refuses_task(self, task: bytes) -> None:
        """Require the end of the link, or the STATUS `failed`."""
        if self._survives(task):
            expect(self.answer(), "STATUS", task=read(task)["number"], phase="failed")

    def answer(self) -> bytes:
        """Remove and return the testee's oldest message in `sent`, which must not be empty."""
        if not self.sent:
            raise Unmet("a message", "none")
        return self.sent.pop(0)

    def lasts_until(self, now_s: float) -> bool:
        """Advance the clock to ``now_s``, and return whether the testee keeps the link open."""
        self.now_s = now_s
        return _result(self.session.tick, now_s) != []

    def _survives(self, encoded_message: bytes) -> bool:
        """Send a message behind its sequence number, and return whether the testee keeps the link open."""
        frame = self.count.to_bytes(4, "little") + encoded_message
        self.count = self.count + 1
        if result := _result(self.session.receive, frame, self.now_s):
            self.told = result[0]
        return result != []

    def _on_testee_frame(self, frame: bytes) -> None:
        same(int.from_bytes(frame[:4], "little"), self._frames_received, "a frame's count")
        self._frames_received += 1
        self.sent.append(frame[4:])
