"""Conformance cases (family TPR) which check that a verifier's tensor-parallel ranks act as one peer.

How ranks agree is not on the wire (SPEC.md 2), so the harness cannot make one rank differ. It can only detect
duplicates: a second HELLO, or a round of drafts that several ranks each ask for, commit or reset.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the drafter through
`t`, which fails the case on any invalid frame. `t.serves` requires that a valid round of drafts is committed.
"""

from collections import Counter

from ...limits import NO_COMMIT
from ...messages import Commit, Reset, Step, StepItem
from ...prefix import Key
from ..as_drafter import VerifierRoundOutcome, VerifierUnderTest
from ..record import CaseFamily, Role
from ..verdicts import Unmet

TPR = CaseFamily("TPR", Role.VERIFIER)
_ROUNDS = 24


def _run_rounds(t: VerifierUnderTest) -> list[StepItem]:
    """Run enough rounds for some sessions to end, and return all STEP items of the connection."""
    t.peer.connect()
    for _ in range(_ROUNDS):
        t.accepts(lambda reply: reply.frames)
    steps = [frame.message for frame in t.peer.log if isinstance(frame.message, Step)]
    return [item for step in steps for item in step.items]


def _require_once(what: str, counts: Counter[Key]) -> None:
    repeated_keys = [key for key, times in counts.items() if times > 1]
    if repeated_keys:
        raise Unmet(f"one {what} for each round", f"{counts[repeated_keys[0]]} for {repeated_keys[0]}")


@TPR.case(100, "one rank speaks for all", "REQ-ROL-2", bug="a HELLO, or a connection, of each rank")
def one_voice(t: VerifierUnderTest) -> None:
    initial_peers = t.wire.peers()
    _run_rounds(t)
    if t.peer.left or t.wire.peers() > initial_peers:
        raise Unmet("one HELLO on one connection", f"{t.wire.peers() - initial_peers} more connections")


@TPR.case(101, "a round is asked for once", "REQ-ROL-2", bug="ranks that choose depth or anchor for themselves")
def one_item(t: VerifierUnderTest) -> None:
    """An identical item is a retry, which is allowed, so it counts only once."""
    _require_once(
        "STEP item", Counter(Key(item.slot, item.generation, item.round) for item in dict.fromkeys(_run_rounds(t)))
    )


@TPR.case(102, "a round is committed once", "REQ-ROL-2", bug="ranks that each report what they committed")
def one_commit(t: VerifierUnderTest) -> None:
    _run_rounds(t)
    last_rounds: dict[tuple[int, int], int] = {}
    commits: Counter[Key] = Counter()
    for frame in t.peer.log:
        message = frame.message
        if isinstance(message, Commit):
            commits[frame.prefix.key] += 1
        for item in message.items if isinstance(message, Step) else ():
            slot_and_generation = item.slot, item.generation
            if item.accepted_count != NO_COMMIT:
                commits[Key(*slot_and_generation, last_rounds.get(slot_and_generation, 0))] += 1
            last_rounds[slot_and_generation] = item.round
    _require_once("commit", commits)


@TPR.case(103, "a lost generation is reset once", "REQ-ROL-2", bug="ranks that each take a new generation")
def one_reset(t: VerifierUnderTest) -> None:
    t.peer.connect()
    t.serves()
    log_start = len(t.peer.log)
    item = t.await_step()
    t.honest(item)
    if t.lost(item) is not VerifierRoundOutcome.NEW_GENERATION:
        t.serves()
        return
    t.answer(t.await_step(item.slot))
    resets = [
        frame for frame in t.peer.log[log_start:] if isinstance(frame.message, Reset) and frame.prefix.slot == item.slot
    ]
    if len(resets) > 1:
        raise Unmet("one RESET", f"{len(resets)}, to {[frame.prefix.generation for frame in resets]}")
    t.serves()
