"""Conformance cases for a drafter's rounds. Spec: SPEC.md 7.4 to 7.7, 10.

In a *round*, a STEP item (family STP) asks for `depth` drafts after the *anchor*, the last committed token. It brings
the target's hidden states (*taps*) for the new positions, and may commit the previous round (CMT). The reply has one
*row* per draft (ROW), which is the distribution that it was drawn from (RNG). A *lane* is an acceptance rule, and a
*key* is a slot, its generation and a round.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`. `t.refuses` requires an ERROR, and `t.is_dead` that the slot has failed until it is reset.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from ...frame import encode_frame
from ...limits import POSITION_MAX, ROUND_MAX
from ...messages import Commit, ErrorMessage, Step, StepItem
from ...prefix import Key
from ...registry import ErrorCode, Lane, MessageType, SupportPolicy
from ..as_verifier import DrafterUnderTest
from ..forge import raw_frame, with_values
from ..record import CaseFamily, Role
from ..verdicts import Unmet

STP = CaseFamily("STP", Role.DRAFTER)
ROW = CaseFamily("ROW", Role.DRAFTER)
CMT = CaseFamily("CMT", Role.DRAFTER)
RNG = CaseFamily("RNG", Role.DRAFTER)
E = ErrorCode


def _connect_and_open(t: DrafterUnderTest, **changes: Any) -> None:
    t.hello()
    t.open(**changes)


@STP.case(1, "rounds follow one another", "REQ-STP-4", bug="a context that drifts from the anchor")
def rounds(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for accepted in (0, 1, 2, 5, 0, 3):
        t.round(accept=accepted)


def _drafts_at_depth(depth: int, t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.require(depth <= t.terms.max_depth, f"depth {depth}")
    t.round(depth=depth)
    t.round(depth=depth, accept=depth)


for _value in range(1, 6):
    STP.add(1 + _value, f"depth {_value}", "REQ-STP-5", "replies of one depth only", partial(_drafts_at_depth, _value))


def _refuses_changed_item(
    code: ErrorCode, change: Callable[[DrafterUnderTest, StepItem], dict[str, Any]], t: DrafterUnderTest
) -> None:
    """Require that a STEP with one wrong field gets an ERROR, and fails its slot."""
    _connect_and_open(t)
    item = t.make.item()
    bad_item = replace(item, **change(t, item))
    t.refuses(code, t.make.step_frame(bad_item), Key(bad_item.slot, bad_item.generation, bad_item.round))
    t.is_dead()


_Change = Callable[[DrafterUnderTest, StepItem], dict[str, Any]]
_INVALID_ITEMS: tuple[tuple[int, str, str, ErrorCode, str, _Change], ...] = (
    (
        10,
        "depth above the negotiated maximum",
        "REQ-STP-5",
        E.DEPTH_OUT_OF_RANGE,
        "a reply larger than its staging",
        lambda t, item: {"depth": t.terms.max_depth + 1},
    ),
    (
        11,
        "another lane than that of OPEN",
        "REQ-STP-5",
        E.LANE_MISMATCH,
        "rows for another acceptance rule",
        lambda t, item: {"lane": Lane.MATCH if item.lane is not Lane.MATCH else Lane.GREEDY},
    ),
    (
        12,
        "an anchor token beyond the vocabulary",
        "REQ-STP-5",
        E.TOKEN_OUT_OF_RANGE,
        "an index into the embedding",
        lambda t, item: {"anchor_token": t.facts.compatibility.vocab_size},
    ),
    (
        13,
        "taps after a gap",
        "REQ-STP-4",
        E.CONTEXT_GAP,
        "missing rows that nobody notices",
        lambda t, item: {"tap_first": item.tap_first + 1, "anchor_position": item.anchor_position + 1},
    ),
    (
        14,
        "taps that overlap the context",
        "REQ-STP-4",
        E.CONTEXT_GAP,
        "rows that are appended twice",
        lambda t, item: {"tap_first": item.tap_first - 1, "anchor_position": item.anchor_position - 1},
    ),
    (
        15,
        "an anchor before the context's end",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "an anchor among its own context",
        lambda t, item: {"anchor_position": item.anchor_position - 1},
    ),
    (
        16,
        "an anchor beyond the context's end",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "a hole before the anchor",
        lambda t, item: {"anchor_position": item.anchor_position + 1},
    ),
    (
        17,
        "the last position",
        "REQ-STP-4",
        E.ANCHOR_MISMATCH,
        "position arithmetic that wraps",
        lambda t, item: {"anchor_position": POSITION_MAX},
    ),
    (
        18,
        "a commit before any round",
        "REQ-STP-9",
        E.COMMIT_MISMATCH,
        "a commit of nothing",
        lambda t, item: {"accepted_count": 0, "commit_token": item.anchor_token},
    ),
    (
        19,
        "a commit token beyond the vocabulary",
        "REQ-STP-5",
        E.TOKEN_OUT_OF_RANGE,
        "an index into the embedding",
        lambda t, item: {"accepted_count": 0, "commit_token": t.facts.compatibility.vocab_size},
    ),
)
"""Invalid STEP items, as (number, title, requirement, error code, bug, changed fields)."""
for _number, _title, _requirement, _code, _bug, _change_item in _INVALID_ITEMS:
    STP.add(_number, _title, _requirement, _bug, partial(_refuses_changed_item, _code, _change_item))


@STP.case(20, "STEP of depth 0", "REQ-STP-5", bug="a proposal without rows")
def depth_zero(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    item = t.make.item()
    key = Key(item.slot, item.generation, item.round)
    values = item.values()
    values[7] = 0  # the depth
    message = Step((item,), (t.make.describe_taps(item.taps, 1),))
    t.refuses(E.BAD_FIELD, with_values(message, {0: [values]}, key, [item.taps]), key)
    t.is_dead()


@STP.case(21, "the identical STEP again gets the identical bytes", "REQ-STP-7", bug="a second draw under one key")
def retry(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for accepted in (0, 2):
        item = t.make.item(accept=accepted)
        frame = t.step(item)
        reply = t.reply(item)
        for _ in range(3):
            t.wire.send(frame)
            t.same_bytes(reply.frames, t.reply(item).frames)


@STP.case(22, "the identical STEP again before the reply", "REQ-STP-7", bug="two drafts of one round")
def early_retry(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    item = t.make.item()
    frame = t.make.step_frame(item)
    t.wire.send(frame, frame)
    t.slots[0].round = item.round
    t.slots[0].end = item.anchor_position
    reply = t.reply(item)
    later_frames = [raw for _, raw in t.probe.barrier()]
    if later_frames:
        t.same_bytes(reply.frames, later_frames)
    t.round()


@STP.case(23, "retries are not new rounds", "REQ-RNG-3", bug="a retry that moves the round or the context")
def retry_then_go_on(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for _ in range(3):
        item = t.make.item(accept=1)
        frame = t.step(item)
        t.reply(item)
        t.wire.send(frame)
        t.reply(item)
    report = t.probe.stats()
    if (report.rounds_unresolved, report.replies_cached) != (0, 1):
        raise Unmet("no unresolved round and one reply", f"{report.rounds_unresolved}, {report.replies_cached}")


_CHANGES_UNDER_SAME_KEY: tuple[tuple[int, str, _Change], ...] = (
    (24, "depth", lambda t, item: {"depth": item.depth - 1 or 2}),
    (25, "anchor token", lambda t, item: {"anchor_token": item.anchor_token + 1}),
    (26, "prefix digest", lambda t, item: {"prefix_digest": b"\1" * 8}),
    (27, "context version", lambda t, item: {"context_version": 9}),
    (28, "taps", lambda t, item: {"taps": t.make.taps(1, fill=2)}),
)


def _refuses_reused_key(change: _Change, t: DrafterUnderTest) -> None:
    """Require an ERROR for a STEP that has the key of an answered STEP, but the fields that ``change`` returns."""
    _connect_and_open(t)
    item = t.make.item()
    t.require(item.depth > 1, "depth 2")
    t.step(item)
    t.reply(item)
    t.refuses(E.ROUND_KEY_REUSED, t.make.step_frame(replace(item, **change(t, item))), t.slots[0].key)
    t.is_dead()


for _number, _title, _change_item in _CHANGES_UNDER_SAME_KEY:
    STP.add(
        _number,
        f"the same key with another {_title}",
        "REQ-STP-8",
        "a redraw, or a cached reply to another question",
        partial(_refuses_reused_key, _change_item),
    )


@STP.case(29, "a round that is not above the last one", "REQ-STP-3", bug="a round that is played twice")
def lower_round(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.slots[0].round = 9
    t.round()
    for round_ in (0, 1, 9):
        t.drops(E.STALE_ROUND, t.make.step_frame(t.make.item(accept=None, round=round_)))
    t.round()


@STP.case(30, "rounds may jump, up to the last number", "REQ-STP-3", bug="rounds that must follow one another")
def jump(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for round_ in (1000, 2**31, ROUND_MAX):
        t.round(round=round_)


@STP.case(31, "two rounds of one slot at once", "REQ-STP-3", bug="two unresolved rounds of a slot")
def two_rounds(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    first = t.make.item()
    t.slots[0].round = first.round
    t.slots[0].end = first.anchor_position
    second = t.make.item(accept=None)
    t.slots[0].end = first.tap_first
    t.wire.send(t.make.step_frame(first), t.make.step_frame(second))
    t.slots[0].end = second.anchor_position
    t.slots[0].round = second.round
    answer, raw = t.wire.next("replies, or ERROR ROUND_UNRESOLVED")
    if isinstance(answer.message, ErrorMessage) and answer.message.code is not E.ROUND_UNRESOLVED:
        raise Unmet("ROUND_UNRESOLVED", answer.message.code.name, actual_frame=raw)
    t.reset()
    t.probe.barrier()  # replies may come until the drafter has seen the RESET
    t.alive()


@STP.case(32, "STEP for a free slot", "REQ-LIF-1", bug="a round without a lease")
def free_slot(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    frame = t.make.step_frame(t.make.item())
    t.close()
    t.drops(E.SLOT_NOT_OPEN, frame)


@STP.case(33, "STEP of another session", "REQ-ERR-2", bug="a round that another session pays for")
def other_session(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.drops(E.WRONG_SESSION, t.make.step_frame(t.make.item(session=1)))
    t.alive()


@STP.case(34, "several slots in one STEP", "REQ-STP-2", bug="batches that are answered in part")
def batch(t: DrafterUnderTest) -> None:
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    for slot in range(t.terms.max_slots):
        t.open(slot)
    for _ in range(3):
        items = [t.make.item(slot, accept=1) for slot in range(t.terms.max_slots)]
        t.step(*items)
        t.replies(*items)


@STP.case(35, "one faulty item of a STEP", "REQ-STP-2", bug="a fault that takes its neighbours along")
def faulty_item(t: DrafterUnderTest) -> None:
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    t.open(0)
    t.open(1)
    good_item = t.make.item(0)
    bad_item = t.make.item(1, anchor_position=POSITION_MAX)
    t.wire.send(t.make.step_frame(bad_item, good_item))
    t.slots[0].round = good_item.round
    t.slots[0].end = good_item.anchor_position
    error, raw = t.wire.expect(ErrorMessage)
    if error.prefix.key != Key(1, bad_item.generation, bad_item.round):
        raise Unmet("ERROR under the faulty item's key", str(error.prefix.key), actual_frame=raw)
    t.reply(good_item)
    t.round(0)
    t.is_dead(1)


@STP.case(
    36, "a single item under another key than the prefix", "REQ-STP-1", bug="a prefix that speaks of another slot"
)
def other_key(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    item = t.make.item()
    message = Step((item,), (t.make.describe_taps(item.taps, item.tap_rows),))
    wrong_key = Key(item.slot, item.generation, item.round + 1)
    t.refuses(E.BAD_FIELD, encode_frame(message, wrong_key, [item.taps]), wrong_key)
    t.is_dead()


@STP.case(
    37, "a single item without a key in the prefix", "REQ-STP-1", bug="frames that cannot be dropped from the prefix"
)
def no_key(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    item = t.make.item()
    message = Step((item,), (t.make.describe_taps(item.taps, item.tap_rows),))
    t.drops(E.BAD_FIELD, encode_frame(message, bodies=[item.taps]))
    t.alive()


@STP.case(38, "the context version is echoed", "REQ-STP-10", bug="a completion for another grammar state")
def version(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for value in (0, 1, 2**32 - 1):
        t.round(context_version=value)


@STP.case(39, "STEP without taps", "REQ-STP-4", bug="taps that are required")
def no_taps(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    book = t.slots[0]
    t.round(tap_rows=0)
    t.round(accept=None, tap_rows=0)
    assert book.end == 4


@STP.case(40, "taps without rows, and rows without taps", "REQ-BOD-1", bug="descriptors that are not counted")
def tap_count(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    item = t.make.item()
    key = Key(item.slot, item.generation, item.round)
    t.refuses(E.BAD_DESCRIPTOR, encode_frame(Step((item,), ()), key), key)
    t.is_dead()


@STP.case(41, "target-only rounds in between", "REQ-CMT-3", bug="a drafter that counts rounds")
def alone(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    for _ in range(3):
        t.round(accept=None, tap_rows=3)


@ROW.case(1, "rows are dyadic, with their draws among them", "REQ-ROW-1", bug="a q that is no distribution")
def dyadic(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    for accepted in range(6):
        t.round(accept=accepted)


def _keeps_within_support(policy: SupportPolicy, t: DrafterUnderTest) -> None:
    """Require rows of at most ``policy`` entries, also while another slot has a different support."""
    t.hello()
    t.require(policy <= t.terms.max_support, f"support {int(policy)}")
    t.open(support=policy)
    reply = t.round()
    if max(reply.entries) > policy:
        raise Unmet(f"at most {int(policy)} entries", str(reply.entries))
    if t.terms.max_slots > 1 and t.terms.max_support >= SupportPolicy.K16:
        t.open(1, support=SupportPolicy.K1 if policy is SupportPolicy.K16 else SupportPolicy.K16)
        t.round(1)
    t.round(accept=1)


for _number, _policy in enumerate((SupportPolicy.K1, SupportPolicy.K16, SupportPolicy.K32), 2):
    ROW.add(
        _number,
        f"support {int(_policy)}",
        "REQ-ROW-2",
        "rows of one size only",
        partial(_keeps_within_support, _policy),
    )


@ROW.case(5, "frames of one size, whatever is drafted", "REQ-SEC-5", bug="lengths that tell what was drafted")
def constant(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    sizes = {tuple(len(raw) for raw in t.round(accept=n % 3).frames) for n in range(8)}
    if len(sizes) != 1:
        raise Unmet("one size of replies", str(sorted(sizes)))


@ROW.case(6, "temperature 0 drafts one entry", "REQ-ROW-6", bug="greedy drafts with a distribution")
def greedy(t: DrafterUnderTest) -> None:
    _connect_and_open(t, draft_temperature_micro=0)
    reply = t.round()
    if set(reply.entries) != {1}:
        raise Unmet("rows of one entry", str(reply.entries))


def _commit(accepted: int, t: DrafterUnderTest) -> None:
    """Commit one round with a COMMIT message, and later rounds within the next STEP."""
    _connect_and_open(t)
    t.require(accepted <= t.terms.max_depth, f"depth {accepted}")
    t.round()
    t.commit(0, accepted)
    t.probe.silence()
    t.round(accept=None, tap_rows=accepted + 1)
    t.round(accept=accepted)
    t.round(accept=0)


for _value in range(6):
    CMT.add(
        1 + _value, f"{_value} drafts accepted", "REQ-CMT-1", "arithmetic of accepted drafts", partial(_commit, _value)
    )


@CMT.case(10, "the same commit again", "REQ-CMT-4", bug="a commit that counts twice")
def again(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    frame = t.commit(0, 1)
    t.probe.silence()
    t.drops(E.DUPLICATE, frame)
    t.round(accept=None, tap_rows=2)


@CMT.case(11, "another commit of the same round", "REQ-CMT-1", bug="a round with two outcomes")
def other(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    book = t.slots[0]
    t.round()
    t.commit(0, 1)
    t.probe.silence()
    last_reply = book.reply
    assert last_reply is not None
    position = last_reply.item.anchor_position + 1
    message = Commit(book.session, 0, 5, position, t.make.digest(book, position))
    t.refuses(E.COMMIT_MISMATCH, encode_frame(message, book.key), book.key)
    t.is_dead()


_WRONG_COMMITS: tuple[tuple[int, str, str, ErrorCode, Callable[[Commit], dict[str, Any]]], ...] = (
    (12, "more accepted than the depth", "REQ-CMT-1", E.COMMIT_MISMATCH, lambda c: {"accepted_count": 32}),
    (13, "a position that does not follow", "REQ-CMT-1", E.COMMIT_MISMATCH, lambda c: {"position": c.position + 1}),
    (14, "a token beyond the vocabulary", "REQ-LIM-1", E.TOKEN_OUT_OF_RANGE, lambda c: {"token": 2**31 - 1}),
    (15, "a digest of another history", "REQ-CMT-2", E.DIGEST_MISMATCH, lambda c: {"prefix_digest": b"\1" * 8}),
)


def _refuses_changed_commit(code: ErrorCode, change: Callable[[Commit], dict[str, Any]], t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    book = t.slots[0]
    reply = t.round(depth=min(4, t.terms.max_depth))
    position = reply.item.anchor_position + 1
    valid_commit = Commit(book.session, 0, t.make.token_at(book, position), position, t.make.digest(book, position))
    t.refuses(code, encode_frame(replace(valid_commit, **change(valid_commit)), book.key), book.key)
    t.is_dead()


for _number, _title, _requirement, _code, _change_commit in _WRONG_COMMITS:
    CMT.add(
        _number,
        f"COMMIT: {_title}",
        _requirement,
        "a commit that is believed",
        partial(_refuses_changed_commit, _code, _change_commit),
    )


@CMT.case(16, "COMMIT before any round", "REQ-CMT-5", bug="a commit of nothing")
def nothing(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    book = t.slots[0]
    message = Commit(book.session, 0, 1, book.end + 1, bytes(8))
    t.refuses(E.COMMIT_MISMATCH, encode_frame(message, book.key), book.key)
    t.is_dead()


@CMT.case(17, "COMMIT under the key of another round", "REQ-CMT-1", bug="a commit of the wrong round")
def other_round(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    book = t.slots[0]
    old_counters = t.probe.counters()
    t.commit(0, 1, key=Key(0, book.generation, book.round + 1))
    t.probe.silence()
    if t.probe.counters() == old_counters:
        raise Unmet("a counted drop", "nothing counted")


def _refuses_commit_in_step(code: ErrorCode, change: _Change, t: DrafterUnderTest) -> None:
    """Require an ERROR for a STEP whose commit contradicts the previous round or the anchor."""
    _connect_and_open(t)
    t.round(depth=min(4, t.terms.max_depth))
    item = t.make.item(accept=1)
    bad_item = replace(item, **change(t, item))
    t.refuses(code, t.make.step_frame(bad_item), Key(bad_item.slot, bad_item.generation, bad_item.round))
    t.is_dead()


_STEP_COMMITS: tuple[tuple[int, str, str, ErrorCode, _Change], ...] = (
    (18, "more accepted than the depth", "REQ-CMT-1", E.COMMIT_MISMATCH, lambda t, item: {"accepted_count": 9}),
    (
        19,
        "an anchor that is not the committed token",
        "REQ-CMT-3",
        E.COMMIT_MISMATCH,
        lambda t, item: {"anchor_token": item.anchor_token + 1},
    ),
    (20, "an anchor before the committed token", "REQ-CMT-3", E.COMMIT_MISMATCH, lambda t, item: {"accepted_count": 3}),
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
def twice(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    reply = t.slots[0].reply
    t.commit(0, 1)
    t.probe.silence()
    t.slots[0].reply = reply
    item = t.make.item(accept=1)
    t.refuses(E.COMMIT_MISMATCH, t.make.step_frame(item), Key(0, item.generation, item.round))
    t.is_dead()


@CMT.case(22, "a commit and an anchor further on", "REQ-CMT-3", bug="rounds without the drafter that are forbidden")
def further(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    t.round(accept=1, tap_rows=4)
    t.round(accept=0)


@CMT.case(23, "COMMIT of another session", "REQ-ERR-2", bug="a commit that another session pays for")
def foreign(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    key = t.slots[0].key
    t.drops(E.WRONG_SESSION, encode_frame(Commit(1, 0, 1, 6, bytes(8)), key))
    t.round()


@CMT.case(24, "COMMIT for a free slot", "REQ-LIF-1", bug="a commit without a lease")
def freed(t: DrafterUnderTest) -> None:
    _connect_and_open(t)
    t.round()
    key = t.slots[0].key
    t.close()
    t.drops(E.SLOT_NOT_OPEN, raw_frame(MessageType.COMMIT, b"\x90", key))


@RNG.case(
    1, "a seed gives the same draws in every slot", "REQ-RNG-1", bug="draws that depend on slot or generation numbers"
)
def same_draws(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    t.require(t.terms.max_slots > 2, "three slots")
    t.open(2)
    t.close(2)
    t.open(0, seed=12345)
    for _ in range(40):
        t.make.new_generation()
    t.open(2, seed=12345)
    for accepted in (0, 1, 2):
        first_reply = t.round(0, accept=accepted)
        second_reply = t.round(2, accept=accepted)
        t.same_bytes([first_reply.block], [second_reply.block])


@RNG.case(2, "after RESET too", "REQ-RNG-1", bug="draws that depend on the absolute generation")
def after_reset(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    reply_blocks = []
    for slot in (0, 1):
        book = t.open(slot, seed=77)
        t.round(slot)
        t.make.generation = book.generation
        t.reset(slot)
        reply_blocks.append(t.round(slot).block)
        t.close(slot)
        for _ in range(5):
            t.make.new_generation()
    t.same_bytes(reply_blocks[:1], reply_blocks[1:])


@RNG.case(3, "the first row does not depend on the seed", "REQ-ROW-1", bug="a q that was made after the draw")
def law(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    t.require(t.terms.max_slots > 1, "two slots")
    distributions = []
    for slot, seed in ((0, 1), (1, 2**63 + 9)):
        t.open(slot, seed=seed)
        reply = t.round(slot, depth=1)
        distributions.append(reply.block[16:])
    t.same_bytes(distributions[:1], distributions[1:])


@RNG.case(4, "another round draws again", "REQ-RNG-3", bug="draws that do not depend on the round")
def fresh(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    t.open(seed=5)
    distinct_proposals = {t.round(accept=None, tap_rows=0, round=n).tokens for n in range(1, 17)}
    entries = max(t.slots[0].reply.entries) if t.slots[0].reply else 1
    t.require(entries > 1, "rows of more than one entry")
    if len(distinct_proposals) == 1:
        raise Unmet("draws that differ between 16 rounds", "one draw")


@RNG.case(5, "another choice draws again", "REQ-RNG-1", bug="two proposals of a request that are the same")
def chosen(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    distinct_proposals = set()
    for choice in range(16):
        t.open(seed=5, choice=choice)
        reply = t.round()
        t.require(max(reply.entries) > 1, "rows of more than one entry")
        distinct_proposals.add(reply.tokens)
        t.close()
    if len(distinct_proposals) == 1:
        raise Unmet("draws that differ between 16 choices", "one draw")
