"""Replies whose storage is used again, replies under CRC32C, and replies in several ROWs."""

from copy import replace

import pytest
from wire_pairs import Pair, connect, counted, parameters, reply_arrays

from dspark_proto import (
    Checksum,
    ErrorCode,
    Key,
    Lane,
    LocalProtocolError,
    ProposalReady,
    SupportPolicy,
    WireVersion,
    decode_frame,
    encode_frame,
)
from dspark_proto.bodies import describe
from dspark_proto.checksums import body_checksum


def proposal(pair: Pair, round_: int, depth: int, token: int) -> tuple[list[bytes], ProposalReady]:
    """The frames of a reply, and what the verifier made of them."""
    (item,) = pair.step(pair.item(round_, depth=depth))
    frames = [bytes(frame) for frame in pair.drafter.reply(item, **reply_arrays(depth, token=token))]
    (event,) = pair.down(*frames)
    assert isinstance(event, ProposalReady)
    event.lease.release()
    return frames, event


def test_depths_take_turns_in_one_slots_storage() -> None:
    """What a deeper or shallower reply left behind is in no frame of the next one."""
    pair = connect()
    pair.open()
    for round_, (depth, token) in enumerate([(5, 7), (2, 8), (5, 9), (1, 10), (2, 11), (5, 12)], 1):
        frames, event = proposal(pair, round_, depth, token)
        assert event.tokens == (token,) * depth
        fresh = connect()
        fresh.open()
        for earlier in range(1, round_):
            (item,) = fresh.step(fresh.item(earlier, depth=3))
            fresh.down(*fresh.drafter.reply(item, **reply_arrays(3)))[0].lease.release()
        assert frames == proposal(fresh, round_, depth, token)[0]
    assert counted(pair.verifier.counters) == counted(pair.drafter.counters) == {}


def test_supports_take_turns_in_one_slots_storage() -> None:
    pair = connect()
    for session, support in enumerate((SupportPolicy.K32, SupportPolicy.K16, SupportPolicy.K32), 1):
        pair.open(session=session, support=support)
        (item,) = pair.step(pair.item(1, session=session))
        (event,) = pair.down(*pair.drafter.reply(item, **reply_arrays(support=int(support), token=session)))
        assert (event.tokens, event.support) == ((session,) * 5, support)
        event.lease.release()
        pair.up(pair.verifier.close(0))


def test_a_reply_under_crc32c() -> None:
    """Where one side knows CRC32C alone, descriptors and the reply's checksum have it."""
    pair = connect(parameters(epoch=100, checksums=1 << (Checksum.CRC32C - 1)))
    pair.open()
    frames, event = proposal(pair, 1, 5, 7)
    row, completion = map(decode_frame, frames)
    assert {body.checksum_kind for body in row.message.bodies} == {Checksum.CRC32C}
    whole = b"".join(row.bodies)
    assert completion.message.reply_checksum == body_checksum(Checksum.CRC32C, whole)
    assert completion.message.reply_checksum[4:] == bytes(4)
    assert event.tokens == (7,) * 5


def test_a_damaged_reply_under_crc32c_is_refused() -> None:
    pair = connect(parameters(epoch=100, checksums=1 << (Checksum.CRC32C - 1)))
    pair.open()
    (item,) = pair.step(pair.item(1))
    row, _ = (bytearray(frame) for frame in pair.drafter.reply(item, **reply_arrays()))
    row[-1 - 64] ^= 1
    (event,) = pair.down(row)
    assert event.code is ErrorCode.BAD_BODY_CHECKSUM


def test_a_row_without_one_of_its_bodies_discards_the_round() -> None:
    pair = connect()
    pair.open()
    (item,) = pair.step(pair.item(1))
    row = decode_frame(bytes(pair.drafter.reply(item, **reply_arrays())[0]))
    fewer = replace(row.message, bodies=row.message.bodies[:2])
    (event,) = pair.down(encode_frame(fewer, row.prefix.key, row.bodies[:2]))
    assert (event.code, event.needs_reset) == (ErrorCode.BAD_DESCRIPTOR, False)
    assert len(pair.step(pair.item(2))) == 1


@pytest.mark.parametrize("dense", [False, True])
def test_replies_of_changing_depth_and_session_are_whole_frames(dense: bool) -> None:
    """Every byte of a frame that was filled again is what encoding it from scratch gives, padding included."""
    shape = {"dense_rows": True, "max_support": 1} if dense else {}
    pair = connect(parameters(epoch=100, **shape), parameters(epoch=200, **shape))
    support = SupportPolicy.DENSE if dense else SupportPolicy.K16
    for session in (77, 2**40):
        pair.open(0, session, support=support)
        pair.drafter._slots[0].digest = None
        for round_, depth in enumerate((5, 2, 5, 2, 1, 5, 5), 1):
            (item,) = pair.step(pair.item(round_, session=session, depth=depth))
            arrays = reply_arrays(depth, 1000 if dense else 16, token=round_)
            if dense:
                arrays |= {"ids": b"", "entries": [1000] * depth}
            frames = pair.drafter.reply(item, **arrays)
            for frame in frames:
                decoded = decode_frame(frame)
                assert frame == encode_frame(decoded.message, Key(0, item.generation, round_), decoded.bodies)
            (ready,) = pair.down(*frames)
            assert (ready.tokens, bytes(ready.q)) == ((round_,) * depth, bytes(arrays["q"]))
            ready.lease.release()
        pair.up(pair.verifier.close(0))


def test_a_reconnect_in_another_version_has_layouts_of_its_own() -> None:
    both = (WireVersion.V2_0, WireVersion.V1_0)
    pair = connect(parameters(epoch=100, versions=both), parameters(epoch=200, versions=both))
    for version, widest in ((WireVersion.V2_0, 3), (WireVersion.V1_0, 1)):
        pair.up(pair.verifier.hello(0, version))
        pair.down(pair.drafter.accept(0))
        pair.open(0, support=SupportPolicy.K1, lane=Lane.GREEDY)
        pair.drafter._slots[0].digest = None
        (item,) = pair.step(pair.item(1, lane=Lane.GREEDY))
        frames = pair.drafter.reply(item, **reply_arrays(5, 1))
        (ready,) = pair.down(*frames)
        assert (ready.tokens, len(decode_frame(frames[0]).bodies)) == ((7,) * 5, widest)
        ready.lease.release()


def test_a_reply_that_is_refused_names_its_reason() -> None:
    pair = connect()
    pair.open(0, 77, support=SupportPolicy.K16)
    (item,) = pair.step(pair.item())
    for change in ({"entries": [0] * 5}, {"tokens": [2**31] * 5}, {"confidences": [2**24 + 1] * 5}):
        with pytest.raises(LocalProtocolError) as caught:
            pair.drafter.reply(item, **(reply_arrays(5, 16) | change))
        assert caught.value.code is ErrorCode.BAD_ROW_RECORD


def asked(**changes) -> tuple[Pair, list[bytes]]:
    """A pair whose verifier waits for a reply, and the reply's frames."""
    pair = connect(**changes)
    pair.open()
    (item,) = pair.step(pair.item())
    return pair, [bytes(frame) for frame in pair.drafter.reply(item, **reply_arrays())]


def outcome(pair: Pair, frames: list[bytes]) -> tuple:
    """All that anybody can see of what the verifier made of these frames."""
    events = pair.down(*frames)
    slot = pair.verifier._slots[0]
    seen = [
        (event.tokens, event.entries, bytes(event.ids), bytes(event.q)) if isinstance(event, ProposalReady) else event
        for event in events
    ]
    return seen, counted(pair.verifier.counters), slot.state, slot.rows_received, slot.lease is None


def test_rows_cut_into_other_frames_are_taken_too() -> None:
    """Our worker sends all rows in one ROW; another one may not."""
    pair, (row, completion) = asked()
    frame = decode_frame(row)
    cut = []
    for first, count in ((0, 2), (2, 1), (3, 2)):
        parts = [body[first * len(body) // 5 : (first + count) * len(body) // 5] for body in frame.bodies]
        bodies = tuple(
            describe(one.kind, one.dtype, count, one.entries, part, one.checksum_kind)
            for one, part in zip(frame.message.bodies, parts, strict=True)
        )
        message = replace(frame.message, first_row=first, row_count=count, bodies=bodies)
        cut.append(bytes(encode_frame(message, frame.prefix.key, parts)))
    whole = outcome(asked()[0], [row, completion])
    assert outcome(pair, [*cut, completion]) == whole
    assert whole[1] == {}
    repeated = outcome(asked()[0], [cut[0], cut[0], *cut[1:], completion])
    assert repeated[1] == {"duplicate": 1}
    assert repeated[0] == whole[0]


def test_a_row_with_any_bit_flipped_gives_no_proposal() -> None:
    _, (row, completion) = asked()
    for index in range(0, len(row), 7):
        damaged = row[:index] + bytes([row[index] ^ 1 << index % 8]) + row[index + 1 :]
        pair = asked()[0]
        assert not any(isinstance(event, ProposalReady) for event in pair.down(damaged, completion)), index
        assert counted(pair.verifier.counters), index
