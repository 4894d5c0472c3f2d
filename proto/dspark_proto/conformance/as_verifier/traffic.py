"""Exchanges frames with a drafter under conformance test, in the role of the verifier.

It hides *housekeeping* from the cases: it answers the drafter's PINGs, and tracks its *credit*, which is the number of
context rows that the verifier may send. A PONG with nonce 0 is an unsolicited credit update.
"""

import math
from collections.abc import Sequence
from typing import cast

from ...buffers import Buffer
from ...errors import ProtocolError
from ...facts_file import Facts
from ...frame import Frame, decode_frame, encode_frame
from ...messages import STATUS_OK, Completion, Message, Ping, Pong, Row
from ...prefix import NO_KEY, Key
from ..clock import NS_PER_MS
from ..judging import describe_frame
from ..links import TesteeLink
from ..verdicts import CaseFailed, Skipped, TimedOut

HARNESS_EPOCH = 0x1122334455667788


class VerifierSideTraffic:
    """Sends and receives frames. ``epoch`` identifies the harness's process, as in HELLO and PING."""

    def __init__(self, link: TesteeLink, facts: Facts) -> None:
        self.link = link
        self.facts = facts
        self.epoch = HARNESS_EPOCH
        self.credit_limit = 0

    def send(self, *frames: Buffer) -> None:
        self.link.send(*frames)

    def send_message(self, message: Message, key: Key = NO_KEY, bodies: Sequence[Buffer] = ()) -> bytes:
        """Encode and send a message, and return its frame."""
        frame = bytes(encode_frame(message, key, bodies))
        self.send(frame)
        return frame

    def next_raw(self, timeout_ms: int | None = None, what: str = "an answer") -> bytes:
        """Return the next frame undecoded. Raises :class:`TimedOut`."""
        frame = self.link.receive(self.facts.deadline_ms if timeout_ms is None else timeout_ms)
        if frame is None:
            raise TimedOut(f"{what} did not come")
        return frame

    def next_frame(self, what: str = "an answer") -> tuple[Frame, bytes]:
        """Return the next frame that is not housekeeping, both decoded and as bytes.

        ``what`` names the awaited frame in the message of a timeout.
        """
        end_ns = self.link.clock.now_ns() + self.facts.deadline_ms * NS_PER_MS
        while self.link.clock.now_ns() <= end_ns:
            raw = self.next_raw(what=what)
            frame = self.decode(raw)
            if not self.handle_housekeeping(frame.message):
                return frame, raw
        raise TimedOut(f"{what} did not come")

    def handle_housekeeping(self, message: Message) -> bool:
        """Handle a PING or a credit update. Return False for any other message."""
        if isinstance(message, Ping):
            self.send_message(Pong(self.epoch, message.nonce, load_permille=0, credit_limit=0))
        elif isinstance(message, Pong) and message.nonce == 0:
            self.note_credit(message)
        else:
            return False
        return True

    def expect[M: Message](self, kind: type[M], what: str = "") -> tuple[Frame[M], bytes]:
        """Return the next frame, and require that it is of type ``kind``."""
        frame, raw = self.next_frame(what or kind.NAME)
        if not isinstance(frame.message, kind):
            raise CaseFailed(what or kind.NAME, describe_frame(frame), actual_frame=raw)
        return cast("Frame[M]", frame), raw

    def expect_message[M: Message](self, kind: type[M], what: str = "") -> tuple[M, bytes]:
        """Return the message of the next frame and the frame's bytes, and require that it is of type ``kind``."""
        frame, raw = self.expect(kind, what)
        return frame.message, raw

    def reply_has_drafts(self) -> bool:
        """Read the reply to a STEP. Return True if it has drafts, and False if it is a COMPLETION with an error."""
        frame, raw = self.next_frame("the reply to a STEP")
        if isinstance(frame.message, Completion) and frame.message.status != STATUS_OK:
            return False
        if not isinstance(frame.message, Row):
            raise CaseFailed("ROW or COMPLETION", describe_frame(frame), actual_frame=raw)
        while not isinstance(frame.message, Completion):
            frame, raw = self.next_frame("COMPLETION")
        return True

    def wait(self, ms: int) -> None:
        """Send nothing for ``ms``, and require that only housekeeping arrives meanwhile."""
        if self.link.clock.real and ms > self.facts.max_wait_ms:
            raise Skipped(f"it waits for {ms / 1000:g} s: --max-wait {math.ceil(ms / 1000)} runs it")
        end_ns = self.link.clock.now_ns() + ms * NS_PER_MS
        while (remaining_ms := (end_ns - self.link.clock.now_ns()) // NS_PER_MS) > 0:
            raw = self.link.receive(remaining_ms)
            if raw is not None and not isinstance(self.decode(raw).message, Ping | Pong):
                raise CaseFailed("no frame", describe_frame(self.decode(raw)), actual_frame=raw)

    def decode(self, raw: bytes) -> Frame:
        """Decode a frame, and require that it is well-formed."""
        try:
            return decode_frame(raw)
        except ProtocolError as error:
            raise CaseFailed("a well-formed frame", str(error), actual_frame=raw) from None

    def note_credit(self, pong: Pong) -> None:
        """Record the PONG's credit limit, and require that it has not shrunk."""
        if pong.credit_limit < self.credit_limit:
            raise CaseFailed(f"credit that only grows, at least {self.credit_limit}", str(pong.credit_limit))
        self.credit_limit = pong.credit_limit
