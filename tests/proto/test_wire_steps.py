"""STEP frames: their size, their retries, and the bodies of their items."""

from copy import replace
from typing import Any

import pytest
from wire_pairs import Pair, connect, digest_of, taps

from dspark_proto import ErrorCode, Lane, LocalProtocolError, StepItem
from dspark_proto.verifier.rounds import step_room


def step_values(pair: Pair, count: int) -> tuple[Any, list[bytes]]:
    items, parts = [], []
    for slot in range(count):
        pair.open(slot, session=slot + 1)
        rows = slot + 1
        item = pair.item(slot=slot, session=slot + 1, tap_rows=rows, taps=taps(rows, slot + 3))
        items.append(item)
        parts.append(bytes(item.taps))
    return items, parts


def test_the_room_of_a_step_is_enough_for_it() -> None:
    for count in range(1, 5):
        pair = connect()
        items, parts = step_values(pair, count)
        room = step_room(items)
        out = memoryview(bytearray(room))
        assert len(pair.verifier.step(items, 0, out)) <= room < sum(map(len, parts)) + 4096 + 64 * (count + 2)


def test_a_retry_without_taps_is_the_same_step() -> None:
    """The first STEP of a slot may bring no taps; sent again it leases nothing."""
    pair = connect()
    pair.open(context_start=3, start_digest=digest_of(1, 2, 3))
    item = pair.item(tap_rows=0, anchor_position=3, prefix_digest=digest_of(1, 2, 3))
    first = bytes(pair.verifier.step([item], 0))
    lease = pair.verifier._slots[0].lease
    assert bytes(pair.verifier.step([item], 5)) == first
    assert pair.verifier._slots[0].lease is lease
    with pytest.raises(LocalProtocolError):
        pair.verifier.step([replace(item, anchor_token=9)], 5)


def test_a_retry_with_other_taps_is_refused() -> None:
    pair = connect()
    pair.open()
    item = pair.item()
    room = memoryview(bytearray(4096))
    first = bytes(pair.verifier.step([item], 0, room))
    assert bytes(pair.verifier.step([item], 0, room)) == first
    with pytest.raises(LocalProtocolError) as refused:
        pair.verifier.step([replace(item, taps=taps(1, 9))], 0, room)
    assert refused.value.code is ErrorCode.ROUND_UNRESOLVED or refused.value.code is ErrorCode.STALE_ROUND


def test_other_bodies_leave_the_item_as_it_was() -> None:
    item = StepItem(1, 2, 3, 4, 5, 6, bytes(8), 5, Lane.MATCH, 7, 2, 9, 10, 1, b"old")
    other = item.with_token_ids(b"ids", b"new")
    assert (item.taps, other.taps, other.token_ids, other) == (b"old", b"new", b"ids", item)
