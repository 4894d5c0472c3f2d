"""Conformance cases for a verifier that gets frames twice, in bursts, too early or too late.

Family TRN covers the transport, and TMO what counts as a drafter's sign of life. The handshake is HELLO and ACCEPT, and
a reply is the two frames ROW and COMPLETION. Spec: SPEC.md 3, 8, 11, 14.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections.abc import Sequence

from ...buffers import Buffer
from ...frame import encode_frame
from ...hello import Accept, Challenge, Reject
from ...limits import AUTH_NONCE_BYTES
from ...messages import ErrorMessage, Ping, Pong
from ...registry import ErrorCode, Scope
from ..as_drafter import HonestReply, VerifierRoundOutcome, VerifierUnderTest
from ..record import CaseFamily, Role
from ..verdicts import Unmet

TRN = CaseFamily("TRN", Role.VERIFIER)
TMO = CaseFamily("TMO", Role.VERIFIER)
E = ErrorCode
_BURST = 150
"""The frames of a burst: more than a ZeroMQ message or a small queue holds, but below every high-water mark."""


def _serves_on(accept: Accept, t: VerifierUnderTest, rounds: int) -> None:
    """Run rounds, and require that the verifier stays on the connection of ``accept``."""
    t.serves()
    for _ in range(rounds):
        t.accepts(lambda reply: reply.frames)
    if t.peer.left or t.peer.hello is None or t.peer.hello.serial != accept.serial:
        raise Unmet("one connection", "another HELLO", actual_frame=t.peer.hello_frame)


@TRN.case(103, "HELLO_REQUIRED five times", "REQ-LIF-1", bug="a second copy of the news that calls off the reconnect")
def told_often(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    error_frame = encode_frame(ErrorMessage(E.HELLO_REQUIRED, Scope.CONNECTION, 0, "connection"))
    t.peer.hello = None
    t.wire.send(*[error_frame] * 5)
    t.peer.await_hello()
    t.peer.connect()
    for _ in range(3):
        t.serves()


@TRN.case(104, "replies between HELLO and ACCEPT", "REQ-LIF-1", bug="a reply for a verifier that has no connection")
def between(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    old_reply = t.honest(t.await_step())
    t.peer.restart()
    t.peer.connect(lambda hello: old_reply.frames)
    for _ in range(3):
        t.serves()


@TRN.case(105, "every frame comes twice", "REQ-LIF-1", bug="an ACCEPT that begins the connection again")
def twice(t: VerifierUnderTest) -> None:
    accept = t.peer.connect()
    t.wire.say(accept)
    t.serves()
    t.wire.say(accept)
    for _ in range(6):
        t.accepts(lambda reply: [frame for frame in reply.frames for _ in range(2)])
    _serves_on(accept, t, 0)


@TRN.case(106, "REJECT behind ACCEPT", "REQ-LIF-1", bug="a refusal that ends a live connection")
def late_reject(t: VerifierUnderTest) -> None:
    accept = t.peer.connect()
    t.wire.say(Reject(t.peer.epoch, accept.verifier_epoch, accept.serial, E.INCOMPATIBLE, "vocab_size", "1", "2"))
    _serves_on(accept, t, 3)


@TRN.case(107, "CHALLENGE behind ACCEPT", "REQ-LIF-1", bug="a proof, and a HELLO, on a live connection")
def late_challenge(t: VerifierUnderTest) -> None:
    accept = t.peer.connect()
    t.wire.say(Challenge(t.peer.epoch, accept.verifier_epoch, accept.serial, bytes(AUTH_NONCE_BYTES)))
    _serves_on(accept, t, 3)


@TRN.case(108, f"{_BURST} frames at once", "REQ-TRN-1", bug="frames that are lost when many come at once")
def burst(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    nonces = range(1000, 1000 + _BURST)
    log_start = len(t.peer.log)
    pings = [encode_frame(Ping(t.peer.epoch, nonce)) for nonce in nonces]
    ping_nonces: list[int] = []

    def with_pings(reply: HonestReply) -> Sequence[Buffer]:
        ping_nonces.extend(nonces)  # more than once if a session ends with the round
        return [reply.frames[0], *pings, reply.frames[1]]

    t.accepts(with_pings)
    pong_nonces = [frame.message.nonce for frame in t.peer.log[log_start:] if isinstance(frame.message, Pong)]
    if pong_nonces != ping_nonces:
        raise Unmet(f"PONGs {nonces[0]} to {nonces[-1]} in order", f"{len(pong_nonces)}: {pong_nonces[:8]} ..")


@TRN.case(109, "everything that was sent comes again", "REQ-GEN-2", bug="keys that are compared in part")
def replayed(t: VerifierUnderTest) -> None:
    """Replay the replies of six earlier rounds, of all slots, around another round's ROW."""
    sent_frames: list[Buffer] = []

    def keeps(reply: HonestReply) -> Sequence[Buffer]:
        sent_frames.extend(reply.frames)
        return reply.frames

    t.peer.connect()
    for _ in range(6):
        t.accepts(keeps)
    for _ in range(4):
        t.accepts(lambda reply: [*sent_frames, reply.frames[0], *sent_frames, reply.frames[1]])


@TMO.case(106, "replies without any PONG", "REQ-PNG-2", bug="life that is inferred from PONG only")
def no_pongs(t: VerifierUnderTest) -> None:
    """Every frame with a valid header must count as a sign of life."""
    t.peer.answers_pings = False
    t.peer.connect(heartbeat_ms=t.paced(50))
    serial = None if t.peer.hello is None else t.peer.hello.serial
    pings = 0
    for _ in t.wire.until(None, "PINGs of 6 heartbeats"):
        t.peer.watch(t.paced(25))
        t.accepts(lambda reply: reply.frames)
        pings = sum(isinstance(frame.message, Ping) for frame in t.peer.log)
        if pings >= 6:
            break
    if t.peer.left or t.peer.hello is None or t.peer.hello.serial != serial:
        raise Unmet("one connection", "another HELLO", actual_frame=t.peer.hello_frame)
    t.peer.answers_pings = True


@TMO.case(
    107,
    "an answer after more than two heartbeats",
    "REQ-PNG-2",
    bug="a drafter that is busy and given up",
    tags=("slow",),
)
def late_pong(t: VerifierUnderTest) -> None:
    """No round is answered meanwhile, so the PONG is the first frame after the PING."""
    step_ms = min(t.paced(1000), (t.peer.hello or t.peer.await_hello()).step_deadline_ms)
    accept = t.peer.connect(heartbeat_ms=max(1, step_ms // 4), step_deadline_ms=step_ms)
    item = t.await_step()
    t.peer.answers_pings = False
    for _ in t.wire.until(None, "a PING"):
        if isinstance(t.peer.pump(what="a PING").message, Ping):
            break
    t.peer.watch(accept.heartbeat_ms * 22 // 10)
    t.peer.answers_pings = True
    if t.peer.left or t.peer.hello is None or t.peer.hello.serial != accept.serial:
        raise Unmet(
            "the same connection after more than two heartbeats", "another HELLO", actual_frame=t.peer.hello_frame
        )
    t.answer(item)
    if t.outcome(item) not in (VerifierRoundOutcome.COMMITTED, VerifierRoundOutcome.CLOSED):
        raise Unmet("the round committed", t.outcome(item).value)
