"""Conformance cases (family TPR) which check that a verifier's tensor-parallel ranks act as one peer.

The ranks coordinate outside the wire protocol (SPEC.md 2), so the harness cannot make one rank disagree. It can only
detect duplicates: a second HELLO (the handshake), or a round that several ranks each ask for, commit or reset. A STEP
*item* asks for one round of drafts after the anchor. A *commit* reports how many were accepted.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the drafter, and fails
the case on any invalid frame. `harness.drafter` is the simulated drafter process, and `harness.wire` sends raw frames.
"""

from collections import Counter

from ...limits import NO_COMMIT
from ...messages import Commit, Reset, Step, StepItem
from ...prefix import Key
from ..as_drafter import VerifierHarness, VerifierRoundOutcome
from ..record import CaseFamily, Role
from ..verdicts import CaseFailed

TPR = CaseFamily("TPR", Role.VERIFIER)
_ROUNDS = 24


def _run_rounds(harness: VerifierHarness) -> list[StepItem]:
    """Run enough rounds for some requests to end, and return all STEP items of the connection."""
    harness.drafter.connect()
    harness.run_valid_rounds(_ROUNDS)
    steps = [frame.message for frame in harness.drafter.received_frames if isinstance(frame.message, Step)]
    return [item for step in steps for item in step.items]


def _require_once(event_name: str, counts: Counter[Key]) -> None:
    """Fail the case if any round, which a `Key` identifies, was counted more than once."""
    repeated_keys = [key for key, times in counts.items() if times > 1]
    if repeated_keys:
        raise CaseFailed(f"one {event_name} for each round", f"{counts[repeated_keys[0]]} for {repeated_keys[0]}")


@TPR.case(100, "one rank speaks for all", "REQ-ROL-2", bug="a HELLO, or a connection, of each rank")
def one_connection(harness: VerifierHarness) -> None:
    initial_connections = harness.wire.connection_count()
    _run_rounds(harness)
    if harness.drafter.is_connection_abandoned or harness.wire.connection_count() > initial_connections:
        raise CaseFailed(
            "one HELLO on one connection", f"{harness.wire.connection_count() - initial_connections} more connections"
        )


@TPR.case(101, "a round is asked for once", "REQ-ROL-2", bug="ranks that choose depth or anchor for themselves")
def one_step_item_per_round(harness: VerifierHarness) -> None:
    """The verifier must not send two different items for a round. It may retry with an identical item."""
    distinct_items = dict.fromkeys(_run_rounds(harness))
    _require_once("STEP item", Counter(Key(item.slot, item.generation, item.round) for item in distinct_items))


@TPR.case(102, "a round is committed once", "REQ-ROL-2", bug="ranks that each report what they committed")
def one_commit_per_round(harness: VerifierHarness) -> None:
    _run_rounds(harness)
    last_rounds: dict[tuple[int, int], int] = {}
    commits: Counter[Key] = Counter()
    for frame in harness.drafter.received_frames:
        message = frame.message
        if isinstance(message, Commit):
            commits[frame.prefix.key] += 1
        elif isinstance(message, Step):
            for item in message.items:
                slot_and_generation = item.slot, item.generation
                if item.accepted_count != NO_COMMIT:  # the item commits its slot's previous round
                    commits[Key(*slot_and_generation, last_rounds.get(slot_and_generation, 0))] += 1
                last_rounds[slot_and_generation] = item.round
    _require_once("commit", commits)


@TPR.case(103, "a lost generation is reset once", "REQ-ROL-2", bug="ranks that each take a new generation")
def one_reset_per_timeout(harness: VerifierHarness) -> None:
    """The verifier must send at most one RESET when a timeout makes it start a new generation of a slot."""
    harness.connect_and_run_round()
    first_frame_index = len(harness.drafter.received_frames)
    item = harness.await_step()
    harness.build_reply(item)  # the reply is never sent, so the round times out
    if harness.await_lost_round(item) is not VerifierRoundOutcome.NEW_GENERATION:
        harness.run_valid_round()
        return
    harness.answer(harness.await_step(item.slot))
    resets = [
        frame for frame in harness.drafter.received(Reset, since=first_frame_index) if frame.prefix.slot == item.slot
    ]
    if len(resets) > 1:
        raise CaseFailed("one RESET", f"{len(resets)}, to {[frame.prefix.generation for frame in resets]}")
    harness.run_valid_round()
