"""Conformance cases (family RNG) which check that a drafter samples with the specified random numbers.

Each draft's random number follows from a `DrawKey`: the seed, position, round, number of generations (slot resets)
since OPEN, and `choice`, which is the index among a request's n completions (SPEC.md 10). The reply includes each
draft's row, so the harness can repeat the draw. A row with a single entry proves nothing, so these cases need the
acceptance rule `Lane.RATIO`, which is rejection sampling.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from ...codec_pipe.dyadic import read_rows
from ...philox import DrawKey, drawn
from ...registry import Lane, SupportPolicy
from ...rows import ReplyLayout
from ..as_verifier.under_test import DrafterHarness
from ..facts import allows_lane
from ..judging import TrackedSlot, ValidatedReply, expect_same_bytes
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed
from .drafter_dense import connect_dense

RNG = CaseFamily("RNG", Role.DRAFTER)
_ROUNDS = 16
"""Enough rounds to rule out luck, since even a wrong random number often draws the likeliest token."""
_PAUSE_MS = 100
"""A pause that is long enough for a drafter to precompute its next round."""


def _check_draws(harness: DrafterHarness, tracked: TrackedSlot, reply: ValidatedReply) -> int:
    """Repeat a reply's draws, and return how many rows had several entries. Raises `CaseFailed` for a wrong token."""
    item = reply.item
    multi_entry_rows = 0
    layout = ReplyLayout(item.depth, int(tracked.support), harness.facts.compatibility.vocab_size)
    for index, row in enumerate(read_rows(reply.block, layout)):
        position = item.anchor_position + 1 + index
        key = DrawKey(tracked.seed, position, item.round, item.generation - tracked.open_generation, tracked.choice)
        expected_token = drawn(row.ids, row.counts, key.uniform())
        if row.token != expected_token:
            raise CaseFailed(
                f"token {expected_token} at position {position}, which u = {key.uniform()} draws from its row",
                f"token {row.token}; the key is {key}",
                actual_frame=reply.frames[0],
            )
        if len(row.counts) - row.counts.count(0) > 1:
            multi_entry_rows += 1
    return multi_entry_rows


def _connect(harness: DrafterHarness) -> None:
    harness.connect()
    _require_ratio_lane(harness)


def _require_ratio_lane(harness: DrafterHarness) -> None:
    harness.skip_unless(allows_lane(harness.facts, Lane.RATIO), "the ratio lane")


def _run_checked_rounds(harness: DrafterHarness, slot: int = 0, rounds: int = _ROUNDS) -> None:
    """Run rounds, and check every draw. Skips the case if all rows were one-hot."""
    multi_entry_rows = sum(
        _check_draws(harness, harness.slots[slot], harness.run_round(slot, accept=n % 3)) for n in range(rounds)
    )
    harness.skip_unless(multi_entry_rows > 0, "rows of more than one entry")


@RNG.case(6, "every token is drawn from its row by its key", "REQ-RNG-4", bug="another word, shift, domain or position")
def draws_follow_key(harness: DrafterHarness) -> None:
    _connect(harness)
    harness.open_slot(seed=0x0123_4567_89AB_CDEF, lane=Lane.RATIO)
    _run_checked_rounds(harness)


@RNG.case(7, "the whole seed and the choice are in the key", "REQ-RNG-4", bug="half a seed, or halves that are swapped")
def key_has_whole_seed_and_choice(harness: DrafterHarness) -> None:
    _connect(harness)
    for seed, choice in ((1, 0), (2**32, 0), (2**64 - 1, 1), (2**63, 255)):
        harness.open_slot(seed=seed, choice=choice, lane=Lane.RATIO)
        _run_checked_rounds(harness, rounds=6)
        harness.close_slot()


@RNG.case(8, "generations are counted from OPEN in the key", "REQ-RNG-1", bug="resets that are counted instead")
def key_counts_generations(harness: DrafterHarness) -> None:
    _connect(harness)
    for _ in range(5):
        harness.make.new_generation()
    harness.open_slot(seed=99, lane=Lane.RATIO)
    _run_checked_rounds(harness, rounds=4)
    for skipped in (0, 3):
        for _ in range(skipped):
            harness.make.new_generation()
        harness.reset_slot()
        _run_checked_rounds(harness, rounds=6)


@RNG.case(9, "items of one STEP are drawn each by its own key", "REQ-RNG-4", bug="one key for a whole batch")
def key_per_item(harness: DrafterHarness) -> None:
    _connect(harness)
    harness.skip_unless(harness.negotiated.max_slots > 1, "two slots")
    for slot in (0, 1):
        harness.open_slot(slot, seed=1000 + slot, prompt_rows=4 + slot, lane=Lane.RATIO)
    multi_entry_rows = 0
    for _ in range(_ROUNDS // 2):
        items = [harness.make.step_item(slot) for slot in (0, 1)]
        harness.send_step(*items)
        multi_entry_rows += sum(
            _check_draws(harness, harness.slots[reply.item.slot], reply) for reply in harness.expect_replies(*items)
        )
    harness.skip_unless(multi_entry_rows > 0, "rows of more than one entry")


@RNG.case(11, "a pause changes no reply", "REQ-RNG-5", bug="work ahead under another key, or on another text")
def pause_changes_nothing(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.connect()
    replies_by_pause: dict[int, list[bytes]] = {0: [], _PAUSE_MS: []}
    for pause_ms, reply_blocks in replies_by_pause.items():
        harness.open_slot(seed=31)
        for accept in (0, 5, 5, 1, 0, 5):
            harness.wire.wait(pause_ms)
            reply_blocks.append(harness.run_round(accept=accept).block)
        harness.close_slot()
    expect_same_bytes(*replies_by_pause.values())


@RNG.case(10, "dense rows are drawn from in the same way", "REQ-RNG-4", bug="another draw for dense rows")
def dense_draws(harness: DrafterHarness) -> None:
    connect_dense(harness)
    _require_ratio_lane(harness)
    harness.open_slot(seed=7, support=SupportPolicy.DENSE, lane=Lane.RATIO)
    _run_checked_rounds(harness, rounds=8)
