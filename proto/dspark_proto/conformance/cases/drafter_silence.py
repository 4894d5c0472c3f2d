"""Conformance cases (family TMO, "timeouts") for how a drafter detects a dead verifier. Spec: SPEC.md 3.3, 8.

After 60 heartbeat intervals of silence, a drafter must end the connection and free its slots. Any frame with a valid
header (*prefix*) is a sign of life, which restarts the timer of its own connection. `harness.stretch_ms` lengthens an
interval when a case is repeated on a busy machine.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from collections.abc import Callable
from functools import partial

from ...frame import encode_frame
from ...messages import Ping, Pong
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, MessageType, Scope
from ..as_verifier.under_test import DrafterHarness
from ..forge import EMPTY_CONTROL, flip_bit, patch_prefix, raw_frame
from ..record import CaseFamily, Level, Role
from ..verdicts import CaseFailed

TMO = CaseFamily("TMO", Role.DRAFTER)
E = ErrorCode
SHORT_HEARTBEAT_MS = 5
"""A drafter times out after 60 heartbeat intervals, which pass quickly at this value."""
LONG_HEARTBEAT_MS = 50
"""The cases that wait close to 60 intervals use this longer interval, for precision."""


def connect_and_run_round(harness: DrafterHarness, heartbeat_ms: int) -> None:
    """Connect with this heartbeat interval, open a slot, and run one round."""
    harness.connect(heartbeat_ms=heartbeat_ms)
    harness.open_slot()
    harness.run_round()


def _require_disconnected(harness: DrafterHarness) -> None:
    """Require that the drafter has ended the connection, and freed all its slots."""
    harness.wire.send_message(Ping(harness.wire.epoch, 1))
    harness.receive_error(E.HELLO_REQUIRED, NO_KEY, Scope.CONNECTION)
    harness.connect()
    harness.probe.expect_no_resources()


@TMO.case(
    4, "50 heartbeats of silence are too few", "REQ-PNG-2", bug="a verifier that is busy and punished", tags=("slow",)
)
def survives_50_heartbeats(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(LONG_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=50)
    harness.run_round()


@TMO.case(5, "66 heartbeats of silence are enough", "REQ-PNG-2", bug="leases of the dead", tags=("slow",))
def times_out_after_66_heartbeats(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(LONG_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=66)
    _require_disconnected(harness)


@TMO.case(6, "junk is no life", "REQ-PNG-2", bug="a connection that noise keeps alive")
def junk_does_not_restart_timer(harness: DrafterHarness) -> None:
    """Frames with an invalid prefix must not restart the timer."""
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    ping = bytes(encode_frame(Ping(harness.wire.epoch, 1)))
    for frame in (b"junk", patch_prefix(ping, "magic", b"HTTP"), flip_bit(ping, 30), patch_prefix(ping, "flags", 1)):
        harness.probe.stay_silent(heartbeats=25)
        harness.wire.send(frame)
    _require_disconnected(harness)


def _stays_alive_on(make_frame: Callable[[DrafterHarness], bytes], harness: DrafterHarness) -> None:
    """Send only the frames of ``make_frame`` for 120 heartbeats, and require that the connection survives."""
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    for _ in range(4):
        harness.probe.stay_silent(heartbeats=30)
        harness.wire.send(make_frame(harness))
    harness.probe.expect_silence()
    harness.run_round()


def _damaged_ping(harness: DrafterHarness) -> bytes:
    return flip_bit(encode_frame(Ping(harness.wire.epoch, 1)), 50)  # a byte after the prefix


def _stale_context(harness: DrafterHarness) -> bytes:
    return raw_frame(MessageType.CONTEXT, EMPTY_CONTROL, Key(0, harness.slots[0].generation - 1))


def _unsolicited_pong(harness: DrafterHarness) -> bytes:
    return bytes(encode_frame(Pong(harness.wire.epoch, nonce=1, load_permille=0, credit_limit=0)))


for _number, _title, _bug, _make_frame in (
    (7, "frames with damaged control", "life that needs a message that can be read", _damaged_ping),
    (8, "stale frames", "life that needs a key that is alive", _stale_context),
    (9, "PONGs that nobody asked for", "life that is inferred from questions only", _unsolicited_pong),
):
    TMO.add(_number, f"{_title} are life", "REQ-PNG-2", _bug, partial(_stays_alive_on, _make_frame), level=Level.SHOULD)


@TMO.case(10, "another verifier's frames are no life", "REQ-ROL-1", bug="one clock for all connections")
def timer_per_connection(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    second_verifier = harness.open_second_connection()
    second_verifier.wire.epoch ^= 0xFF
    second_verifier.connect()
    for _ in range(4):
        harness.probe.stay_silent(heartbeats=25)
        second_verifier.probe.ping_barrier()
    _require_disconnected(harness)


@TMO.case(11, "a silent verifier ends its own slots only", "REQ-ROL-1", bug="a clean-up that takes others along")
def timeout_spares_other_connection(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    second_verifier = harness.open_second_connection()
    second_verifier.wire.epoch ^= 0xFF
    connect_and_run_round(second_verifier, harness.stretch_ms(SHORT_HEARTBEAT_MS) * 100)
    harness.probe.stay_silent(heartbeats=100)
    _require_disconnected(harness)
    second_verifier.run_round(accept=2)
    if second_verifier.probe.stats().slots_open != 1:
        raise CaseFailed("the other verifier's slot", f"{second_verifier.probe.stats().slots_open} slots")
    second_verifier.close_slot()
    second_verifier.probe.expect_no_resources()


@TMO.case(
    12,
    "after silence HELLO_REQUIRED is told once",
    "REQ-LIF-3",
    bug="an ERROR for each frame of a lost connection",
    level=Level.SHOULD,
)
def hello_required_once(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(SHORT_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=90)
    harness.wire.send(*[encode_frame(Ping(harness.wire.epoch, nonce)) for nonce in (1, 2, 3)])
    harness.receive_error(E.HELLO_REQUIRED, NO_KEY, Scope.CONNECTION)
    harness.connect()
    harness.probe.expect_no_resources()


@TMO.case(
    13,
    "the heartbeat of ACCEPT counts, not the one of HELLO",
    "REQ-PNG-2",
    bug="a lease for as long as one likes",
    tags=("slow",),
)
def uses_negotiated_interval(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, 600_000)
    harness.skip_unless(harness.negotiated.heartbeat_ms <= 10_000, "a heartbeat interval of its own")
    harness.wire.wait(
        harness.negotiated.heartbeat_ms * 60 + max(harness.negotiated.heartbeat_ms * 6, harness.facts.deadline_ms)
    )
    _require_disconnected(harness)


@TMO.case(14, "silence counts from ACCEPT on", "REQ-PNG-2", bug="a connection that never began and never ends")
def timer_starts_at_accept(harness: DrafterHarness) -> None:
    harness.connect(heartbeat_ms=harness.stretch_ms(SHORT_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=90)
    _require_disconnected(harness)


@TMO.case(
    15, "HELLO starts the clock again", "REQ-PNG-2", bug="a new connection with an old one's clock", tags=("slow",)
)
def hello_restarts_timer(harness: DrafterHarness) -> None:
    connect_and_run_round(harness, harness.stretch_ms(LONG_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=40)
    harness.connect(heartbeat_ms=harness.stretch_ms(LONG_HEARTBEAT_MS))
    harness.probe.stay_silent(heartbeats=40)
    harness.open_slot()
    harness.run_round()
