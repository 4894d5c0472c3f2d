"""Conformance cases (family LNK) for the link of the join protocol. Spec: SPEC.md 19.

The link connects a *guest*, which runs `dspark join`, to a *host*, which runs `dspark serve`. It carries numbered
frames: heartbeats, the host's TASK, the guest's STATUS, and multiplexed streams to each side's services. A stream's
*room* is what is left of its flow-control window. The host opens the odd stream ids, and the guest the even ids.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the other end.
"""

from collections.abc import Callable

from ..as_joiner import (
    HARNESS_SERVICE,
    TESTEE_SERVICE,
    JoinHarness,
    decode,
    encode,
    encode_data,
    expect_equal,
    expect_message,
)
from ..record import CaseFamily, Role, Script

HOST = CaseFamily("LNK", Role.HOST)
GUEST = CaseFamily("LNK", Role.GUEST)
WINDOW_BYTES = 1 << 22
MAX_DATA_BYTES = 1 << 17
MAX_OPEN_STREAMS = 64
UNKNOWN_TYPE = b"\xff"
PING = encode("PING", number=5)
TASK = encode("TASK", number=1, target="model")
STATUS = encode("STATUS", task=1, phase="ready")


def both_ends(number: int, title: str, requirement: str, bug: str) -> Callable[[Script], Script]:
    """Register a case for the host, and again for the guest under a number that is 100 higher."""

    def register(script: Script) -> Script:
        HOST.add(number, title, requirement, bug, script)
        GUEST.add(100 + number, title, requirement, bug, script)
        return script

    return register


def _testees_first_stream_id(harness: JoinHarness) -> int:
    return 1 if harness.is_host else 2


def _encode_open(stream: int, service: str = TESTEE_SERVICE) -> bytes:
    return encode("OPEN", stream=stream, service=service)


def _each_ends_a_link(harness: JoinHarness, *messages: bytes) -> None:
    """Send each message on a new link with one open stream, and require that the testee ends that link."""
    for bad_message in messages:
        harness.start_link_with_hellos()
        harness.expect_accepted(_encode_open(harness.stream_id))
        harness.expect_link_ends(bad_message)


@both_ends(1, "each end begins with HELLO", "REQ-LNK-3", "a link without a greeting")
def hello_comes_first(harness: JoinHarness) -> None:
    for first_message in (PING, UNKNOWN_TYPE):
        harness.start_link()
        harness.expect_link_ends(first_message)
    expect_message(harness.pop_message(), "HELLO", version=1, services=[TESTEE_SERVICE])


@both_ends(2, "another version is answered with BYE", "REQ-LNK-3", "a peer that is left to guess")
def other_version(harness: JoinHarness) -> None:
    harness.start_link()
    harness.expect_link_ends(encode("HELLO", version=2, services=[]))
    expect_message(harness.outbox[-1], "BYE", reason="version")


@both_ends(3, "BYE ends the link", "REQ-LNK-3", "a link that outlasts its revoking")
def bye_ends_link(harness: JoinHarness) -> None:
    _each_ends_a_link(
        harness, *(encode("BYE", reason=reason) for reason in ("leaving", "revoked", "replaced", "fault"))
    )


@both_ends(4, "TASK and STATUS go one way, and HELLO comes once", "REQ-LNK-3", "a guest that gives orders")
def message_directions(harness: JoinHarness) -> None:
    wrong_direction, right_direction = (TASK, STATUS) if harness.is_host else (STATUS, TASK)
    _each_ends_a_link(
        harness, wrong_direction, encode("HELLO", version=1, services=[]), encode("CONFIRM", proof=bytes(32))
    )
    harness.start_link_with_hellos()
    harness.expect_accepted(right_direction)
    expect_equal(harness.last_delivered is None, False, "a message that is dropped")


@both_ends(5, "a frame that is missing or repeated", "REQ-LNK-2", "a relay that cuts bytes out of a stream")
def wrong_sequence_number(harness: JoinHarness) -> None:
    for step in (1, -1, 256, 1 << 24):
        harness.start_link_with_hellos()
        harness.sequence_number += step
        harness.expect_link_ends(PING)


@both_ends(6, "a message has at most 2^20 bytes", "REQ-LNK-2", "a frame of any size")
def message_size_limit(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    harness.expect_accepted(UNKNOWN_TYPE * (1 << 20))
    harness.expect_link_ends(UNKNOWN_TYPE * ((1 << 20) + 1))


@both_ends(7, "malformed messages", "REQ-JOI-1", "a field that is not checked")
def malformed_messages(harness: JoinHarness) -> None:
    bad_numbers = (encode("PING", number=number) for number in (-1, 1 << 63, "5", 5.0, True, None))
    bad_shapes = (b"", PING[:1], PING[:-1], PING + b"\0", PING[:1] + b"\x91\5", encode("PING"))
    bad_data = (encode_data(harness.stream_id, size) for size in (0, MAX_DATA_BYTES + 1))
    _each_ends_a_link(harness, *bad_numbers, *bad_shapes, *bad_data)


@both_ends(8, "unknown types and fields are ignored", "REQ-JOI-1", "a peer that no later release can talk to")
def unknown_types_and_fields(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    harness.expect_accepted(b"\xff\xc1", b"\x7f", encode("PING", number=5, new=[{"any": None}]))


@both_ends(9, "PING is answered with its number", "REQ-LNK-4", "a PONG that answers nothing")
def answers_ping(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    for number in (0, (1 << 63) - 1):
        harness.expect_accepted(encode("PING", number=number))
        expect_message(harness.pop_message(), "PONG", number=number)


@both_ends(10, "a PING every second, also without an answer", "REQ-LNK-4", "a quiet link that seems dead")
def sends_pings(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    for second in range(1, 6):
        harness.advance_clock(second)
        expect_message(harness.pop_message(), "PING")


@both_ends(11, "10 s without a frame end the link", "REQ-LNK-4", "a link that outlasts its peer")
def silence_ends_link(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    is_open = [harness.advance_clock(9.9)]
    harness.expect_accepted(PING)
    is_open += [harness.advance_clock(19.8), harness.advance_clock(20)]
    expect_equal(is_open, [True, True, False], "a link at 9.9, 19.8 and 20 s")


@both_ends(
    12, "own streams go in turn, to a service on offer, and 64 at most", "REQ-LNK-5", "an OPEN that ends the link"
)
def opens_streams_in_order(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    for service in (TESTEE_SERVICE, *[HARNESS_SERVICE] * (MAX_OPEN_STREAMS + 1)):
        harness.session.open(service)
    for stream in range(_testees_first_stream_id(harness), 2 * MAX_OPEN_STREAMS + 1, 2):
        expect_message(harness.pop_message(), "OPEN", stream=stream, service=HARNESS_SERVICE)
    expect_equal(harness.outbox, [], "further messages")


@both_ends(13, "an OPEN out of turn", "REQ-LNK-5", "two streams of one id")
def stream_id_out_of_order(harness: JoinHarness) -> None:
    _each_ends_a_link(harness, *(_encode_open(harness.stream_id + step) for step in (0, 1, 4)))


@both_ends(14, "an OPEN for another service, and a 65th stream", "REQ-LNK-5", "sockets without bound")
def open_beyond_limits(harness: JoinHarness) -> None:
    _each_ends_a_link(harness, _encode_open(harness.stream_id + 2, HARNESS_SERVICE))
    harness.start_link_with_hellos()
    *streams, after_close, last = range(harness.stream_id, harness.stream_id + 2 * MAX_OPEN_STREAMS + 4, 2)
    harness.expect_accepted(
        *map(_encode_open, streams), encode("CLOSE", stream=harness.stream_id), _encode_open(after_close)
    )
    harness.expect_link_ends(_encode_open(last))


def _stream_messages(stream: int) -> list[bytes]:
    """Return one message of each type that refers to an open stream."""
    return [encode_data(stream, 1), encode("CREDIT", stream=stream, size=1), encode("CLOSE", stream=stream)]


@both_ends(15, "messages that cross a CLOSE are ignored", "REQ-LNK-5", "a link that ends with one of its streams")
def messages_after_close(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    harness.expect_accepted(_encode_open(harness.stream_id))
    harness.session.close(harness.stream_id)
    expect_message(harness.pop_message(), "CLOSE", stream=harness.stream_id)
    for late_message in _stream_messages(harness.stream_id):
        harness.expect_accepted(late_message)
        expect_equal((harness.last_delivered, harness.outbox), (None, []), "its effect")


@both_ends(16, "messages of a stream that was never opened", "REQ-JOI-1", "bytes that vanish")
def never_opened(harness: JoinHarness) -> None:
    testees_stream_messages = _stream_messages(_testees_first_stream_id(harness))
    _each_ends_a_link(harness, encode_data(0, 1), *_stream_messages(harness.stream_id + 2), *testees_stream_messages)


@both_ends(17, "DATA beyond the room, and CREDIT beyond the window", "REQ-LNK-6", "a buffer without bound")
def window_exceeded(harness: JoinHarness) -> None:
    _each_ends_a_link(harness, encode("CREDIT", stream=harness.stream_id, size=1))
    harness.start_link_with_hellos()
    harness.expect_accepted(
        _encode_open(harness.stream_id),
        *[encode_data(harness.stream_id, MAX_DATA_BYTES)] * (WINDOW_BYTES // MAX_DATA_BYTES),
    )
    harness.expect_link_ends(encode_data(harness.stream_id, 1))


@both_ends(18, "room returns for what was passed on, in both directions", "REQ-LNK-6", "a stream that stalls")
def credit_returns(harness: JoinHarness) -> None:
    harness.start_link_with_hellos()
    harness.expect_accepted(_encode_open(harness.stream_id))
    room = WINDOW_BYTES
    for _ in range(2 * WINDOW_BYTES // MAX_DATA_BYTES):
        harness.expect_accepted(encode_data(harness.stream_id, MAX_DATA_BYTES))
        harness.session.record_consumed(harness.stream_id, MAX_DATA_BYTES)
        room += sum(decode(harness.pop_message())["size"] for _ in range(len(harness.outbox))) - MAX_DATA_BYTES
        expect_equal(MAX_DATA_BYTES <= room <= WINDOW_BYTES, True, f"a room of {room} is within the window")
    harness.session.send(harness.stream_id, bytes(9))
    harness.expect_accepted(encode("CREDIT", stream=harness.stream_id, size=4))
    data_and_room = (harness.pop_message(), harness.session.room(harness.stream_id))
    expect_equal(data_and_room, (encode_data(harness.stream_id, 9), WINDOW_BYTES - 5), "its DATA, and its room")
