"""Conformance cases for a verifier that gets frames twice, in bursts, too early or too late.

Family TRN covers the transport, and TMO what counts as a drafter's sign of life. The handshake is HELLO and ACCEPT, and
a reply is the two frames ROW and COMPLETION. Spec: SPEC.md 3, 8, 11, 14.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections.abc import Sequence

from ...buffers import Buffer
from ...frame import encode_frame
from ...hello import Accept, Challenge, Reject
from ...limits import AUTH_NONCE_BYTES
from ...messages import ErrorMessage, Ping, Pong
from ...registry import ErrorCode, Scope
from ..as_drafter import ValidReply, VerifierHarness, VerifierRoundOutcome
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed

TRN = CaseFamily("TRN", Role.VERIFIER)
TMO = CaseFamily("TMO", Role.VERIFIER)
E = ErrorCode
_BURST_FRAMES = 150
"""More frames than a ZeroMQ message or a small queue holds, but fewer than any transport's queue limit."""


def _expect_same_connection(harness: VerifierHarness, serial: int | None, expected: str = "one connection") -> None:
    """Require that the verifier has sent no other HELLO since the HELLO with this serial number."""
    hello = harness.drafter.hello
    if harness.drafter.is_connection_abandoned or hello is None or hello.serial != serial:
        raise CaseFailed(expected, "another HELLO", actual_frame=harness.drafter.hello_frame)


def _stays_connected(accept: Accept, harness: VerifierHarness, extra_rounds: int) -> None:
    """Run valid rounds, and require that the verifier stays on the connection of ``accept``."""
    harness.run_valid_rounds(1 + extra_rounds)
    _expect_same_connection(harness, accept.serial)


@TRN.case(103, "HELLO_REQUIRED five times", "REQ-LIF-1", bug="a second copy of the news that calls off the reconnect")
def repeated_hello_required(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    error_frame = encode_frame(ErrorMessage(E.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection"))
    harness.drafter.hello = None
    harness.wire.send(*[error_frame] * 5)
    harness.drafter.await_hello()
    harness.drafter.connect()
    harness.run_valid_rounds(3)


@TRN.case(104, "replies between HELLO and ACCEPT", "REQ-LIF-1", bug="a reply for a verifier that has no connection")
def replies_before_accept(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    old_reply = harness.build_reply(harness.await_step())
    harness.drafter.restart()
    harness.drafter.connect(frames_before_accept=lambda hello: old_reply.frames)
    harness.run_valid_rounds(3)


@TRN.case(105, "every frame comes twice", "REQ-LIF-1", bug="an ACCEPT that begins the connection again")
def duplicate_frames(harness: VerifierHarness) -> None:
    accept = harness.drafter.connect()
    harness.wire.send_message(accept)
    harness.run_valid_round()
    harness.wire.send_message(accept)
    for _ in range(6):
        harness.expect_committed(lambda reply: [frame for frame in reply.frames for _ in range(2)])
    _stays_connected(accept, harness, extra_rounds=0)


@TRN.case(106, "REJECT behind ACCEPT", "REQ-LIF-1", bug="a refusal that ends a live connection")
def late_reject(harness: VerifierHarness) -> None:
    accept = harness.drafter.connect()
    harness.wire.send_message(
        Reject(harness.drafter.epoch, accept.verifier_epoch, accept.serial, E.INCOMPATIBLE, "vocab_size", "1", "2")
    )
    _stays_connected(accept, harness, extra_rounds=3)


@TRN.case(107, "CHALLENGE behind ACCEPT", "REQ-LIF-1", bug="a proof, and a HELLO, on a live connection")
def late_challenge(harness: VerifierHarness) -> None:
    accept = harness.drafter.connect()
    harness.wire.send_message(
        Challenge(harness.drafter.epoch, accept.verifier_epoch, accept.serial, bytes(AUTH_NONCE_BYTES))
    )
    _stays_connected(accept, harness, extra_rounds=3)


@TRN.case(108, f"{_BURST_FRAMES} frames at once", "REQ-TRN-1", bug="frames that are lost when many come at once")
def burst_of_pings(harness: VerifierHarness) -> None:
    harness.connect_and_run_round()
    nonces = range(1000, 1000 + _BURST_FRAMES)
    log_start = len(harness.drafter.received_frames)
    pings = [encode_frame(Ping(harness.drafter.epoch, nonce)) for nonce in nonces]
    ping_nonces: list[int] = []

    def with_pings(reply: ValidReply) -> Sequence[Buffer]:
        ping_nonces.extend(nonces)  # more than once if a session ends with the round
        return [reply.row_frame, *pings, reply.completion_frame]

    harness.expect_committed(with_pings)
    pong_nonces = [
        frame.message.nonce for frame in harness.drafter.received_frames[log_start:] if isinstance(frame.message, Pong)
    ]
    if pong_nonces != ping_nonces:
        raise CaseFailed(f"PONGs {nonces[0]} to {nonces[-1]} in order", f"{len(pong_nonces)}: {pong_nonces[:8]} ..")


@TRN.case(109, "everything that was sent comes again", "REQ-GEN-2", bug="keys that are compared in part")
def replayed_replies(harness: VerifierHarness) -> None:
    """Replay the replies of six earlier rounds, of all slots, around another round's ROW."""
    sent_frames: list[Buffer] = []

    def remember_frames(reply: ValidReply) -> Sequence[Buffer]:
        sent_frames.extend(reply.frames)
        return reply.frames

    harness.drafter.connect()
    for _ in range(6):
        harness.expect_committed(remember_frames)
    for _ in range(4):
        harness.expect_committed(lambda reply: [*sent_frames, reply.row_frame, *sent_frames, reply.completion_frame])


@TMO.case(106, "replies without any PONG", "REQ-PNG-2", bug="life that is inferred from PONG only")
def replies_count_as_life(harness: VerifierHarness) -> None:
    """Every frame with a valid header must count as a sign of life."""
    harness.drafter.answers_pings = False
    harness.drafter.connect(heartbeat_ms=harness.stretch_ms(50))
    serial = None if harness.drafter.hello is None else harness.drafter.hello.serial
    pings = 0
    for _ in harness.wire.until_timeout("PINGs of 6 heartbeats"):
        harness.drafter.receive_for(duration_ms=harness.stretch_ms(25))
        harness.run_valid_round()
        pings = sum(isinstance(frame.message, Ping) for frame in harness.drafter.received_frames)
        if pings >= 6:
            break
    _expect_same_connection(harness, serial)
    harness.drafter.answers_pings = True


@TMO.case(
    107,
    "an answer after more than two heartbeats",
    "REQ-PNG-2",
    bug="a drafter that is busy and given up",
    tags=("slow",),
)
def late_pong(harness: VerifierHarness) -> None:
    """No round is answered meanwhile, so the PONG is the first frame after the PING."""
    step_ms = min(harness.stretch_ms(1000), harness.drafter.current_hello().step_deadline_ms)
    accept = harness.drafter.connect(heartbeat_ms=max(1, step_ms // 4), step_deadline_ms=step_ms)
    item = harness.await_step()
    harness.drafter.answers_pings = False
    for _ in harness.wire.until_timeout("a PING"):
        if isinstance(harness.drafter.receive_frame(what="a PING").message, Ping):
            break
    harness.drafter.receive_for(duration_ms=accept.heartbeat_ms * 22 // 10)
    harness.drafter.answers_pings = True
    _expect_same_connection(harness, accept.serial, "the same connection after more than two heartbeats")
    harness.answer(item)
    if harness.await_outcome(item) not in (VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED):
        raise CaseFailed("the round committed", harness.await_outcome(item).value)
