"""The fault program of a world: a list of faults, drawn from the seed, and what became of each.

A fault says when (after how many rounds of the world), where (a channel or a process) and how much. It is *injected*
when it takes hold of something, and *verified* when its effect has been seen at the other end: bytes that differ and
were refused, a frame that came late or twice, a timer that had to wait, an epoch that changed. Leaving out one fault of
a program does not change the others.

These are the kinds that `--kinds` names:

- `drop`, `duplicate`, `reorder`: One frame is lost, repeated or overtaken.
- `delay`: One frame is 2 ms to 2 s late.
- `corrupt`, `truncate`: A frame has bits flipped, or loses its end.
- `forge`: A field of a frame changes, and the checksums are made to match.
- `partition`, `partition_up`, `partition_down`: Nothing passes, in both directions, towards the worker, or from it.
- `clog`: A link holds its frames, and then delivers them in a burst.
- `swizzle`: Several links clog one after the other, and open in another order.
- `pause`: A process stops for a while.
- `kill`, `restart`: A worker dies, and is replaced later or at once.
- `drain`: A worker announces that it leaves.
- `clock_jump`, `clock_stall`: A process's clock runs ahead, or stands still.
- `lie`: A worker sends a token that it did not draw from its q, or a q that is no distribution.
- `rank_drop`, `rank_duplicate`, `rank_reorder`: An instruction from rank 0, or a pipeline stage's reply, is lost,
  repeated or overtaken.
- `rank_delay`: The connection that carries one rank's work stalls in one direction.
- `rank_partition`: All connections between rank 0 and another rank stall, and their heartbeats with them.
- `rank_pause`, `rank_restart`, `slow_rank`: A rank other than 0 is stopped, is killed, or takes longer for each pass or
  micro-batch.

TCP never loses or repeats a message, so `rank_drop`, `rank_duplicate` and `rank_reorder` stand for a rank that is out
of step.

A broken rank group fails its requests and restarts, or is replaced by the whole target, as with a paired machine that
leaves and returns. No request may fail in the second case. `tests/lab/sim/ranks.py` says what else is checked.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from dspark_proto import MessageType

UP = (MessageType.OPEN, MessageType.CONTEXT, MessageType.STEP, MessageType.RESET, MessageType.CLOSE, MessageType.PING)
DOWN = (MessageType.ROW, MessageType.COMPLETION, MessageType.PONG, MessageType.ACCEPT, MessageType.ERROR)

FRAME_KINDS = ("drop", "duplicate", "delay", "reorder", "corrupt", "forge", "truncate")
PATH_KINDS = ("partition", "partition_up", "partition_down", "clog", "swizzle")
PROCESS_KINDS = ("pause", "kill", "restart", "clock_jump", "clock_stall", "lie", "drain")
RANK_KINDS = (
    "rank_drop",
    "rank_duplicate",
    "rank_delay",
    "rank_reorder",
    "rank_partition",
    "rank_pause",
    "rank_restart",
    "slow_rank",
)
KINDS = (*FRAME_KINDS, *PATH_KINDS, *PROCESS_KINDS, *RANK_KINDS)

_AFTER_OPEN = frozenset(
    {MessageType.ROW, MessageType.COMPLETION, MessageType.STEP, MessageType.OPEN, MessageType.CONTEXT}
)
"""What is forged: an on-path liar about slots. Who may connect is a matter of authentication."""


_WEIGHTS = dict.fromkeys(FRAME_KINDS, 8)
"""A frame costs a round; a process, a path or a rank costs seconds in which nothing is drafted."""

_MAX_PER_WORLD = {"lie": 2, "forge": 60}
"""Each may cost a quarantine, after which a worker is asked again ever more rarely."""


@dataclass(slots=True)
class Fault:
    """One entry of a program. `message`: the type of frame it waits for, 0 for any. `amount`: milliseconds, or bits."""

    index: int
    kind: str
    at_round: int
    group: int
    worker: int
    message: int
    amount: int
    injected: bool = False
    verified: bool = False

    def hit(self) -> None:
        """Record that the fault was injected, and that its effect was seen in the same moment."""
        self.injected = self.verified = True

    def __str__(self) -> str:
        message = f" {MessageType(self.message).name}" if self.message else ""
        place = f"g{self.group} w{self.worker}"
        return f"#{self.index} round {self.at_round}: {self.kind}{message} at {place}, amount {self.amount}"


def program(rng: Random, rounds: int, every: int, kinds: Sequence[str], groups: int, workers: int) -> tuple[Fault, ...]:
    """About one fault every `every` rounds of a world, of these kinds, the costly ones a few times at most."""
    if not kinds:
        return ()
    times = sorted(rng.randrange(1, rounds) for _ in range(rounds // every)) if rounds > 1 else []
    made = [_fault(rng, index, at, kinds, groups, workers) for index, at in enumerate(times)]
    seen: Counter[str] = Counter()
    kept = []
    for fault in made:
        seen[fault.kind] += 1
        if seen[fault.kind] <= _MAX_PER_WORLD.get(fault.kind, len(made)):
            kept.append(fault)
    return tuple(kept)


def _fault(rng: Random, index: int, at: int, kinds: Sequence[str], groups: int, workers: int) -> Fault:
    kind = rng.choices(kinds, [_WEIGHTS.get(kind, 1) for kind in kinds])[0]
    group = rng.randrange(groups)
    worker = rng.randrange(workers)
    message = _message(rng, kind)
    amount = _amount(rng, kind)
    return Fault(index, kind, at, group, worker, message, amount)


def _message(rng: Random, kind: str) -> int:
    """Draw the message type that a fault waits for, or 0 for any. The frequent types are drawn more often."""
    choices = [m for m in (*UP, *DOWN) if m in _AFTER_OPEN] if kind == "forge" else [*UP, *DOWN]
    choices += [MessageType.STEP, MessageType.ROW, MessageType.COMPLETION] * 2
    chosen = rng.randrange(len(choices) if kind == "forge" else len(choices) + 1)
    return int(choices[chosen]) if chosen < len(choices) else 0


def _amount(rng: Random, kind: str) -> int:
    """Milliseconds of a fault that lasts (some short, some beyond every watchdog), else 32 random bits."""
    if kind in ("corrupt", "forge", "truncate", "lie"):
        return rng.getrandbits(32)
    return int(10 ** rng.uniform(0.3, 3.3))
