"""Conformance cases (family LNK) for the link of the join protocol. Spec: SPEC.md 19.

The link connects a *guest*, which runs `dspark join`, to a *host*, which runs `dspark serve`. It carries numbered
frames: heartbeats, the host's TASK, the guest's STATUS, and multiplexed streams to each side's services. A stream's
*room* is what is left of its flow-control window.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the other end through
`t`. `t.takes` requires that the link survives a message, and `t.refuses` that it ends.
"""

from collections.abc import Callable

from ..as_joiner import ASKED, OFFERED, JoinerUnderTest, data, expect, message, read, same
from ..record import CaseFamily, Role, Script

HOST = CaseFamily("LNK", Role.HOST)
GUEST = CaseFamily("LNK", Role.GUEST)
WINDOW = 1 << 22
"""A stream's flow-control window, in bytes."""
DATA_MAX = 1 << 17
"""The most bytes in one DATA message."""
STREAMS = 64
"""The most open streams."""
PING = message("PING", number=5)
TASK = message("TASK", number=1, target="model")
STATUS = message("STATUS", task=1, phase="ready")


def both(number: int, title: str, anchor: str, bug: str) -> Callable[[Script], Script]:
    """Register a case for the host, and again for the guest under a number that is 100 higher."""
    return lambda script: GUEST.case(100 + number, title, anchor, bug)(HOST.case(number, title, anchor, bug)(script))


def _open(stream: int, service: str = OFFERED) -> bytes:
    return message("OPEN", stream=stream, service=service)


def _each_ends_a_link(t: JoinerUnderTest, *messages: bytes) -> None:
    """Send each message on a new link with one open stream, and require that the testee ends that link."""
    for bad_message in messages:
        t.link()
        t.takes(_open(t.stream))
        t.refuses(bad_message)


@both(1, "each end begins with HELLO", "REQ-LNK-3", "a link without a greeting")
def hello(t: JoinerUnderTest) -> None:
    for first in (PING, b"\xff"):
        t.connect()
        t.refuses(first)
    expect(t.answer(), "HELLO", version=1, services=[OFFERED])


@both(2, "another version is answered with BYE", "REQ-LNK-3", "a peer that is left to guess")
def version(t: JoinerUnderTest) -> None:
    t.connect()
    t.refuses(message("HELLO", version=2, services=[]))
    expect(t.sent[-1], "BYE", reason="version")


@both(3, "BYE ends the link", "REQ-LNK-3", "a link that outlasts its revoking")
def bye(t: JoinerUnderTest) -> None:
    _each_ends_a_link(t, *(message("BYE", reason=reason) for reason in ("leaving", "revoked", "replaced", "fault")))


@both(4, "TASK and STATUS go one way, and HELLO comes once", "REQ-LNK-3", "a guest that gives orders")
def one_way(t: JoinerUnderTest) -> None:
    wrong_direction, right_direction = (TASK, STATUS) if t.is_host else (STATUS, TASK)
    _each_ends_a_link(t, wrong_direction, message("HELLO", version=1, services=[]), message("CONFIRM", proof=bytes(32)))
    t.link()
    t.takes(right_direction)
    same(t.told is None, False, "a message that is dropped")


@both(5, "a frame that is missing or repeated", "REQ-LNK-2", "a relay that cuts bytes out of a stream")
def gap(t: JoinerUnderTest) -> None:
    for step in (1, -1, 256, 1 << 24):
        t.link()
        t.count += step
        t.refuses(PING)


@both(6, "a message has at most 2^20 bytes", "REQ-LNK-2", "a frame of any size")
def long_frame(t: JoinerUnderTest) -> None:
    t.link()
    t.takes(b"\xff" * (1 << 20))
    t.refuses(b"\xff" * ((1 << 20) + 1))


@both(7, "malformed messages", "REQ-JOI-1", "a field that is not checked")
def malformed(t: JoinerUnderTest) -> None:
    numbers = (message("PING", number=number) for number in (-1, 1 << 63, "5", 5.0, True, None))
    shapes = (b"", PING[:1], PING[:-1], PING + b"\0", PING[:1] + b"\x91\5", message("PING"))
    _each_ends_a_link(t, *numbers, *shapes, data(t.stream, 0), data(t.stream, DATA_MAX + 1))


@both(8, "unknown types and fields are ignored", "REQ-JOI-1", "a peer that no later release can talk to")
def unknown(t: JoinerUnderTest) -> None:
    t.link()
    t.takes(b"\xff\xc1", b"\x7f", message("PING", number=5, new=[{"any": None}]))


@both(9, "PING is answered with its number", "REQ-LNK-4", "a PONG that answers nothing")
def pong(t: JoinerUnderTest) -> None:
    t.link()
    for number in (0, (1 << 63) - 1):
        t.takes(message("PING", number=number))
        expect(t.answer(), "PONG", number=number)


@both(10, "a PING every second, also without an answer", "REQ-LNK-4", "a quiet link that seems dead")
def pings(t: JoinerUnderTest) -> None:
    t.link()
    for second in range(1, 6):
        t.lasts_until(second)
        expect(t.answer(), "PING")


@both(11, "10 s without a frame end the link", "REQ-LNK-4", "a link that outlasts its peer")
def silence(t: JoinerUnderTest) -> None:
    t.link()
    is_open = [t.lasts_until(9.9)]
    t.takes(PING)
    same([*is_open, t.lasts_until(19.8), t.lasts_until(20)], [True, True, False], "a link at 9.9, 19.8 and 20 s")


@both(12, "own streams go in turn, to a service on offer, and 64 at most", "REQ-LNK-5", "an OPEN that ends the link")
def opens(t: JoinerUnderTest) -> None:
    t.link()
    for service in (OFFERED, *[ASKED] * (STREAMS + 1)):
        t.session.open(service)
    for stream in range(3 - t.stream, 2 * STREAMS + 1, 2):
        expect(t.answer(), "OPEN", stream=stream, service=ASKED)
    same(t.sent, [], "further messages")


@both(13, "an OPEN out of turn", "REQ-LNK-5", "two streams of one id")
def out_of_turn(t: JoinerUnderTest) -> None:
    _each_ends_a_link(t, *(_open(t.stream + step) for step in (0, 1, 4)))


@both(14, "an OPEN for another service, and a 65th stream", "REQ-LNK-5", "sockets without bound")
def too_many(t: JoinerUnderTest) -> None:
    _each_ends_a_link(t, _open(t.stream + 2, ASKED))
    t.link()
    *streams, after_close, last = range(t.stream, t.stream + 2 * STREAMS + 4, 2)
    t.takes(*map(_open, streams), message("CLOSE", stream=t.stream), _open(after_close))
    t.refuses(_open(last))


def _of_stream(stream: int) -> list[bytes]:
    return [data(stream, 1), message("CREDIT", stream=stream, size=1), message("CLOSE", stream=stream)]


@both(15, "messages that cross a CLOSE are ignored", "REQ-LNK-5", "a link that ends with one of its streams")
def crossing(t: JoinerUnderTest) -> None:
    t.link()
    t.takes(_open(t.stream))
    t.session.close(t.stream)
    expect(t.answer(), "CLOSE", stream=t.stream)
    for late_message in _of_stream(t.stream):
        t.takes(late_message)
        same((t.told, t.sent), (None, []), "its effect")


@both(16, "messages of a stream that was never opened", "REQ-JOI-1", "bytes that vanish")
def never_opened(t: JoinerUnderTest) -> None:
    _each_ends_a_link(t, data(0, 1), *_of_stream(t.stream + 2), *_of_stream(3 - t.stream))


@both(17, "DATA beyond the room, and CREDIT beyond the window", "REQ-LNK-6", "a buffer without bound")
def window(t: JoinerUnderTest) -> None:
    _each_ends_a_link(t, message("CREDIT", stream=t.stream, size=1))
    t.link()
    t.takes(_open(t.stream), *[data(t.stream, DATA_MAX)] * (WINDOW // DATA_MAX))
    t.refuses(data(t.stream, 1))


@both(18, "room returns for what was passed on, in both directions", "REQ-LNK-6", "a stream that stalls")
def credit(t: JoinerUnderTest) -> None:
    t.link()
    t.takes(_open(t.stream))
    room = WINDOW
    for _ in range(2 * WINDOW // DATA_MAX):
        t.takes(data(t.stream, DATA_MAX))
        t.session.passed_on(t.stream, DATA_MAX)
        room += sum(read(t.answer())["size"] for _ in range(len(t.sent))) - DATA_MAX
        same(DATA_MAX <= room <= WINDOW, True, f"a room of {room} is within the window")
    t.session.send(t.stream, bytes(9))
    t.takes(message("CREDIT", stream=t.stream, size=4))
    same((t.answer(), t.session.room(t.stream)), (data(t.stream, 9), WINDOW - 5), "its DATA, and its room")
