"""Conformance cases (family TMO, "timeouts") for how a drafter detects a dead verifier. Spec: SPEC.md 3.3, 8.

After 60 heartbeat intervals of silence, a drafter must end the connection and free its slots. Any frame with a valid
header (*prefix*) is a sign of life, which restarts the timer of its own connection. `t.paced` stretches the short
intervals when a case is repeated on a busy machine.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from collections.abc import Callable
from functools import partial

from ...frame import encode_frame
from ...messages import Ping, Pong
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, MessageType, Scope
from ..as_verifier import DrafterUnderTest
from ..forge import flipped, patched, raw_frame
from ..record import CaseFamily, Level, Role
from ..verdicts import Unmet

TMO = CaseFamily("TMO", Role.DRAFTER)
E = ErrorCode
SHORT_MS, LONG_MS = 5, 50
"""Heartbeat intervals. Cases that wait close to 60 intervals use the longer value, for precision."""


def _greet(t: DrafterUnderTest, heartbeat_ms: int) -> None:
    """Connect with this heartbeat interval, open a slot, and run one round."""
    t.hello(heartbeat_ms=heartbeat_ms)
    t.open()
    t.round()


def _require_disconnected(t: DrafterUnderTest) -> None:
    """Require that the drafter has ended the connection, and freed all its slots."""
    t.wire.say(Ping(t.wire.epoch, 1))
    t.told(E.HELLO_REQUIRED, NO_KEY, Scope.CONNECTION)
    t.hello()
    t.probe.holds_nothing()


@TMO.case(
    4, "50 heartbeats of silence are too few", "REQ-PNG-2", bug="a verifier that is busy and punished", tags=("slow",)
)
def too_few(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(LONG_MS))
    t.probe.stay_silent(50)
    t.round()


@TMO.case(5, "66 heartbeats of silence are enough", "REQ-PNG-2", bug="leases of the dead", tags=("slow",))
def enough(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(LONG_MS))
    t.probe.stay_silent(66)
    _require_disconnected(t)


@TMO.case(6, "junk is no life", "REQ-PNG-2", bug="a connection that noise keeps alive")
def junk(t: DrafterUnderTest) -> None:
    """Frames with an invalid prefix must not restart the timer."""
    _greet(t, t.paced(SHORT_MS))
    ping = bytes(encode_frame(Ping(t.wire.epoch, 1)))
    for frame in (b"junk", patched(ping, "magic", b"HTTP"), flipped(ping, 30), patched(ping, "flags", 1)):
        t.probe.stay_silent(25)
        t.wire.send(frame)
    _require_disconnected(t)


def _stays_alive_on(make: Callable[[DrafterUnderTest], bytes], t: DrafterUnderTest) -> None:
    """Send only the frames of ``make`` for 120 heartbeats, and require that the connection survives."""
    _greet(t, t.paced(SHORT_MS))
    for _ in range(4):
        t.probe.stay_silent(30)
        t.wire.send(make(t))
    t.probe.silence()
    t.round()


def _damaged_ping(t: DrafterUnderTest) -> bytes:
    return flipped(encode_frame(Ping(t.wire.epoch, 1)), 50)


def _stale_context(t: DrafterUnderTest) -> bytes:
    return raw_frame(MessageType.CONTEXT, b"\x90", Key(0, t.slots[0].generation - 1))


def _unsolicited_pong(t: DrafterUnderTest) -> bytes:
    return bytes(encode_frame(Pong(t.wire.epoch, 1, 0, 0)))


for _number, _title, _bug, _make in (
    (7, "frames with damaged control", "life that needs a message that can be read", _damaged_ping),
    (8, "stale frames", "life that needs a key that is alive", _stale_context),
    (9, "PONGs that nobody asked for", "life that is inferred from questions only", _unsolicited_pong),
):
    TMO.add(_number, f"{_title} are life", "REQ-PNG-2", _bug, partial(_stays_alive_on, _make), level=Level.SHOULD)


@TMO.case(10, "another verifier's frames are no life", "REQ-ROL-1", bug="one clock for all connections")
def others_life(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(SHORT_MS))
    second_verifier = t.second()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.hello()
    for _ in range(4):
        t.probe.stay_silent(25)
        second_verifier.probe.barrier()
    _require_disconnected(t)


@TMO.case(11, "a silent verifier ends its own slots only", "REQ-ROL-1", bug="a clean-up that takes others along")
def others_end(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(SHORT_MS))
    second_verifier = t.second()
    second_verifier.wire.epoch ^= 0xFF
    _greet(second_verifier, t.paced(SHORT_MS) * 100)
    t.probe.stay_silent(100)
    _require_disconnected(t)
    second_verifier.round(accept=2)
    if second_verifier.probe.stats().slots_open != 1:
        raise Unmet("the other verifier's slot", f"{second_verifier.probe.stats().slots_open} slots")
    second_verifier.close()
    second_verifier.probe.holds_nothing()


@TMO.case(
    12,
    "after silence HELLO_REQUIRED is told once",
    "REQ-LIF-3",
    bug="an ERROR for each frame of a lost connection",
    level=Level.SHOULD,
)
def told_once(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(SHORT_MS))
    t.probe.stay_silent(90)
    t.wire.send(*[encode_frame(Ping(t.wire.epoch, nonce)) for nonce in (1, 2, 3)])
    t.told(E.HELLO_REQUIRED, NO_KEY, Scope.CONNECTION)
    t.hello()
    t.probe.holds_nothing()


@TMO.case(
    13,
    "the heartbeat of ACCEPT counts, not the one of HELLO",
    "REQ-PNG-2",
    bug="a lease for as long as one likes",
    tags=("slow",),
)
def agreed_interval(t: DrafterUnderTest) -> None:
    _greet(t, 600_000)
    t.require(t.terms.heartbeat_ms <= 10_000, "a heartbeat interval of its own")
    t.wire.wait(t.terms.heartbeat_ms * 60 + max(t.terms.heartbeat_ms * 6, t.facts.deadline_ms))
    _require_disconnected(t)


@TMO.case(14, "silence counts from ACCEPT on", "REQ-PNG-2", bug="a connection that never began and never ends")
def from_accept(t: DrafterUnderTest) -> None:
    t.hello(heartbeat_ms=t.paced(SHORT_MS))
    t.probe.stay_silent(90)
    _require_disconnected(t)


@TMO.case(
    15, "HELLO starts the clock again", "REQ-PNG-2", bug="a new connection with an old one's clock", tags=("slow",)
)
def from_hello(t: DrafterUnderTest) -> None:
    _greet(t, t.paced(LONG_MS))
    t.probe.stay_silent(40)
    t.hello(heartbeat_ms=t.paced(LONG_MS))
    t.probe.stay_silent(40)
    t.open()
    t.round()
