"""Conformance cases for the life cycle of a drafter's slots. Spec: SPEC.md 7.1 to 7.3, 7.8, 11.

OPEN (family OPN) leases a slot to a session. CONTEXT (CTX) fills it with one *row* of taps per position, within a
flow-control *credit*. OPEN, RESET, CANCEL and CLOSE each start a new *generation* of the slot (GEN), which makes older
frames stale.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace
from functools import partial

from ...frame import encode_frame
from ...limits import GENERATION_MAX
from ...messages import Cancel, Close, Context, Message, Reset
from ...prefix import Key
from ...registry import Cause, ErrorCode, Lane, MessageType, Scope, SupportPolicy
from ..as_verifier.steps import connect_and_open_two_slots, expect_fails_slot
from ..as_verifier.under_test import DrafterHarness
from ..facts import allows_lane
from ..forge import EMPTY_CONTROL, encode_unchecked, field_index, raw_frame, sparse_reply_bytes
from ..judging import expect_same_bytes
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed
from .drafter_tokens import expect_step_refused

OPN = CaseFamily("OPN", Role.DRAFTER)
CTX = CaseFamily("CTX", Role.DRAFTER)
GEN = CaseFamily("GEN", Role.DRAFTER)
E = ErrorCode


@OPN.case(1, "every negotiated slot can be open at once", "REQ-OPN-2", bug="one slot less than negotiated")
def all_slots_open(harness: DrafterHarness) -> None:
    harness.connect()
    for slot in range(harness.negotiated.max_slots):
        harness.open_slot(slot)
    for slot in range(harness.negotiated.max_slots):
        harness.run_round(slot)
    for slot in range(harness.negotiated.max_slots):
        harness.close_slot(slot)
    harness.probe.expect_no_resources()


@OPN.case(
    2, "OPEN of a live slot leaves its lease unharmed", "REQ-OPN-2", bug="a second session that takes over a slot"
)
def open_of_busy_slot(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    message, key = harness.make.open_message()
    harness.expect_error(E.SLOT_BUSY, encode_frame(message, key), key, Scope.SESSION)
    harness.run_round()


@OPN.case(3, "OPEN with the generation of an earlier lease", "REQ-OPN-3", bug="frames of two leases under one key")
def open_with_stale_generation(harness: DrafterHarness) -> None:
    old_generation = harness.connect_and_open().generation
    harness.close_slot()
    for generation in (0, old_generation, old_generation + 1):
        message, _ = harness.make.open_message()
        harness.expect_dropped(E.STALE_GENERATION, encode_frame(message, Key(0, generation)))
    harness.open_slot()
    harness.expect_slot_works()


@OPN.case(4, "generations may jump", "REQ-OPN-3", bug="generations that must follow one another")
def generations_may_jump(harness: DrafterHarness) -> None:
    harness.connect()
    for generation in (1_000, 2**32, 2**62):
        harness.make.generation = generation - 1
        harness.open_slot()
        harness.run_round()
        harness.close_slot()
    harness.probe.expect_silence()
    harness.probe.expect_no_resources()


@OPN.case(5, "support above the negotiated maximum", "REQ-OPN-4", bug="rows larger than the staging for them")
def support_out_of_range(harness: DrafterHarness) -> None:
    harness.connect(
        max_support=16, reply_bytes=sparse_reply_bytes(harness.handshake.parameters().max_depth, support=16)
    )
    message, key = harness.make.open_message(support=SupportPolicy.K32)
    harness.expect_error(E.SUPPORT_OUT_OF_RANGE, encode_frame(message, key), key)
    harness.open_slot()
    harness.expect_slot_works()


@OPN.case(6, "a slot serves again after CLOSE", "REQ-GEN-6", bug="a slot that is used up")
def slot_is_reusable(harness: DrafterHarness) -> None:
    harness.connect()
    for _ in range(5):
        harness.open_slot()
        harness.run_round()
        harness.close_slot()
    harness.probe.expect_no_resources()


@OPN.case(7, "context that starts after 0", "REQ-OPN-6", bug="positions counted from the first row")
def context_starts_after_zero(harness: DrafterHarness) -> None:
    harness.connect_and_open(context_start=1000, start_digest=b"12345678")
    item = harness.make.step_item()
    harness.send_step(item)
    harness.skip_unless(harness.wire.reply_has_drafts(), "contexts that start after position 0")


def _drafts_with_seed(seed: int, harness: DrafterHarness) -> None:
    harness.connect_and_open(seed=seed)
    harness.run_round()


for _number, _value in ((8, 0), (9, 2**63), (10, 2**64 - 1)):
    OPN.add(_number, f"seed {_value}", "REQ-OPN-1", "seeds of one sign only", partial(_drafts_with_seed, _value))


@OPN.case(11, "sessions of any number", "REQ-OPN-1", bug="session numbers cut to 32 bits")
def session_ids_of_64_bits(harness: DrafterHarness) -> None:
    harness.connect()
    for slot, session in enumerate((0, 2**32, 2**64 - 1)):
        harness.skip_unless(slot < harness.negotiated.max_slots, "three slots")
        harness.open_slot(slot, session=session)
        harness.run_round(slot)
        harness.close_slot(slot)


def _drafts_in_lane(lane: Lane, harness: DrafterHarness) -> None:
    """Run rounds with one acceptance rule. The harness checks that every rule but RATIO gets one-hot distributions."""
    harness.skip_unless(allows_lane(harness.facts, lane), f"lane {lane.name}")
    harness.connect_and_open(lane=lane)
    for _ in range(3):
        harness.run_round(accept=1)


for _number, _lane in enumerate(Lane, 12):
    OPN.add(
        _number,
        f"lane {_lane.name} drafts",
        "REQ-LAN-2" if _lane is Lane.RATIO else "REQ-ROW-6",
        "rows of many entries where one is due",
        partial(_drafts_in_lane, _lane),
    )


@CTX.case(
    1,
    "context in several frames, with and without tokens",
    "REQ-CTX-1",
    bug="token bodies that are required, or ignored",
)
def context_in_several_frames(harness: DrafterHarness) -> None:
    harness.connect_and_open(prompt_rows=0)
    harness.send_context(0, 2)
    harness.send_context(0, 1, tokens=False)
    harness.send_context(0, 3)
    harness.run_round()


def _refuses_misplaced_context(delta: int, harness: DrafterHarness) -> None:
    """Require an ERROR for a CONTEXT that starts ``delta`` positions away from the end of the slot's context."""
    tracked = harness.connect_and_open()
    frame = harness.make.context_frame(0, 1, first_position=tracked.context_end + delta)
    expect_fails_slot(harness, E.CONTEXT_GAP, frame, Key(0, tracked.generation))


CTX.add(
    2, "CONTEXT after a gap", "REQ-CTX-2", "missing rows that nobody notices", partial(_refuses_misplaced_context, 1)
)
CTX.add(
    3, "CONTEXT that overlaps", "REQ-CTX-2", "rows that are appended twice", partial(_refuses_misplaced_context, -1)
)


@CTX.case(4, "more context than the credit", "REQ-CTX-4", bug="unbounded memory for context")
def credit_exceeded(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=4)
    harness.open_slot(prompt_rows=0)
    frame = harness.make.context_frame(0, 5)
    expect_fails_slot(harness, E.CREDIT_EXCEEDED, frame, Key(0, harness.slots[0].generation))


@CTX.case(
    5, "credit is granted as context is used", "REQ-CTX-4", bug="a prompt longer than the window never gets through"
)
def credit_is_granted(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=8)
    harness.open_slot(prompt_rows=0)
    rows_sent = 0
    for _ in range(8):
        for _ in range(50):  # a drafter may consume rows only after it has answered the next PING
            if harness.wire.credit_limit <= rows_sent:
                harness.wire.wait(harness.facts.deadline_ms // 50)
                harness.probe.ping_barrier()
        rows = min(4, harness.wire.credit_limit - rows_sent)
        if rows <= 0:
            raise CaseFailed(
                "credit for more rows once the first were used", f"a limit of {harness.wire.credit_limit} rows"
            )
        harness.send_context(0, rows)
        rows_sent += rows
        harness.probe.ping_barrier()
    harness.run_round()


@CTX.case(6, "credit is shared by the slots", "REQ-CTX-4", bug="a window for each slot")
def credit_is_shared(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=4)
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    harness.open_slot(0, prompt_rows=0)
    harness.open_slot(1, prompt_rows=0)
    first_frame = harness.make.context_frame(0, 3)
    second_frame = harness.make.context_frame(1, 3)
    harness.wire.send(first_frame, second_frame)
    harness.slots[0].context_end += 3
    frames = harness.probe.ping_barrier()
    harness.skip_unless(
        bool(frames) or harness.wire.credit_limit < 6, "a window that is not refilled between two frames"
    )
    if not frames:
        raise CaseFailed("CREDIT_EXCEEDED for the second frame", "6 rows within a credit of 4")


@CTX.case(7, "taps of STEP need no credit", "REQ-CTX-4", bug="rounds that starve when the window is used up")
def step_needs_no_credit(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=4)
    harness.open_slot(prompt_rows=4)
    for _ in range(8):
        harness.run_round(accept=2)


@CTX.case(8, "CONTEXT of another session", "REQ-ERR-2", bug="a message that the slot's new owner pays for")
def context_of_other_session(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.expect_dropped(E.WRONG_SESSION, harness.make.context_frame(0, 1, session=1))
    harness.expect_slot_works()


@CTX.case(9, "CONTEXT for a free slot", "REQ-LIF-1", bug="context without a lease")
def context_for_free_slot(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    frame = harness.make.context_frame(0, 1, key=Key(0, tracked.generation))
    harness.close_slot()
    harness.expect_dropped(E.SLOT_NOT_OPEN, frame)
    harness.probe.expect_no_resources()


@CTX.case(10, "CONTEXT while a round is unresolved", "REQ-CTX-3", bug="context under a draft")
def context_during_round(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    frame = harness.make.step_frame(item)
    tracked = harness.slots[0]
    tracked.context_end = item.anchor_position
    harness.wire.send(frame, harness.make.context_frame(0, 1))
    tracked.round = item.round
    answer, raw = harness.wire.next_frame("a reply, or ERROR ROUND_UNRESOLVED")
    if answer.message.TYPE is MessageType.ERROR:
        expect_same_bytes([b"ROUND_UNRESOLVED"], [answer.message.code.name.encode()])  # type: ignore[attr-defined]
        harness.expect_slot_failed()
    elif answer.message.TYPE is not MessageType.ROW:
        raise CaseFailed("ROW or ERROR", answer.message.NAME, actual_frame=raw)


@CTX.case(11, "CONTEXT without rows", "REQ-LIM-1", bug="an empty message that moves nothing")
def context_without_rows(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    message = Context(tracked.session, tracked.context_end, 1, ())
    key = Key(0, tracked.generation)
    expect_fails_slot(harness, E.BAD_FIELD, encode_unchecked(message, {field_index(Context, "rows"): 0}, key), key)


@CTX.case(12, "CONTEXT without TAPS", "REQ-BOD-1", bug="bodies that are not looked for")
def context_without_body(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    key = Key(0, tracked.generation)
    harness.expect_error(E.BAD_DESCRIPTOR, encode_frame(Context(tracked.session, tracked.context_end, 1, ()), key), key)
    harness.expect_slot_failed()


@CTX.case(13, "a large CONTEXT", "REQ-CTX-5", bug="frames that do not fit the receiver")
def large_context(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=512)
    harness.open_slot(prompt_rows=0)
    rows = min(256, harness.negotiated.context_credit_rows, 2**20 // len(harness.make.taps(1)))
    harness.send_context(0, rows)
    harness.run_round()


@CTX.case(14, "credit of a refused CONTEXT comes back", "REQ-CTX-6", bug="a window that each refusal makes smaller")
def refusal_returns_credit(harness: DrafterHarness) -> None:
    harness.connect(context_credit_rows=8)
    tracked = harness.open_slot(prompt_rows=0)
    rows = harness.negotiated.context_credit_rows
    harness.expect_error(
        E.CONTEXT_GAP, harness.make.context_frame(0, rows, first_position=3), Key(0, tracked.generation)
    )
    if harness.wire.credit_limit < 2 * rows:
        raise CaseFailed(f"credit for {2 * rows} rows in the next PONG", f"{harness.wire.credit_limit}")
    harness.expect_slot_failed()


@CTX.case(20, "a digest over other tokens than those of CONTEXT", "REQ-DIG-2", bug="drafting for another history")
def wrong_digest(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item(tap_rows=0)
    expect_step_refused(harness, E.DIGEST_MISMATCH, replace(item, prefix_digest=b"\1" * 8))


@CTX.case(
    21, "a digest that does not follow from the last round", "REQ-DIG-1", bug="a digest that covers the prompt only"
)
def wrong_digest_after_round(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    item = harness.make.step_item(accept=2)
    expect_step_refused(harness, E.DIGEST_MISMATCH, replace(item, prefix_digest=b"\1" * 8))


@CTX.case(22, "an unknown history is adopted", "REQ-DIG-2", bug="refusing what cannot be known")
def unknown_digest_is_adopted(harness: DrafterHarness) -> None:
    harness.skip_unless(not harness.facts.compatibility.reads_tokens, "drafting from taps alone")
    tracked = harness.connect_and_open(prompt_rows=0)
    harness.send_context(0, 4, tokens=False)
    item = replace(harness.make.step_item(), prefix_digest=b"\7" * 8)
    harness.send_step(item)
    harness.expect_reply(item)
    tracked.context_start = item.anchor_position
    tracked.start_digest = b"\7" * 8
    harness.run_round(accept=2)
    harness.run_round(accept=1)


def _drops_stale_ending(kind: type[Reset | Cancel | Close], harness: DrafterHarness) -> None:
    """Require that a RESET, CANCEL or CLOSE is dropped unless its generation is above the current one."""
    tracked = harness.connect_and_open()
    for generation in (0, tracked.generation - 1, tracked.generation):
        message = kind(tracked.session, Cause.PREEMPTED)
        harness.expect_dropped(E.STALE_GENERATION, encode_frame(message, Key(0, generation)))
    harness.expect_slot_works()


def _drops_ending_of_other_session(kind: type[Reset | Cancel | Close], harness: DrafterHarness) -> None:
    """Check that only the session that owns a slot can end it."""
    harness.connect_and_open()
    message = kind(1, Cause.PREEMPTED)
    harness.expect_dropped(E.WRONG_SESSION, encode_frame(message, Key(0, harness.make.new_generation())))
    harness.expect_slot_works()


_ENDING_MESSAGES: tuple[type[Reset | Cancel | Close], ...] = (Reset, Cancel, Close)
for _index, _ending in enumerate(_ENDING_MESSAGES):
    GEN.add(
        1 + _index,
        f"{_ending.NAME} with a generation that is not new",
        "REQ-GEN-2",
        "an old message that ends a new lease",
        partial(_drops_stale_ending, _ending),
    )
    GEN.add(
        4 + _index,
        f"{_ending.NAME} of another session",
        "REQ-ERR-2",
        "a session that ends another one's lease",
        partial(_drops_ending_of_other_session, _ending),
    )


@GEN.case(
    7,
    "RESET kills everything of the old generation",
    "REQ-GEN-3",
    bug="replies of a dead generation that are sent again",
)
def reset_makes_old_step_stale(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    old_step = harness.send_step(item)
    harness.expect_reply(item)
    harness.reset_slot()
    harness.expect_dropped(E.STALE_GENERATION, old_step)
    harness.run_round()


@GEN.case(8, "after RESET the context is empty", "REQ-GEN-3", bug="rows of the old generation that draft on")
def reset_empties_context(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    tracked = harness.reset_slot(prompt_rows=0)
    tracked.context_end = 4
    harness.expect_error(E.CONTEXT_GAP, harness.make.context_frame(0, 1), Key(0, tracked.generation))


@GEN.case(9, "100 RESETs in a row", "REQ-GEN-3", bug="memory that each generation takes and none gives back")
def many_resets(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for _ in range(100):
        harness.reset_slot(prompt_rows=0)
    harness.reset_slot()
    harness.run_round()
    harness.close_slot()
    harness.probe.expect_no_resources()


@GEN.case(10, "CANCEL leaves the slot dormant until RESET", "REQ-GEN-5", bug="a cancelled slot that goes on")
def cancel_suspends_slot(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    harness.cancel_slot()
    harness.expect_dropped(E.SLOT_NEEDS_RESET, harness.make.step_frame(harness.make.step_item()))
    if harness.probe.stats().slots_open != 1:
        raise CaseFailed("one open slot", str(harness.probe.stats().slots_open))
    assert tracked.session == harness.slots[0].session
    harness.reset_slot()
    harness.run_round()


@GEN.case(11, "CANCEL twice, then CLOSE", "REQ-GEN-5", bug="a dormant slot that cannot be given back")
def cancel_twice(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.cancel_slot()
    harness.cancel_slot()
    harness.close_slot()
    harness.probe.expect_silence()
    harness.probe.expect_no_resources()


@GEN.case(
    12, "CANCEL races the reply", "REQ-GEN-5", bug="a reply under a generation that its sender has been told is dead"
)
def cancel_race(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    frame = harness.make.step_frame(item)
    harness.slots[0].advance(item)
    key = Key(0, harness.make.new_generation())
    harness.wire.send(frame, encode_frame(Cancel(item.session, Cause.CLIENT_GONE), key))
    harness.slots[0].generation = key.generation
    for answer, raw in harness.probe.ping_barrier():
        if answer.prefix.generation != item.generation:
            raise CaseFailed(
                f"nothing, or frames of generation {item.generation}", str(answer.prefix.key), actual_frame=raw
            )
    harness.reset_slot()
    harness.run_round()


def _drops_other_generation(kind: MessageType, harness: DrafterHarness) -> None:
    """Require that a message of another generation is dropped without being decoded."""
    old_generation = harness.connect_and_open().generation
    harness.reset_slot()
    for generation in (old_generation, old_generation + 1000):
        harness.expect_dropped(E.STALE_GENERATION, raw_frame(kind, EMPTY_CONTROL, Key(0, generation, 1)))
    harness.run_round()


for _number, _kind in ((13, MessageType.CONTEXT), (14, MessageType.STEP), (15, MessageType.COMMIT)):
    GEN.add(
        _number,
        f"{_kind.name} of another generation",
        "REQ-PFX-9",
        "decoding, and failing a slot for, stale frames",
        partial(_drops_other_generation, _kind),
    )


@GEN.case(16, "CLOSE frees slot, round and reply", "REQ-GEN-6", bug="a lease that outlives its session")
def close_frees_everything(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    report = harness.probe.stats()
    if (report.slots_open, report.replies_cached) != (1, 1):
        raise CaseFailed(
            "one slot and one reply while the session lives", f"{report.slots_open}, {report.replies_cached}"
        )
    harness.close_slot()
    harness.probe.expect_no_resources()


@GEN.case(17, "RESET, CANCEL and CLOSE of a free slot", "REQ-LIF-1", bug="a slot that comes to life without OPEN")
def ending_of_free_slot(harness: DrafterHarness) -> None:
    harness.connect()
    messages: list[Message] = [Reset(1, Cause.PREEMPTED), Cancel(1, Cause.PREEMPTED), Close(1, Cause.FINISHED)]
    for message in messages:
        harness.expect_dropped(E.SLOT_NOT_OPEN, encode_frame(message, Key(0, harness.make.new_generation())))
    harness.probe.expect_no_resources()


@GEN.case(18, "ABA: two generations later, an old key is still dead", "REQ-GEN-2", bug="keys that compare rounds only")
def old_key_stays_stale(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    old_step = harness.send_step(item)
    harness.expect_reply(item)
    harness.close_slot()
    harness.open_slot()
    harness.expect_dropped(E.STALE_GENERATION, old_step)
    harness.reset_slot()
    harness.expect_dropped(E.STALE_GENERATION, old_step)
    harness.run_round()


@GEN.case(19, "a generation above the limit", "REQ-LIM-1", bug="a counter that wraps")
def generation_out_of_range(harness: DrafterHarness) -> None:
    harness.connect()
    message, _ = harness.make.open_message()
    harness.wire.send_message(message, Key(0, GENERATION_MAX + 1))
    harness.probe.ping_barrier()
    if harness.probe.stats().slots_open:
        raise CaseFailed("OPEN refused", "a slot of generation 2^63")


@GEN.case(20, "OPEN frames of two slots do not mix", "REQ-ROL-1", bug="state that is kept once for all slots")
def slots_are_independent(harness: DrafterHarness) -> None:
    connect_and_open_two_slots(harness)
    harness.run_round(0)
    harness.reset_slot(1)
    harness.run_round(0, accept=3)
    harness.close_slot(1)
    harness.run_round(0, accept=1)
