"""Conformance cases for a drafter's rounds. Spec: SPEC.md 7.4 to 7.7, 10.

In a round, a STEP item (family STP) asks for `depth` drafts after the anchor. It brings taps for the new positions, and
may commit the previous round (CMT). The reply has one *row* per draft (ROW), which is the distribution that it was
drawn from (RNG). A *key* is a slot, its generation and a round. `accept=n` commits n drafts of the previous round (at
most its depth), and None commits nothing.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from typing import Any

from ...frame import encode_frame
from ...limits import POSITION_MAX, ROUND_MAX
from ...messages import Commit, ErrorMessage, Step, StepItem
from ...prefix import Key
from ...registry import ErrorCode, Lane, MessageType, SupportPolicy
from ..as_verifier.steps import connect_and_open_two_slots, expect_fails_slot
from ..as_verifier.under_test import DrafterHarness
from ..forge import EMPTY_CONTROL, encode_unchecked, raw_frame
from ..judging import expect_same_bytes
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed
from .drafter_tokens import expect_step_refused

STP = CaseFamily("STP", Role.DRAFTER)
ROW = CaseFamily("ROW", Role.DRAFTER)
CMT = CaseFamily("CMT", Role.DRAFTER)
RNG = CaseFamily("RNG", Role.DRAFTER)
E = ErrorCode
_Change = Callable[[DrafterHarness, StepItem], dict[str, Any]]
"""Returns the fields to overwrite in a valid STEP item."""


@STP.case(1, "rounds follow one another", "REQ-STP-4", bug="a context that drifts from the anchor")
def consecutive_rounds(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for accepted in (0, 1, 2, 5, 0, 3):
        harness.run_round(accept=accepted)


def _drafts_at_depth(depth: int, harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.skip_unless(depth <= harness.negotiated.max_depth, f"depth {depth}")
    harness.run_round(depth=depth)
    harness.run_round(depth=depth, accept=depth)


for _value in range(1, 6):
    STP.add(1 + _value, f"depth {_value}", "REQ-STP-5", "replies of one depth only", partial(_drafts_at_depth, _value))


def _refuses_changed_item(code: ErrorCode, change: _Change, harness: DrafterHarness) -> None:
    """Require that a STEP with one wrong field gets an ERROR, and fails its slot."""
    harness.connect_and_open()
    item = harness.make.step_item()
    expect_step_refused(harness, code, replace(item, **change(harness, item)))


# Invalid STEP items, as (number, title, requirement, error code, bug, changed fields).
_INVALID_ITEMS: tuple[tuple[int, str, str, ErrorCode, str, _Change], ...] = (
    (
        10,
        "depth above the negotiated maximum",
        "REQ-STP-5",
        E.DEPTH_OUT_OF_RANGE,
        "a reply larger than its staging",
        lambda harness, item: {"depth": harness.negotiated.max_depth + 1},
    ),
    (
        11,
        "another lane than that of OPEN",
        "REQ-STP-5",
        E.LANE_MISMATCH,
        "rows for another acceptance rule",
        lambda harness, item: {"lane": Lane.MATCH if item.lane is not Lane.MATCH else Lane.GREEDY},
    ),
    (
        12,
        "an anchor token beyond the vocabulary",
        "REQ-STP-5",
        E.TOKEN_OUT_OF_RANGE,
        "an index into the embedding",
        lambda harness, item: {"anchor_token": harness.facts.compatibility.vocab_size},
    ),
    (
        13,
        "taps after a gap",
        "REQ-STP-4",
        E.CONTEXT_GAP,
        "missing rows that nobody notices",
        lambda harness, item: {"tap_first": item.tap_first + 1, "anchor_position": item.anchor_position + 1},
    ),
    (
        14,
        "taps that overlap the context",
        "REQ-STP-4",
        E.CONTEXT_GAP,
        "rows that are appended twice",
        lambda harness, item: {"tap_first": item.tap_first - 1, "anchor_position": item.anchor_position - 1},
    ),
    (
        15,
        "an anchor before the context's end",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "an anchor among its own context",
        lambda harness, item: {"anchor_position": item.anchor_position - 1},
    ),
    (
        16,
        "an anchor beyond the context's end",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "a hole before the anchor",
        lambda harness, item: {"anchor_position": item.anchor_position + 1},
    ),
    (
        17,
        "the last position",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "position arithmetic that wraps",
        lambda harness, item: {"anchor_position": POSITION_MAX},
    ),
    (
        18,
        "a commit before any round",
        "REQ-STP-9",
        E.COMMIT_MISMATCH,
        "a commit of nothing",
        lambda harness, item: {"accepted_count": 0, "commit_token": item.anchor_token},
    ),
    (
        19,
        "a commit token beyond the vocabulary",
        "REQ-STP-5",
        E.TOKEN_OUT_OF_RANGE,
        "an index into the embedding",
        lambda harness, item: {"accepted_count": 0, "commit_token": harness.facts.compatibility.vocab_size},
    ),
)
for _number, _title, _requirement, _code, _bug, _change_item in _INVALID_ITEMS:
    STP.add(_number, _title, _requirement, _bug, partial(_refuses_changed_item, _code, _change_item))


@STP.case(20, "STEP of depth 0", "REQ-STP-5", bug="a proposal without rows")
def depth_zero(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    key = Key(item.slot, item.generation, item.round)
    values = item.values()
    values[7] = 0  # the depth
    message = Step((item,), (harness.make.describe_taps(item.taps, 1),))
    expect_fails_slot(harness, E.BAD_FIELD, encode_unchecked(message, {0: [values]}, key, [item.taps]), key)


@STP.case(21, "the identical STEP again gets the identical bytes", "REQ-STP-7", bug="a second draw under one key")
def retry_gets_same_bytes(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for accepted in (0, 2):
        item = harness.make.step_item(accept=accepted)
        frame = harness.send_step(item)
        reply = harness.expect_reply(item)
        for _ in range(3):
            harness.wire.send(frame)
            expect_same_bytes(reply.frames, harness.expect_reply(item).frames)


@STP.case(22, "the identical STEP again before the reply", "REQ-STP-7", bug="two drafts of one round")
def early_retry(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    frame = harness.make.step_frame(item)
    harness.wire.send(frame, frame)
    harness.slots[0].advance(item)
    reply = harness.expect_reply(item)
    later_frames = [raw for _, raw in harness.probe.ping_barrier()]
    if later_frames:
        expect_same_bytes(reply.frames, later_frames)
    harness.run_round()


@STP.case(23, "retries are not new rounds", "REQ-RNG-3", bug="a retry that moves the round or the context")
def retry_is_no_new_round(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for _ in range(3):
        item = harness.make.step_item(accept=1)
        frame = harness.send_step(item)
        harness.expect_reply(item)
        harness.wire.send(frame)
        harness.expect_reply(item)
    report = harness.probe.stats()
    if (report.rounds_unresolved, report.replies_cached) != (0, 1):
        raise CaseFailed("no unresolved round and one reply", f"{report.rounds_unresolved}, {report.replies_cached}")


_CHANGES_UNDER_SAME_KEY: tuple[tuple[int, str, _Change], ...] = (
    (24, "depth", lambda harness, item: {"depth": item.depth - 1 or 2}),
    (25, "anchor token", lambda harness, item: {"anchor_token": item.anchor_token + 1}),
    (26, "prefix digest", lambda harness, item: {"prefix_digest": b"\1" * 8}),
    (27, "context version", lambda harness, item: {"context_version": 9}),
    (28, "taps", lambda harness, item: {"taps": harness.make.taps(1, fill=2)}),
)


def _refuses_reused_key(change: _Change, harness: DrafterHarness) -> None:
    """Require an ERROR for a STEP that has the key of an answered STEP, but the fields that ``change`` returns."""
    harness.connect_and_open()
    item = harness.make.step_item()
    harness.skip_unless(item.depth > 1, "depth 2")
    harness.send_step(item)
    harness.expect_reply(item)
    expect_step_refused(harness, E.ROUND_KEY_REUSED, replace(item, **change(harness, item)))


for _number, _title, _change_item in _CHANGES_UNDER_SAME_KEY:
    STP.add(
        _number,
        f"the same key with another {_title}",
        "REQ-STP-8",
        "a redraw, or a cached reply to another question",
        partial(_refuses_reused_key, _change_item),
    )


@STP.case(29, "a round that is not above the last one", "REQ-STP-3", bug="a round that is played twice")
def stale_round(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.slots[0].round = 9
    harness.run_round()
    for round_ in (0, 1, 9):
        harness.expect_dropped(
            E.STALE_ROUND, harness.make.step_frame(harness.make.step_item(accept=None, round=round_))
        )
    harness.run_round()


@STP.case(30, "rounds may jump, up to the last number", "REQ-STP-3", bug="rounds that must follow one another")
def round_numbers_may_jump(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for round_ in (1000, 2**31, ROUND_MAX):
        harness.run_round(round=round_)


@STP.case(31, "two rounds of one slot at once", "REQ-STP-3", bug="two unresolved rounds of a slot")
def two_unresolved_rounds(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    first_item = harness.make.step_item()
    harness.slots[0].advance(first_item)
    second_item = harness.make.step_item(accept=None)
    harness.slots[0].context_end = first_item.tap_first
    harness.wire.send(harness.make.step_frame(first_item), harness.make.step_frame(second_item))
    harness.slots[0].advance(second_item)
    answer, raw = harness.wire.next_frame("replies, or ERROR ROUND_UNRESOLVED")
    if isinstance(answer.message, ErrorMessage) and answer.message.code is not E.ROUND_UNRESOLVED:
        raise CaseFailed("ROUND_UNRESOLVED", answer.message.code.name, actual_frame=raw)
    harness.reset_slot()
    harness.probe.ping_barrier()  # replies may come until the drafter has seen the RESET
    harness.expect_slot_works()


@STP.case(32, "STEP for a free slot", "REQ-LIF-1", bug="a round without a lease")
def step_for_free_slot(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    frame = harness.make.step_frame(harness.make.step_item())
    harness.close_slot()
    harness.expect_dropped(E.SLOT_NOT_OPEN, frame)


@STP.case(33, "STEP of another session", "REQ-ERR-2", bug="a round that another session pays for")
def step_of_other_session(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.expect_dropped(E.WRONG_SESSION, harness.make.step_frame(harness.make.step_item(session=1)))
    harness.expect_slot_works()


@STP.case(34, "several slots in one STEP", "REQ-STP-2", bug="batches that are answered in part")
def batched_step(harness: DrafterHarness) -> None:
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    for slot in range(harness.negotiated.max_slots):
        harness.open_slot(slot)
    for _ in range(3):
        items = [harness.make.step_item(slot, accept=1) for slot in range(harness.negotiated.max_slots)]
        harness.send_step(*items)
        harness.expect_replies(*items)


@STP.case(35, "one faulty item of a STEP", "REQ-STP-2", bug="a fault that takes its neighbours along")
def faulty_item(harness: DrafterHarness) -> None:
    connect_and_open_two_slots(harness)
    good_item = harness.make.step_item(0)
    bad_item = harness.make.step_item(1, anchor_position=POSITION_MAX)
    harness.wire.send(harness.make.step_frame(bad_item, good_item))
    harness.slots[0].advance(good_item)
    error, raw = harness.wire.expect(ErrorMessage)
    if error.prefix.key != Key(1, bad_item.generation, bad_item.round):
        raise CaseFailed("ERROR under the faulty item's key", str(error.prefix.key), actual_frame=raw)
    harness.expect_reply(good_item)
    harness.run_round(0)
    harness.expect_slot_failed(1)


@STP.case(
    36, "a single item under another key than the prefix", "REQ-STP-1", bug="a prefix that speaks of another slot"
)
def key_contradicts_item(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    message = Step((item,), (harness.make.describe_taps(item.taps, item.tap_rows),))
    wrong_key = Key(item.slot, item.generation, item.round + 1)
    expect_fails_slot(harness, E.BAD_FIELD, encode_frame(message, wrong_key, [item.taps]), wrong_key)


@STP.case(
    37, "a single item without a key in the prefix", "REQ-STP-1", bug="frames that cannot be dropped from the prefix"
)
def missing_key(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    message = Step((item,), (harness.make.describe_taps(item.taps, item.tap_rows),))
    harness.expect_dropped(E.BAD_FIELD, encode_frame(message, bodies=[item.taps]))
    harness.expect_slot_works()


@STP.case(38, "the context version is echoed", "REQ-STP-10", bug="a completion for another grammar state")
def context_version_is_echoed(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for value in (0, 1, 2**32 - 1):
        harness.run_round(context_version=value)


@STP.case(39, "STEP without taps", "REQ-STP-4", bug="taps that are required")
def step_without_taps(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    harness.run_round(tap_rows=0)
    harness.run_round(accept=None, tap_rows=0)
    assert tracked.context_end == 4


@STP.case(40, "taps without rows, and rows without taps", "REQ-BOD-1", bug="descriptors that are not counted")
def missing_taps_body(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    key = Key(item.slot, item.generation, item.round)
    expect_fails_slot(harness, E.BAD_DESCRIPTOR, encode_frame(Step((item,), ()), key), key)


@STP.case(41, "target-only rounds in between", "REQ-CMT-3", bug="a drafter that counts rounds")
def target_only_rounds(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    for _ in range(3):
        harness.run_round(accept=None, tap_rows=3)


@ROW.case(1, "rows are dyadic, with their draws among them", "REQ-ROW-1", bug="a q that is no distribution")
def valid_distributions(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for accepted in range(6):
        harness.run_round(accept=accepted)


def _keeps_within_support(policy: SupportPolicy, harness: DrafterHarness) -> None:
    """Require rows of at most ``policy`` entries, also while another slot has a different support."""
    harness.connect()
    harness.skip_unless(policy <= harness.negotiated.max_support, f"support {int(policy)}")
    harness.open_slot(support=policy)
    reply = harness.run_round()
    if max(reply.entries) > policy:
        raise CaseFailed(f"at most {int(policy)} entries", str(reply.entries))
    if harness.negotiated.max_slots > 1 and harness.negotiated.max_support >= SupportPolicy.K16:
        harness.open_slot(1, support=SupportPolicy.K1 if policy is SupportPolicy.K16 else SupportPolicy.K16)
        harness.run_round(1)
    harness.run_round(accept=1)


for _number, _policy in enumerate((SupportPolicy.K1, SupportPolicy.K16, SupportPolicy.K32), 2):
    ROW.add(
        _number,
        f"support {int(_policy)}",
        "REQ-ROW-2",
        "rows of one size only",
        partial(_keeps_within_support, _policy),
    )


@ROW.case(5, "frames of one size, whatever is drafted", "REQ-SEC-5", bug="lengths that tell what was drafted")
def constant_frame_size(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    sizes = {tuple(len(raw) for raw in harness.run_round(accept=n % 3).frames) for n in range(8)}
    if len(sizes) != 1:
        raise CaseFailed("one size of replies", str(sorted(sizes)))


@ROW.case(6, "temperature 0 drafts one entry", "REQ-ROW-6", bug="greedy drafts with a distribution")
def greedy_rows_are_one_hot(harness: DrafterHarness) -> None:
    harness.connect_and_open(draft_temperature_micro=0)
    reply = harness.run_round()
    if set(reply.entries) != {1}:
        raise CaseFailed("rows of one entry", str(reply.entries))


def _commits_accepted_drafts(accepted: int, harness: DrafterHarness) -> None:
    """Commit one round with a COMMIT message, and later rounds within the next STEP."""
    harness.connect_and_open()
    harness.skip_unless(accepted <= harness.negotiated.max_depth, f"depth {accepted}")
    harness.run_round()
    harness.send_commit(0, accepted)
    harness.probe.expect_silence()
    harness.run_round(accept=None, tap_rows=accepted + 1)
    harness.run_round(accept=accepted)
    harness.run_round(accept=0)


for _value in range(6):
    CMT.add(
        1 + _value,
        f"{_value} drafts accepted",
        "REQ-CMT-1",
        "arithmetic of accepted drafts",
        partial(_commits_accepted_drafts, _value),
    )


@CMT.case(10, "the same commit again", "REQ-CMT-4", bug="a commit that counts twice")
def duplicate_commit(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    frame = harness.send_commit(0, 1)
    harness.probe.expect_silence()
    harness.expect_dropped(E.DUPLICATE, frame)
    harness.run_round(accept=None, tap_rows=2)


@CMT.case(11, "another commit of the same round", "REQ-CMT-1", bug="a round with two outcomes")
def conflicting_commit(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    harness.run_round()
    harness.send_commit(0, 1)
    harness.probe.expect_silence()
    last_reply = tracked.reply
    assert last_reply is not None
    position = last_reply.item.anchor_position + 1
    message = Commit(tracked.session, 0, 5, position, harness.make.digest(tracked, position))
    expect_fails_slot(harness, E.COMMIT_MISMATCH, encode_frame(message, tracked.key), tracked.key)


_WRONG_COMMITS: tuple[tuple[int, str, str, ErrorCode, Callable[[Commit], dict[str, Any]]], ...] = (
    (12, "more accepted than the depth", "REQ-CMT-1", E.COMMIT_MISMATCH, lambda commit: {"accepted_count": 32}),
    (
        13,
        "a position that does not follow",
        "REQ-CMT-1",
        E.COMMIT_MISMATCH,
        lambda commit: {"position": commit.position + 1},
    ),
    (14, "a token beyond the vocabulary", "REQ-LIM-1", E.TOKEN_OUT_OF_RANGE, lambda commit: {"token": 2**31 - 1}),
    (15, "a digest of another history", "REQ-CMT-2", E.DIGEST_MISMATCH, lambda commit: {"prefix_digest": b"\1" * 8}),
)


def _refuses_changed_commit(
    code: ErrorCode, change: Callable[[Commit], dict[str, Any]], harness: DrafterHarness
) -> None:
    tracked = harness.connect_and_open()
    reply = harness.run_round(depth=min(4, harness.negotiated.max_depth))
    position = reply.item.anchor_position + 1
    valid_commit = Commit(
        tracked.session, 0, harness.make.token_at(tracked, position), position, harness.make.digest(tracked, position)
    )
    harness.expect_error(code, encode_frame(replace(valid_commit, **change(valid_commit)), tracked.key), tracked.key)
    harness.expect_slot_failed()


for _number, _title, _requirement, _code, _change_commit in _WRONG_COMMITS:
    CMT.add(
        _number,
        f"COMMIT: {_title}",
        _requirement,
        "a commit that is believed",
        partial(_refuses_changed_commit, _code, _change_commit),
    )


@CMT.case(16, "COMMIT before any round", "REQ-CMT-5", bug="a commit of nothing")
def commit_before_any_round(harness: DrafterHarness) -> None:
    tracked = harness.connect_and_open()
    message = Commit(tracked.session, 0, 1, tracked.context_end + 1, bytes(8))
    expect_fails_slot(harness, E.COMMIT_MISMATCH, encode_frame(message, tracked.key), tracked.key)


@CMT.case(17, "COMMIT under the key of another round", "REQ-CMT-1", bug="a commit of the wrong round")
def commit_of_other_round(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    tracked = harness.slots[0]
    old_counters = harness.probe.counters()
    harness.send_commit(0, 1, key=Key(0, tracked.generation, tracked.round + 1))
    harness.probe.expect_silence()
    if harness.probe.counters() == old_counters:
        raise CaseFailed("a counted drop", "nothing counted")


def _refuses_commit_in_step(code: ErrorCode, change: _Change, harness: DrafterHarness) -> None:
    """Require an ERROR for a STEP whose commit contradicts the previous round or the anchor."""
    harness.connect_and_open()
    harness.run_round(depth=min(4, harness.negotiated.max_depth))
    item = harness.make.step_item(accept=1)
    expect_step_refused(harness, code, replace(item, **change(harness, item)))


_STEP_COMMITS: tuple[tuple[int, str, str, ErrorCode, _Change], ...] = (
    (18, "more accepted than the depth", "REQ-CMT-1", E.COMMIT_MISMATCH, lambda harness, item: {"accepted_count": 9}),
    (
        19,
        "an anchor that is not the committed token",
        "REQ-CMT-3",
        E.COMMIT_MISMATCH,
        lambda harness, item: {"anchor_token": item.anchor_token + 1},
    ),
    (
        20,
        "an anchor before the committed token",
        "REQ-CMT-3",
        E.COMMIT_MISMATCH,
        lambda harness, item: {"accepted_count": 3},
    ),
)
for _number, _title, _requirement, _code, _change_item in _STEP_COMMITS:
    CMT.add(
        _number,
        f"STEP commits {_title}",
        _requirement,
        "a commit that is believed",
        partial(_refuses_commit_in_step, _code, _change_item),
    )


@CMT.case(21, "COMMIT and a commit in the next STEP", "REQ-CMT-1", bug="a round that is committed twice")
def commit_repeated_in_step(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    reply = harness.slots[0].reply
    harness.send_commit(0, 1)
    harness.probe.expect_silence()
    harness.slots[0].reply = reply
    expect_step_refused(harness, E.COMMIT_MISMATCH, harness.make.step_item(accept=1))


@CMT.case(22, "a commit and an anchor further on", "REQ-CMT-3", bug="rounds without the drafter that are forbidden")
def anchor_beyond_commit(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    harness.run_round(accept=1, tap_rows=4)
    harness.run_round(accept=0)


@CMT.case(23, "COMMIT of another session", "REQ-ERR-2", bug="a commit that another session pays for")
def commit_of_other_session(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    key = harness.slots[0].key
    harness.expect_dropped(E.WRONG_SESSION, encode_frame(Commit(1, 0, 1, 6, bytes(8)), key))
    harness.run_round()


@CMT.case(24, "COMMIT for a free slot", "REQ-LIF-1", bug="a commit without a lease")
def commit_for_free_slot(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    key = harness.slots[0].key
    harness.close_slot()
    harness.expect_dropped(E.SLOT_NOT_OPEN, raw_frame(MessageType.COMMIT, EMPTY_CONTROL, key))


@RNG.case(
    1, "a seed gives the same draws in every slot", "REQ-RNG-1", bug="draws that depend on slot or generation numbers"
)
def same_draws_in_every_slot(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 2, "three slots")
    harness.open_slot(2)
    harness.close_slot(2)
    harness.open_slot(0, seed=12345)
    for _ in range(40):
        harness.make.new_generation()
    harness.open_slot(2, seed=12345)
    for accepted in (0, 1, 2):
        first_reply = harness.run_round(0, accept=accepted)
        second_reply = harness.run_round(2, accept=accepted)
        expect_same_bytes([first_reply.block], [second_reply.block])


@RNG.case(2, "after RESET too", "REQ-RNG-1", bug="draws that depend on the absolute generation")
def same_draws_after_reset(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    reply_blocks = []
    for slot in (0, 1):
        tracked = harness.open_slot(slot, seed=77)
        harness.run_round(slot)
        harness.make.generation = tracked.generation
        harness.reset_slot(slot)
        reply_blocks.append(harness.run_round(slot).block)
        harness.close_slot(slot)
        for _ in range(5):
            harness.make.new_generation()
    expect_same_bytes(reply_blocks[:1], reply_blocks[1:])


@RNG.case(3, "the first row does not depend on the seed", "REQ-ROW-1", bug="a q that was made after the draw")
def distribution_ignores_seed(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    distributions = []
    for slot, seed in ((0, 1), (1, 2**63 + 9)):
        harness.open_slot(slot, seed=seed)
        reply = harness.run_round(slot, depth=1)
        distributions.append(reply.block[16:])  # without the record, which holds the drawn token
    expect_same_bytes(distributions[:1], distributions[1:])


@RNG.case(4, "another round draws again", "REQ-RNG-3", bug="draws that do not depend on the round")
def draws_depend_on_round(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect_and_open(seed=5)
    distinct_proposals = {harness.run_round(accept=None, tap_rows=0, round=n).tokens for n in range(1, 17)}
    entries = max(harness.slots[0].reply.entries) if harness.slots[0].reply else 1
    harness.skip_unless(entries > 1, "rows of more than one entry")
    if len(distinct_proposals) == 1:
        raise CaseFailed("draws that differ between 16 rounds", "one draw")


@RNG.case(5, "another choice draws again", "REQ-RNG-1", bug="two proposals of a request that are the same")
def draws_depend_on_choice(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect()
    distinct_proposals = set()
    for choice in range(16):
        harness.open_slot(seed=5, choice=choice)
        reply = harness.run_round()
        harness.skip_unless(max(reply.entries) > 1, "rows of more than one entry")
        distinct_proposals.add(reply.tokens)
        harness.close_slot()
    if len(distinct_proposals) == 1:
        raise CaseFailed("draws that differ between 16 choices", "one draw")
