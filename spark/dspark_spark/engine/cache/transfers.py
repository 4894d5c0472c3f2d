"""Copies between slots and the host's memory, made a piece at a time so that no stream waits for a whole text.

The prefix cache keeps its books as if a copy took no time, and leaves a `Move` here. Moves that share a place are made
in their order, so each finds what the books promised. A request sits out until those of its slot are made. A move
belongs to no request: it goes on if that is cancelled or preempted, and its rows stay cached.

A text is saved from its end, so that a full pool gets room with every piece.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import count as numbers
from typing import Any, TypeAlias, cast

from dspark.models.segments import RecurrentTarget, SavingTarget, Target
from dspark.process.device_health import if_memory_allows
from dspark_spark.engine.cache.pool import Pool

FREED_PIECES = 16
"""Giving so many back takes about as long as copying one."""
URGENT_PIECES = 3
"""Of a turn whose pass would not fit into the pool otherwise. If they do not make room, a prefix is given up."""


@dataclass(eq=False, slots=True)
class Copy:
    """Rows or a state in the host's memory. pieces: what the target gave, by first position; a state's is at 0.

    size: the bytes of rows. gone: the books have given it up, and it lasts only until its moves are made.
    name: by which further moves find one that is in no books.
    """

    size: int = 0
    pieces: dict[int, Any] = field(default_factory=dict)
    gone: bool = False
    name: object = None


Place: TypeAlias = int | Copy


@dataclass(eq=False, slots=True)
class Move:
    """pieces: what is left to do, the next one last; their lengths are their costs. after: further moves to wait for.

    state: its position, if it is the move of one. served: when it had its last piece.
    """

    source: Place
    target: Place
    pieces: list[range]
    state: int | None = None
    after: Collection[Move] = ()
    served: int = -1

    def follows(self, earlier: Move) -> bool:
        shares = self.target in (earlier.source, earlier.target) or self.source == earlier.target
        return shares or earlier in self.after


class Moves:
    """piece: the positions that a turn copies. restored: those that have come back from the host's memory."""

    def __init__(self, model: Target, rows: Any, pool: Pool, piece: int) -> None:
        self.queue: list[Move] = []
        self.piece = piece
        self.restored = 0
        self._model = model
        self._rows = rows
        self._pool = pool
        self._awaited: dict[int, list[Move]] = {}  # by the slot of a request that sits out, in the order of arrival
        self._spoiled: set[int] = set()
        self._served = numbers()

    @property
    def busy(self) -> bool:
        return bool(self.queue or self._awaited or self._spoiled)

    def add_rows(self, source: Place, target: Place, count: int, after: Collection[Move] = ()) -> None:
        pieces = [range(start, min(start + self.piece, count)) for start in range(0, count, self.piece)]
        self.queue.append(Move(source, target, pieces if isinstance(target, Copy) else pieces[::-1], after=after))

    def add_state(self, source: Place, target: Place, position: int) -> None:
        own = self._model.description
        cost = min(self.piece, 1 + own.state_bytes(position) // max(1, own.position_bytes))
        self.queue.append(Move(source, target, [range(cost)], position))

    def drop(self, copy: Copy) -> None:
        """The books give it up."""
        copy.gone = True
        if not any(move.source is copy for move in self.queue):
            self.queue = [move for move in self.queue if move.target is not copy]

    def spoil(self, slot: int) -> None:
        """It does not hold what the books say. The next `work` reports that, also for what is copied until then."""
        self._spoiled.add(slot)

    def wait(self, slot: int, moves: list[Move] | None = None) -> None:
        """The slot's request sits out until it has its room in the pool, and these moves are made: by default all of
        its slot so far."""
        own = [move for move in self.queue if slot in (move.source, move.target)] if moves is None else moves
        self._awaited.setdefault(slot, []).extend(own)

    def waits(self, slot: int) -> bool:
        return slot in self._awaited

    def leave(self, slot: int) -> None:
        """The slot has lost its request."""
        self._awaited.pop(slot, None)

    def ahead(self, place: Place, *, writing: bool) -> int:
        """The positions that are copied before somebody could read or write there."""
        moves = (move for move in self.queue if move.target == place or (writing and move.source == place))
        return sum(len(piece) for move in moves for piece in move.pieces)

    def work(self, needs: list[int], copies: bool) -> set[Place]:
        """Do a turn's share. Returns the places that will not get what the books say, for lack of memory.

        needs: by slot, the positions that the books count on. copies: False for only what the next pass requires.
        """
        pool = self._pool
        spent = 0 if copies else self.piece
        to_free = FREED_PIECES * self.piece
        lost = {place for slot in self._spoiled for place in self._lose(slot, self.queue)}
        self._spoiled.clear()
        while True:
            is_urgent = sum(pool.taken) > pool.limit + self.piece
            to_free -= self._give_back(needs, sum(pool.taken) if is_urgent else to_free)
            is_urgent = sum(pool.taken) > pool.limit + self.piece
            self._let_in(needs)
            if not self.queue:
                return lost
            in_the_way = [move for move in self.queue if self._holds_up(move, needs)] if pool.lack(needs) else []
            move = self._next(in_the_way)
            if is_urgent and (move not in in_the_way or spent >= URGENT_PIECES * self.piece):
                lost |= self._fail((in_the_way or self.queue)[0])
            elif move is None and to_free > 0:  # a slot waits for the room of its own source
                lost |= self._fail(self.queue[0])
            elif move is None or (spent + len(move.pieces[-1]) > self.piece and not is_urgent):
                return lost
            else:
                spent += len(move.pieces[-1])
                lost |= set() if if_memory_allows(self._advance, move) else self._fail(move)

    def _give_back(self, needs: list[int], most: int) -> int:
        """As much of what nobody needs as the pool lacks, in whole pieces. Returns how much."""
        pool = self._pool
        freed = 0
        while freed < most and (lack := pool.lack(needs)):
            keeps = [max(need, self._pinned(slot)) for slot, need in enumerate(needs)]
            slot = max(range(len(needs)), key=lambda slot: pool.taken[slot] - keeps[slot])
            if pool.taken[slot] <= keeps[slot]:
                break
            keep = pool.taken[slot] - min(lack, most - freed)
            keep = max(keeps[slot], keep - keep % self.piece)
            freed += pool.taken[slot] - keep
            pool.give_back(slot, keep)
        return freed

    def _pinned(self, slot: int) -> int:
        """The positions that moves count on. A state may not outlast any of its slot's rows."""
        pinned = [0]
        for move in self.queue:
            if move.state is not None and slot in (move.source, move.target):
                pinned.append(self._pool.taken[slot] if move.source == slot else move.state)
            elif slot in (move.source, move.target):
                pinned.append(max(move.pieces[0].stop, move.pieces[-1].stop))
        return max(pinned)

    def _holds_up(self, move: Move, needs: list[int]) -> bool:
        return isinstance(move.source, int) and self._pool.taken[move.source] > needs[move.source]

    def _let_in(self, needs: list[int]) -> None:
        """Room is given in the order of arrival, so that short prompts cannot starve a long one."""
        is_next = True
        for slot, moves in list(self._awaited.items()):
            if is_next := is_next and self._pool.has_room(slot, needs[slot]):
                self._pool.grow(slot, needs[slot])
            if self._pool.taken[slot] >= needs[slot] and not any(move in self.queue for move in moves):
                del self._awaited[slot]

    def _next(self, preferred: list[Move]) -> Move | None:
        """They take turns, so that a short one does not wait for the end of a long one."""
        able = [
            move
            for index, move in enumerate(self.queue)
            if not any(map(move.follows, self.queue[:index]))
            and (isinstance(move.target, Copy) or self._pool.has_room(move.target, move.state or move.pieces[-1].stop))
        ]
        is_over = sum(self._pool.taken) > self._pool.limit
        return min(able, key=lambda move: (is_over and move not in preferred, move.served), default=None)

    def _advance(self, move: Move) -> None:
        source = move.source
        target = move.target
        piece = move.pieces[-1]
        rows = self._rows
        saving = cast(SavingTarget, self._model)
        recurrent = cast(RecurrentTarget, self._model)
        if isinstance(target, Copy):
            assert isinstance(source, int)
            if move.state is None:
                target.pieces[piece.start] = saving.save_rows(rows, source, piece.stop, start=piece.start)
            else:
                target.pieces[0] = recurrent.save_state(rows, source, move.state)
        elif isinstance(source, int):
            self._pool.grow(target, piece.stop)
            self._model.copy_rows(rows, source, target, piece.stop, start=piece.start)
        elif move.state is None:
            self._pool.grow(target, piece.stop)
            saving.restore_rows(rows, source.pieces[piece.start], target, piece.stop, start=piece.start)
            self.restored += len(piece)
        else:
            recurrent.restore_state(rows, source.pieces[0], target)
        move.pieces.pop()
        move.served = next(self._served)
        if not move.pieces:
            self.queue.remove(move)

    def _fail(self, failed: Move) -> set[Place]:
        return self._lose(failed.target, self.queue[self.queue.index(failed) :])

    def _lose(self, place: Place, moves: list[Move]) -> set[Place]:
        """It takes with it those of these moves that count on it, and their results."""
        lost = {place}
        for move in list(moves):
            if move.source in lost or move.target in lost:
                lost.add(move.target)
                self.queue.remove(move)
        return lost
