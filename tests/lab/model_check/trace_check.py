"""Replays a trace of ledger events and names the first one that no correct ledger could log.

What is checked: generations only grow; a round is used once per generation and one is unresolved at most; a reply is
accepted once, and only under the generation, round and epoch that it was drawn under; a commit is reported at most once
and only of an accepted round; nothing is drawn twice under one random number key; a block is leased, written and read
only by its key. Slots and blocks move by the production tables, so the two cannot drift. Streaming: memory is bounded
by open slots, blocks and sessions.
"""

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, cast

from dspark_proto.staging import LEASE, LeaseState
from dspark_proto.states import SLOT, SlotState

from .ledger_events import Event, Kind

_FREE = SlotState.FREE
_READY = SlotState.READY
_AWAITING = SlotState.AWAITING
_NEVER: Final = (-1, -1, -1)

type Frozen = tuple[tuple[Any, ...], tuple[Any, ...]]
"""Places and used random number keys."""


@dataclass(slots=True)
class SlotRecord:
    """What the events so far say of a slot."""

    state: SlotState = _FREE
    generation: int = 0
    round: int = -1
    replied: bool = False
    committed: bool = False


@dataclass(slots=True)
class BlockRecord:
    """What the events so far say of a staging block; ``key`` is (slot, generation, round)."""

    state: LeaseState = LeaseState.FREE
    key: tuple[int, int, int] = _NEVER
    consumers: int = 0


@dataclass(slots=True)
class PlaceRecord:
    """One side of a connection; ``epoch`` is the peer's, None while there is no connection."""

    epoch: Hashable = None
    slots: dict[int, SlotRecord] = field(default_factory=dict)
    blocks: dict[Hashable, BlockRecord] = field(default_factory=dict)


class TraceChecker:
    """Feed it every event; the first impossible one is the end, later answers mean nothing."""

    def __init__(self) -> None:
        self.places: dict[Hashable, PlaceRecord] = {}
        self._staging = _StagingRules(self._place)
        self.drawn: dict[Hashable, set[Hashable]] = {}
        rules: dict[int, Callable[[Event], str]] = {
            **dict.fromkeys(_RENEWALS, self._renewed),
            **dict.fromkeys(_SAME_GENERATION, self._ended_here),
            **dict.fromkeys(_BLOCK_ACTIONS, self._staging.block_moved),
            Kind.CONNECTED: self._connected,
            Kind.LOST: self._lost,
            Kind.OPENED: self._opened,
            Kind.STEPPED: self._stepped,
            Kind.ACCEPTED: self._accepted,
            Kind.DREW: self._drew,
            Kind.DISCARDED: self._discarded,
            Kind.TIMED_OUT: self._timed_out,
            Kind.COMMITTED: self._committed,
            Kind.ENDED: self._ended,
            Kind.RESTARTED: self._restarted,
            Kind.LEASED: self._staging.leased,
            Kind.RETAINED: self._staging.retained,
            Kind.RELEASED: self._staging.released,
            Kind.WROTE: self._staging.wrote,
            Kind.READ: self._staging.read,
        }
        self._rules = [rules.get(number, _unknown) for number in range(max(Kind) + 1)]

    def feed(self, event: Event) -> str:
        """Why ``event`` is impossible after all events before it; "" when it is possible."""
        return self._rules[event[0]](event)

    def freeze(self) -> Frozen:
        """All that the checker remembers, as a hashable value."""
        places = tuple(
            (name, place.epoch, _frozen(place.slots, _slot_values), _frozen(place.blocks, _block_values))
            for name, place in self.places.items()
        )
        return places, tuple((session, frozenset(keys)) for session, keys in self.drawn.items())

    def thaw(self, frozen: Frozen) -> None:
        """Go back to what :meth:`freeze` returned."""
        places, drawn = frozen
        self.places = {
            name: PlaceRecord(epoch, {i: SlotRecord(*v) for i, v in slots}, {i: BlockRecord(*v) for i, v in blocks})
            for name, epoch, slots, blocks in places
        }
        self.drawn = {session: set(keys) for session, keys in drawn}

    def _place(self, event: Event) -> PlaceRecord:
        place = self.places.get(event[1])
        if place is None:
            place = self.places[event[1]] = PlaceRecord()
        return place

    def _slot(self, event: Event) -> SlotRecord:
        slots = self._place(event).slots
        slot = slots.get(event[2])
        if slot is None:
            slot = slots[event[2]] = SlotRecord()
        return slot

    # Connections

    def _connected(self, event: Event) -> str:
        place = self._place(event)
        place.epoch = event.value
        alive = [index for index, slot in place.slots.items() if slot.state is not _FREE]
        return f"slot {alive[0]} outlived its connection" if alive else ""

    def _lost(self, event: Event) -> str:
        self._place(event).epoch = None
        return ""

    def _restarted(self, event: Event) -> str:
        self.places.pop(event.place, None)
        return ""

    # Slots

    def _opened(self, event: Event) -> str:
        slot = self._slot(event)
        if event.generation <= slot.generation:
            return f"generation {slot.generation} is used up"
        return _move(slot, "open") or _begin(slot, event.generation)

    def _renewed(self, event: Event) -> str:
        slot = self._slot(event)
        if event.generation <= slot.generation:
            return f"the generation stays {slot.generation}: the dead one's replies would be taken for current"
        return _move(slot, _RENEWALS[event.kind]) or _begin(slot, event.generation)

    def _timed_out(self, event: Event) -> str:
        slot = self._slot(event)
        if slot.state is not _AWAITING or event.round != slot.round:
            return "no such round was unresolved"
        return self._renewed(event)

    def _ended_here(self, event: Event) -> str:
        slot = self._slot(event)
        if event.generation != slot.generation:
            return f"the generation is {slot.generation}"
        return _move(slot, _SAME_GENERATION[event.kind])

    def _stepped(self, event: Event) -> str:
        slot = self._slot(event)
        if slot.state is not _READY:
            return f"the slot is {slot.state.value}: a second unresolved round, or no lease"
        if event.generation != slot.generation or event.round <= slot.round:
            return f"the slot is at generation {slot.generation}, round {slot.round}"
        slot.round = event.round
        slot.replied = False
        slot.committed = False
        return _move(slot, "step")

    def _accepted(self, event: Event) -> str:
        slot = self._slot(event)
        if event.generation != slot.generation or event.round != slot.round:
            return f"a stale reply: the slot is at generation {slot.generation}, round {slot.round}"
        if event.value != self._place(event).epoch:
            return f"a stale reply: the epoch is {self._place(event).epoch}"
        if slot.state is not _AWAITING:
            return "a second reply to a resolved round"
        slot.replied = True
        return _move(slot, "reply")

    def _drew(self, event: Event) -> str:
        slot = self._slot(event)
        if slot.state is not _AWAITING or (event.generation, event.round) != (slot.generation, slot.round):
            return f"drawn for a dead round: the slot is at generation {slot.generation}, round {slot.round}"
        session, key = cast(tuple[Hashable, Hashable], event.value)
        used = self.drawn.setdefault(session, set())
        if key in used:
            return "a second draw under one random number key"
        used.add(key)
        slot.replied = True
        return _move(slot, "reply")

    def _discarded(self, event: Event) -> str:
        slot = self._slot(event)
        if (event.generation, event.round) != (slot.generation, slot.round):
            return f"the slot is at generation {slot.generation}, round {slot.round}"
        return _move(slot, "discard")

    def _committed(self, event: Event) -> str:
        slot = self._slot(event)
        if (event.generation, event.round) != (slot.generation, slot.round) or not slot.replied:
            return "no such round was accepted"
        if slot.committed:
            return "the round's commit was reported before"
        slot.committed = True
        return _move(slot, "commit")

    def _ended(self, event: Event) -> str:
        self.drawn.pop(event.value, None)
        return ""


class _StagingRules:
    """A block is leased, written and read only by its key. ``place`` finds the side that an event belongs to."""

    def __init__(self, place: Callable[[Event], PlaceRecord]) -> None:
        self._place = place

    def _block(self, event: Event) -> BlockRecord:
        blocks = self._place(event).blocks
        block = blocks.get(event[5])
        if block is None:
            block = blocks[event[5]] = BlockRecord()
        return block

    def leased(self, event: Event) -> str:
        block = self._block(event)
        if block.state is not LeaseState.FREE:
            return f"the block is {block.state.value} for {block.key}"
        block.state = LeaseState.LEASED
        block.key = event[2:5]
        block.consumers = 0
        return ""

    def block_moved(self, event: Event) -> str:
        block = self._block(event)
        following = LEASE[block.state].get(_BLOCK_ACTIONS[event.kind])
        if following is None or block.key != event[2:5]:
            return f"the block is {block.state.value} for {block.key}"
        block.state = following
        block.consumers = 1
        return ""

    def retained(self, event: Event) -> str:
        block = self._block(event)
        block.consumers += 1
        return self.read(event)

    def released(self, event: Event) -> str:
        block = self._block(event)
        reason = self.read(event)
        block.consumers -= 1
        if block.consumers == 0 and not reason:
            block.state = LEASE[block.state]["drain"]
        return reason

    def wrote(self, event: Event) -> str:
        block = self._block(event)
        written = block.state is LeaseState.LEASED or block.state is LeaseState.QUARANTINED
        if not written or block.key != event[2:5]:
            return f"a write into memory that is {block.state.value} for {block.key}"
        return ""

    def read(self, event: Event) -> str:
        block = self._block(event)
        if block.state is not LeaseState.FILLED or block.key != event[2:5]:
            return f"a consumer of memory that is {block.state.value} for {block.key}"
        return ""


_RENEWALS: Final = {Kind.TIMED_OUT: "fail", Kind.KILLED: "cancel", Kind.RESET: "reset", Kind.CLOSED: "close"}
_SAME_GENERATION: Final = {Kind.FAILED: "fail", Kind.RETIRED: "close"}
_BLOCK_ACTIONS: Final = {
    Kind.FILLED: "fill",
    Kind.ABANDONED: "abandon",
    Kind.QUARANTINED: "quarantine",
    Kind.LIFTED: "lift",
}


_slot_values: Final = attrgetter("state", "generation", "round", "replied", "committed")
_block_values: Final = attrgetter("state", "key", "consumers")


def _frozen(records: Mapping[Any, Any], values: attrgetter[tuple[Any, ...]]) -> tuple[Any, ...]:
    return tuple((index, values(record)) for index, record in records.items())


def _move(slot: SlotRecord, action: str) -> str:
    following = SLOT[slot.state].get(action)
    if following is None:
        return f"{action} is not possible while the slot is {slot.state.value}"
    slot.state = following
    return ""


def _begin(slot: SlotRecord, generation: int) -> str:
    slot.generation = generation
    slot.round = -1
    slot.replied = False
    slot.committed = False
    return ""


def _unknown(_event: Event) -> str:
    return "not an event of the vocabulary"
