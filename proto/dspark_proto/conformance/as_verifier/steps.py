"""The sequences of a harness's calls that several cases for drafters share."""

from ...buffers import Buffer
from ...messages import StepItem
from ...prefix import Key
from ...registry import ErrorCode
from ..judging import expect_same_bytes
from .under_test import DrafterHarness


def connect_and_open_two_slots(harness: DrafterHarness) -> None:
    """Perform the handshake, and open slots 0 and 1. Skips the case if the drafter has only one slot."""
    harness.skip_unless(harness.connect().max_slots > 1, "two slots")
    harness.open_slot(0)
    harness.open_slot(1)


def run_round_and_retry(harness: DrafterHarness) -> StepItem:
    """Run a valid round, and require that the same STEP gets the same reply again. Return the STEP's item."""
    reply = harness.run_round()
    harness.wire.send(harness.make.step_frame(reply.item))
    expect_same_bytes(reply.frames, harness.expect_reply(reply.item).frames)
    return reply.item


def expect_fails_slot(harness: DrafterHarness, code: ErrorCode, frame: Buffer, key: Key) -> None:
    """Send ``frame``, and require that it gets an ERROR under ``key``, and that slot 0 fails until RESET."""
    harness.expect_error(code, frame, key)
    harness.expect_slot_failed()
