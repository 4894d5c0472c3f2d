"""What a run does: which faults when, what mix of requests, and when it is over.

``mixed`` is chaos proper. ``takeover`` kills one worker after another under streams alone and measures how long the
affected requests go without drafts; ``swap`` replaces every worker by another checkpoint version under load.
``endurance`` never ends the first worker, so that it lives as long as the endpoint and a slow leak has time to show.
``joined`` has other processes (`joined_cluster`), and faults that make the drafter change.
``joined-endurance`` looks for slow leaks in those processes, with images and the prefix cache's disk tier.
``compute`` makes a server lose and regain its second rank, and ``stages`` a pipeline stage (`compute_cluster`).
"""

from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass, field

from tests.lab.chaos.compute_cluster import COMPUTE_FAULTS
from tests.lab.chaos.faults import FAULTS, Disconnect, Drain, Fault, KillAll, KillWorker, Swap, SwapOne, Takeover
from tests.lab.chaos.joined_faults import JOINED_FAULTS, DrainJoined, KillJoined
from tests.lab.chaos.load import Mix
from tests.lab.chaos.schedule import Planned, plan

LEAD_S = 5.0
APART_S = 20.0
KILLS = 3
ENDURANCE = "endurance"
JOINED = "joined"
JOINED_ENDURANCE = "joined-endurance"
COMPUTE = "compute"
STAGES = "stages"
UNINTERRUPTED_SHARE = 0.6
"""The first part of `joined-endurance`, in which no fault ends the joined machine's process."""
ENDURANCE_MIX = Mix(distribution=0.3, leave=0.2, uncached=0.2)


@dataclass(frozen=True)
class Program:
    """The faults and the load of one scenario.

    The load lasts `seconds`, or if that is None, until `LEAD_S` after the last fault is healed. Without `copies`,
    prompt lookup and predictions are off, so that every drafted token is a worker's.
    """

    faults: list[Planned]
    mix: Mix
    seconds: float | None
    copies: bool = True
    survivors: Mapping[str, int] = field(default_factory=dict)
    """The processes that must live to the end and not grow, each with the open files that one client may cost it.

    With any, the run gets the checks of endurance.
    """
    extra_fault_kinds: Mapping[str, type[Fault]] = field(default_factory=dict)
    """The kinds in `faults` that this package does not define."""
    hurries: bool = True
    """Whether the clients stop pausing for as long as a fault lasts."""


Make = Callable[[int, float, float, int], Program]


def mixed(links: int, seconds: float, every_s: float, seed: int) -> Program:
    """Every kind of fault but `Takeover`, which wants all others to be well, and `SwapOne`; one every `every_s` s.

    Without links only clients are left to do harm.
    """
    kinds = [kind for kind in FAULTS if kind not in (Takeover.kind, SwapOne.kind)] if links else [Disconnect.kind]
    return Program(plan(kinds, links or 1, seconds, every_s, seed), Mix(), seconds)


def endurance(links: int, seconds: float, every_s: float, seed: int) -> Program:
    """The faults of `mixed`, but those that end a worker hit the last one, and none ends all of them."""
    ending = (KillWorker.kind, Drain.kind, SwapOne.kind)
    left_out = (KillAll.kind, Swap.kind, Takeover.kind, *(ending if links == 1 else ()))
    faults = plan([kind for kind in FAULTS if kind not in left_out], links, seconds, every_s, seed)
    aimed = [replace(fault, link=links - 1) if fault.kind in ending else fault for fault in faults]
    return Program(aimed, ENDURANCE_MIX, seconds)


def takeover(links: int, _seconds: float, _every_s: float, seed: int) -> Program:
    """One worker after the other is killed, with time to come back in between."""
    faults = [Planned(n, LEAD_S + n * APART_S, Takeover.kind, (seed + n) % links, n) for n in range(KILLS)]
    return Program(faults, Mix(distribution=0.0, stream=1.0, leave=0.0), None, copies=False)


def swap(_links: int, _seconds: float, _every_s: float, seed: int) -> Program:
    """Both workers are swapped, and swapped back."""
    faults = [Planned(n, LEAD_S + n * APART_S, Swap.kind, 0, seed) for n in range(2)]
    return Program(faults, Mix(leave=0.0), None)


def joined(_links: int, seconds: float, every_s: float, seed: int) -> Program:
    """One fault at a time, since each needs both drafters."""
    return Program(plan(list(JOINED_FAULTS), 1, seconds, every_s, seed), Mix(), seconds)


def joined_endurance(_links: int, seconds: float, every_s: float, seed: int) -> Program:
    """Return the faults of `joined`, with those that end the joined machine last, so that its own leaks can show."""
    ending = [KillJoined.kind, DrainJoined.kind]
    early = plan([kind for kind in JOINED_FAULTS if kind not in ending], 1, seconds, every_s, seed)
    late = plan(ending, 1, seconds, every_s, seed)
    faults = [
        one if one.at_s < UNINTERRUPTED_SHARE * seconds else other for one, other in zip(early, late, strict=True)
    ]
    return Program(faults, ENDURANCE_MIX, seconds)


def compute(_links: int, seconds: float, every_s: float, seed: int) -> Program:
    """Return faults of the second rank, under greedy requests alone."""
    return Program(plan(list(COMPUTE_FAULTS), 1, seconds, every_s, seed), Mix(distribution=0.0), seconds, copies=False)


def stages(_links: int, seconds: float, every_s: float, seed: int) -> Program:
    """Return faults of one of two paired pipeline stages, under the usual load, since stages change no text."""
    return Program(plan(list(COMPUTE_FAULTS), 1, seconds, every_s, seed), Mix(), seconds)


PROGRAMS: Mapping[str, Make] = {
    "mixed": mixed,
    "takeover": takeover,
    "swap": swap,
    ENDURANCE: endurance,
    JOINED: joined,
    JOINED_ENDURANCE: joined_endurance,
    COMPUTE: compute,
    STAGES: stages,
}
