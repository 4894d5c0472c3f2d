"""Conformance cases (family RNG) which check that a drafter samples with the specified random numbers.

Each draft's random number follows from a `DrawKey`: the seed, position, round, number of generations (slot resets)
since OPEN, and `choice`, which is the index among a request's n completions (SPEC.md 10). The reply includes each
draft's distribution (*row*), so the harness can repeat the draw. A row with a single entry proves nothing, so these
cases need the *ratio lane*, the mode with full rejection sampling.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from ...codec_pipe.dyadic import read_rows
from ...philox import DrawKey, drawn
from ...registry import Lane, SupportPolicy
from ...rows import ReplyLayout
from ..as_verifier import DrafterUnderTest
from ..judging import JudgedReply, SlotBook
from ..record import CaseFamily, Role
from ..verdicts import Unmet
from .drafter_dense import connect_dense

RNG = CaseFamily("RNG", Role.DRAFTER)
_ROUNDS = 16
"""Enough rounds to rule out luck, since even a wrong random number often draws the likeliest token."""
_PAUSE_MS = 100
"""A pause that is long enough for a drafter to precompute its next round."""


def repeat_draws(t: DrafterUnderTest, book: SlotBook, reply: JudgedReply) -> int:
    """Repeat a reply's draws, and return how many rows had several entries. Raises `Unmet` for a wrong token."""
    item = reply.item
    multi_entry_rows = 0
    layout = ReplyLayout(item.depth, int(book.support), t.facts.compatibility.vocab_size)
    for index, row in enumerate(read_rows(reply.block, layout)):
        position = item.anchor_position + 1 + index
        key = DrawKey(book.seed, position, item.round, item.generation - book.opened, book.choice)
        expected_token = drawn(row.ids, row.counts, key.uniform())
        if row.token != expected_token:
            raise Unmet(
                f"token {expected_token} at position {position}, which u = {key.uniform()} draws from its row",
                f"token {row.token}; the key is {key}",
                actual_frame=reply.frames[0],
            )
        if len(row.counts) - row.counts.count(0) > 1:
            multi_entry_rows += 1
    return multi_entry_rows


def _connect(t: DrafterUnderTest) -> None:
    t.hello()
    _require_ratio_lane(t)


def _require_ratio_lane(t: DrafterUnderTest) -> None:
    t.require(bool(t.facts.compatibility.lanes & 1 << (Lane.RATIO - 1)), "the ratio lane")


def _draw_rounds(t: DrafterUnderTest, slot: int = 0, rounds: int = _ROUNDS) -> None:
    multi_entry_rows = sum(repeat_draws(t, t.slots[slot], t.round(slot, accept=n % 3)) for n in range(rounds))
    t.require(multi_entry_rows > 0, "rows of more than one entry")


@RNG.case(6, "every token is drawn from its row by its key", "REQ-RNG-4", bug="another word, shift, domain or position")
def by_key(t: DrafterUnderTest) -> None:
    _connect(t)
    t.open(seed=0x0123_4567_89AB_CDEF, lane=Lane.RATIO)
    _draw_rounds(t)


@RNG.case(7, "the whole seed and the choice are in the key", "REQ-RNG-4", bug="half a seed, or halves that are swapped")
def whole_seed(t: DrafterUnderTest) -> None:
    _connect(t)
    for seed, choice in ((1, 0), (2**32, 0), (2**64 - 1, 1), (2**63, 255)):
        t.open(seed=seed, choice=choice, lane=Lane.RATIO)
        _draw_rounds(t, rounds=6)
        t.close()


@RNG.case(8, "generations are counted from OPEN in the key", "REQ-RNG-1", bug="resets that are counted instead")
def generations(t: DrafterUnderTest) -> None:
    _connect(t)
    for _ in range(5):
        t.make.new_generation()
    t.open(seed=99, lane=Lane.RATIO)
    _draw_rounds(t, rounds=4)
    for skipped in (0, 3):
        for _ in range(skipped):
            t.make.new_generation()
        t.reset()
        _draw_rounds(t, rounds=6)


@RNG.case(9, "items of one STEP are drawn each by its own key", "REQ-RNG-4", bug="one key for a whole batch")
def batch(t: DrafterUnderTest) -> None:
    _connect(t)
    t.require(t.terms.max_slots > 1, "two slots")
    for slot in (0, 1):
        t.open(slot, seed=1000 + slot, prompt=4 + slot, lane=Lane.RATIO)
    multi_entry_rows = 0
    for _ in range(_ROUNDS // 2):
        items = [t.make.item(slot) for slot in (0, 1)]
        t.step(*items)
        multi_entry_rows += sum(repeat_draws(t, t.slots[reply.item.slot], reply) for reply in t.replies(*items))
    t.require(multi_entry_rows > 0, "rows of more than one entry")


@RNG.case(11, "a pause changes no reply", "REQ-RNG-5", bug="work ahead under another key, or on another text")
def after_a_pause(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.hello()
    replies_by_pause: dict[int, list[bytes]] = {0: [], _PAUSE_MS: []}
    for pause_ms, reply_blocks in replies_by_pause.items():
        t.open(seed=31)
        for accept in (0, 5, 5, 1, 0, 5):
            t.wire.wait(pause_ms)
            reply_blocks.append(t.round(accept=accept).block)
        t.close()
    t.same_bytes(*replies_by_pause.values())


@RNG.case(10, "dense rows are drawn from in the same way", "REQ-RNG-4", bug="another draw for dense rows")
def dense(t: DrafterUnderTest) -> None:
    connect_dense(t)
    _require_ratio_lane(t)
    t.open(seed=7, support=SupportPolicy.DENSE, lane=Lane.RATIO)
    _draw_rounds(t, rounds=8)
