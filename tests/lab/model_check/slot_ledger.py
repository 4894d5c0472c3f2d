"""The model of one slot: the production connections over a network that loses, repeats and reorders.

The network is the set of all frames ever sent: any of them may arrive now, later, again, or never. Both ends may do all
that their callers may: step with and without a commit, commit alone, cancel, reset, close, time out, answer, fail,
connect again, to a restarted worker too; a transport may go on writing for a dead round until it has confirmed that it
stopped, and a consumer holds its proposal for as long as it likes. What an end refuses (LocalProtocolError) is not a
transition. Invariants: those of ``trace_check``, fed with what the ledgers went through; whence a reply comes is read
from its token. Bounds: ``generations``, ``rounds`` per generation, ``reconnects``.

The model has a depth of 1 and two staging blocks. A check also fails on a deadlock. And it must reach each of its
goals, such as an accepted reply, so that code which does nothing cannot pass.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final, NamedTuple, cast

from dspark_proto import (
    Buffer,
    Cause,
    DrafterConnection,
    Key,
    Lane,
    LocalProtocolError,
    StepItem,
    SupportPolicy,
    VerifierConnection,
    prefix_digest,
)
from dspark_proto.events import ProposalReady, StepArrived
from dspark_proto.limits import NO_COMMIT
from dspark_proto.prefix import read_prefix
from dspark_proto.slots import VerifierSlot
from dspark_proto.staging import Lease, LeaseState
from dspark_proto.states import SlotState

from .explore import Numbers, Step, bits
from .frozen_pair import EPOCHS, STEP_DEADLINE_NS, TAP_ROW_BYTES, VERIFIER, WORKER, LivePair
from .ledger_events import Event, Kind
from .trace_check import TraceChecker

_START: Final = (1, 1)
"""Tokens before the first round of a generation; the last is the anchor."""

_ALL: Final = -1
"""A mask with every bit set."""


class World(NamedTuple):
    """One state. ``pair``, ``tokens`` and ``invariants`` number interned values; the others are masks of such numbers:
    frames ever sent, STEP items in the worker's hands, and (block, key) of who writes and who reads staging.
    """

    pair: int
    tokens: int
    invariants: int
    reconnects: int = 0
    up: int = 0
    down: int = 0
    work: int = 0
    writers: int = 0
    consumers: int = 0


class Change(NamedTuple):
    """What an action does to a world; ``added`` and ``dropped`` are in the order of the world's masks."""

    pair: int
    tokens: int
    reconnects: int
    events: int
    added: tuple[int, ...]
    dropped: tuple[int, ...]


_UP, _DOWN, _WORK, _WRITERS, _CONSUMERS = range(5)


class SlotLedger:
    """The model; ``verifier`` and ``drafter`` are the classes that run, for tests with planted bugs.

    ``without`` names actions that are left out: a smaller model that looks further.
    """

    name = "slot_ledger"

    def __init__(
        self,
        verifier: type[VerifierConnection] = VerifierConnection,
        drafter: type[DrafterConnection] = DrafterConnection,
        generations: int = 2,
        rounds: int = 2,
        reconnects: int = 0,
        without: Iterable[str] = (),
        goals: Iterable[str] = (),
    ) -> None:
        self.goals = frozenset(goals)
        self._bounds = generations, rounds, reconnects
        self._without = frozenset(without)
        self._pairs = Numbers()
        self._tokens = Numbers()
        self._events = Numbers()
        self._invariants = Numbers()
        self._changes: dict[Hashable, Change | None] = {}
        self._verdicts: dict[Hashable, tuple[int, str]] = {}
        self._checker = TraceChecker()
        self._actions = _Actions(verifier, drafter)

    def initial(self) -> Hashable:
        """Connected, nothing open."""
        for event in self._actions.pair.events():
            self._checker.feed(event)
        invariants = self._invariants.number(self._checker.freeze())
        return World(self._pairs.number(self._actions.pair.save()), self._tokens.number(_START), invariants)

    def steps(self, state: Hashable) -> Iterator[Step]:
        """Every transition that both ends allow; what changes nothing is left out."""
        world = cast(World, state)
        for name, argument in self._possible(world):
            change = self._change(world, name, argument)
            if change is not None:
                after, broken = self._apply(world, change)
                if broken or after != world:
                    yield Step(self._label(name, argument), after, broken)

    def reached(self, state: Hashable) -> Iterable[str]:
        """Goals that ``state`` meets."""
        pair = self._pairs.value(cast(World, state).pair)
        if any(lease[0] is LeaseState.QUARANTINED for lease in pair.leases):
            yield "quarantine"
        if pair.slot("replied"):
            yield f"accepted in generation {pair.slot('generation')} of worker {pair.worker}"
            if pair.slot("committed"):
                yield "commit alone"
        elif pair.slot("state") is SlotState.AWAITING and pair.slot("item").accepted_count != NO_COMMIT:
            yield "commit on STEP"

    def is_home(self, state: Hashable) -> bool:
        """Nothing is awaited and no staging is held."""
        pair = self._pairs.value(cast(World, state).pair)
        idle = all(lease[0] is LeaseState.FREE for lease in pair.leases)
        return idle and pair.slot("state") is not SlotState.AWAITING

    # Transitions

    def _possible(self, world: World) -> Iterator[tuple[str, int]]:
        generations, rounds, reconnects = self._bounds
        slot = self._pairs.value(world.pair).slot
        names = ["COMMIT"]
        if slot("generation") < generations:
            names += ["OPEN", "RESET"]
        if slot("generation") <= generations:
            names += ["deadline", "CANCEL", "CLOSE"]
            names += ["STEP", "STEP with commit"] if slot("round") < rounds else []
        if world.reconnects < reconnects:
            names += ["reconnect", "restart"]
        yield from ((name, 0) for name in names if name not in self._without)
        for name, mask in (
            ("answer", world.work),
            ("fail", world.work),
            ("to worker", world.up),
            ("to verifier", world.down),
            ("release", world.consumers),
            ("stop", world.writers),
        ):
            if name not in self._without:
                yield from ((name, number) for number in bits(mask))

    def _change(self, world: World, name: str, argument: int) -> Change | None:
        """What the action does, from the production code; None when an end refuses it."""
        key = (world.pair, world.tokens, name, argument)
        if key not in self._changes:
            self._changes[key] = self._try_action(world, name, argument)
        return self._changes[key]

    def _try_action(self, world: World, name: str, argument: int) -> Change | None:
        self._actions.pair.load(self._pairs.value(world.pair))
        before: list[Event] = []
        try:
            if name == "restart":
                self._actions.pair.restart(EPOCHS[1])
                before.append(Event(Kind.RESTARTED, WORKER))
            self._actions.run(name, argument, self._tokens.value(world.tokens))
        except LocalProtocolError:
            return None
        return Change(
            self._pairs.number(self._actions.pair.save()),
            self._tokens.number(self._actions.context),
            int(name in ("reconnect", "restart")),
            self._events.number((*before, *self._actions.pair.events())),
            tuple(self._actions.added),
            tuple(self._actions.dropped),
        )

    def _apply(self, world: World, change: Change) -> tuple[World, str]:
        masks = [
            mask & ~dropped | added
            for mask, added, dropped in zip(world[4:], change.added, change.dropped, strict=True)
        ]
        key = world.invariants, change.events, masks[_WRITERS], masks[_CONSUMERS]
        if key not in self._verdicts:
            self._verdicts[key] = self._check_events(*key)
        invariants, broken = self._verdicts[key]
        return World(change.pair, change.tokens, invariants, world.reconnects + change.reconnects, *masks), broken

    def _check_events(self, invariants: int, events: int, writers: int, consumers: int) -> tuple[int, str]:
        """Check the ledgers' events, followed by a late write by every transport and a read by every consumer."""
        checker = self._checker
        checker.thaw(self._invariants.value(invariants))
        users = [Event(Kind.WROTE, VERIFIER, *self._actions.memory.value(number)) for number in bits(writers)]
        users += [Event(Kind.READ, VERIFIER, *self._actions.memory.value(number)) for number in bits(consumers)]
        broken = next(filter(None, map(checker.feed, (*self._events.value(events), *users))), "")
        return self._invariants.number(checker.freeze()), broken

    def _label(self, name: str, argument: int) -> str:
        if name in ("to worker", "to verifier"):
            prefix = read_prefix(memoryview(self._actions.frames.value(argument)))
            return f"{prefix.type.name} g{prefix.generation} r{prefix.round} {name}"
        if name in ("answer", "fail"):
            item = self._actions.items.value(argument)
            return f"worker: {name} g{item.generation} r{item.round}"
        if name in ("release", "stop"):
            _, generation, round_, block = self._actions.memory.value(argument)
            return f"{name} block {block} of g{generation} r{round_}"
        return name


class _Actions:
    """Runs one action on the production code, and notes in ``added`` and ``dropped`` what it hands out and uses up.

    ``context`` has the tokens so far; ``frames``, ``items`` and ``memory`` number what the masks stand for.
    """

    def __init__(self, verifier: type[VerifierConnection], drafter: type[DrafterConnection]) -> None:
        self.frames = Numbers()
        self.items = Numbers()
        self.memory = Numbers()
        self.context: tuple[int, ...] = _START
        self.added = [0] * 5
        self.dropped = [0] * 5
        self._drawn_token = 0
        self.pair = LivePair(verifier, drafter, self._origin)
        self.pair.connect()

    def run(self, name: str, argument: int, context: tuple[int, ...]) -> None:
        """Run the action `name`. Raises LocalProtocolError if an end refuses it."""
        self.context = context
        self.added = [0] * 5
        self.dropped = [0] * 5
        _ACTIONS[name](self, argument)

    def _open(self, _: int) -> None:
        session = 70 + self.pair.slot.generation
        self._send(self.pair.verifier.open(0, session, seed=1, support=SupportPolicy.K1, lane=Lane.RATIO))
        self.context = _START

    def _reset(self, _: int) -> None:
        self._send(self.pair.verifier.reset(0, Cause.ROUND_TIMED_OUT))
        self.context = _START

    def _cancel(self, _: int) -> None:
        self._send(self.pair.verifier.cancel(0, Cause.CLIENT_GONE))

    def _close(self, _: int) -> None:
        self._send(self.pair.verifier.close(0))

    def _deadline(self, _: int) -> None:
        self.pair.verifier.expire(STEP_DEADLINE_NS)

    def _step(self, _: int, accepted_count: int = NO_COMMIT) -> None:
        slot = self.pair.slot
        tokens = self.context
        anchor = len(tokens) - 1
        rows = len(tokens) - 1 - slot.context_end
        item = StepItem(
            slot.session,
            0,
            slot.generation,
            max(slot.round, 0) + 1,
            tokens[-1],
            anchor,
            prefix_digest(tokens[:-1]),
            depth=1,
            lane=Lane.RATIO,
            accepted_count=accepted_count,
            commit_token=0 if accepted_count == NO_COMMIT else tokens[-1],
            tap_first=slot.context_end,
            tap_rows=rows,
            taps=bytes(rows * TAP_ROW_BYTES),
        )
        self._send(self.pair.verifier.step([item], 0))
        if slot.lease is not None:
            self.added[_WRITERS] = 1 << self._block(slot.lease, slot.key)

    def _step_with_commit(self, _: int) -> None:
        self._step(0, accepted_count=1)

    def _commit(self, _: int) -> None:
        tokens = self.context
        self._send(self.pair.verifier.commit(0, 1, tokens[-1], prefix_digest(tokens[:-1])))

    def _reconnect(self, _: int) -> None:
        """A transport delivers in order per sender (REQ-TRN-1): no frame overtakes the HELLO."""
        self.pair.connect()
        self.dropped[_UP] = _ALL

    def _restart(self, _: int) -> None:
        self._reconnect(0)
        self.dropped[_WORK] = _ALL

    def _answer(self, number: int) -> None:
        item = self.items.value(number)
        token = EPOCHS.index(self.pair.worker) * 64 + item.generation * 8 + item.round
        self._answered(number, self.pair.reply(item, token))

    def _fail(self, number: int) -> None:
        self._answered(number, self.pair.drafter.fail(self.items.value(number)))

    def _answered(self, number: int, frames: Iterable[Buffer]) -> None:
        self.dropped[_WORK] = 1 << number
        self.added[_DOWN] = self._sent(frames)

    def _to_worker(self, number: int) -> None:
        for event in self.pair.drafter.receive(self.frames.value(number), 0):
            if isinstance(event, StepArrived):
                self.added[_WORK] = sum(1 << self.items.number(item) for item in event.items)
        self.added[_DOWN] = self._sent(self.pair.drafter.frames_to_send())

    def _to_verifier(self, number: int) -> None:
        for event in self.pair.verifier.receive(self.frames.value(number), 0):
            if isinstance(event, ProposalReady):
                self._drawn_token = event.tokens[0]
                self.context = (*self.context, self._drawn_token, 1)
                key = Key(event.slot, event.generation, event.round)
                user = 1 << self._block(event.lease, key)
                self.dropped[_WRITERS] = self.added[_CONSUMERS] = user

    def _release(self, number: int) -> None:
        self._lease(number).release()
        self.dropped[_CONSUMERS] = 1 << number

    def _stop(self, number: int) -> None:
        slot, generation, round_, _block = self.memory.value(number)
        self.pair.verifier.cancel_confirmed(Key(slot, generation, round_))
        self.dropped[_WRITERS] = 1 << number

    def _send(self, frame: Buffer) -> None:
        self.added[_UP] = self._sent([frame])

    def _sent(self, frames: Iterable[Buffer]) -> int:
        mask = 0
        for frame in frames:
            mask |= 1 << self.frames.number(bytes(frame))
        return mask

    def _block(self, lease: Lease, key: Key) -> int:
        return self.memory.number((key.slot, key.generation, key.round, self.pair.leases.index(lease)))

    def _lease(self, number: int) -> Lease:
        block: int = self.memory.value(number)[3]
        return self.pair.leases[block]

    def _origin(self, _slot: VerifierSlot) -> tuple[int, int, Hashable]:
        """Decode the generation, round and epoch of the reply that was just accepted from its token."""
        epoch, rest = divmod(self._drawn_token, 64)
        return *divmod(rest, 8), EPOCHS[epoch]


_ACTIONS: Final[dict[str, Callable[[_Actions, int], None]]] = {
    "OPEN": _Actions._open,
    "RESET": _Actions._reset,
    "CANCEL": _Actions._cancel,
    "CLOSE": _Actions._close,
    "deadline": _Actions._deadline,
    "STEP": _Actions._step,
    "STEP with commit": _Actions._step_with_commit,
    "COMMIT": _Actions._commit,
    "reconnect": _Actions._reconnect,
    "restart": _Actions._restart,
    "answer": _Actions._answer,
    "fail": _Actions._fail,
    "to worker": _Actions._to_worker,
    "to verifier": _Actions._to_verifier,
    "release": _Actions._release,
    "stop": _Actions._stop,
}
