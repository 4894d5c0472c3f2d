"""Whether a turn asks for drafts, and how much else it does while drafting rests: one state machine.

Its input is whether drafts pay at the turn's load, which that load's account says (`account`). So it sees earlier
rounds and the number of requests, and nothing of the round at hand. docs/concepts/rounds-and-rows.md has the table of
its states.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

PLAIN_TURNS = 5
"""Turns that put their bookkeeping off. Its code has left the processor's caches each time, so it takes 5 % of a small
model's step."""
BARE_TURNS = 15
"""The same where rows are dear and several requests decode: a copy that is found late loses little there."""
DIP_TURNS = 3
"""A client's next request often follows its last at once, and for the round between them a worker would have to take in
the text of all the others."""


class State(Enum):
    """DRAFTING alone asks workers."""

    DRAFTING = auto()
    WATCHING = auto()
    """The turn is timed, and looks for copies."""
    PLAIN = auto()
    """It looks for copies, and is not timed."""
    BARE = auto()
    """It does neither: rows are so dear that only long matches pay, and those outlast this state."""
    DIP = auto()
    """As WATCHING. Drafts would pay, but only because the load has just fallen."""


_UNTIMED = (State.PLAIN, State.BARE)


class Rest:
    """rows_are_dear: whether they are, for so many requests. load: the requests that the state is for."""

    def __init__(self, rows_are_dear: Callable[[int], bool]) -> None:
        self._rows_are_dear = rows_are_dear
        self.state = State.DRAFTING
        self.load = 0
        self._left = 0  # further turns of this state

    @property
    def rests(self) -> bool:
        return self.state is not State.DRAFTING

    @property
    def is_timed(self) -> bool:
        return self.state not in _UNTIMED

    def begin(self, requests: int, *, drafts_pay: bool) -> None:
        """A turn of so many requests begins."""
        self.state, self._left = self._once_drafts_pay(requests) if drafts_pay else self._while_they_do_not(requests)
        if self.state is not State.DIP:
            self.load = requests

    def end(self, requests: int) -> None:
        """A turn begins in which no request could take drafts, so there is nothing to rest from."""
        self.state = State.DRAFTING
        self.load = requests

    def copied(self) -> None:
        """A copy pays in this turn: its time is news, and the next turn is likely to have one too."""
        if self.state in (State.WATCHING, State.PLAIN):
            self.state = State.WATCHING
            self._left = 1

    def _once_drafts_pay(self, requests: int) -> tuple[State, int]:
        if not self.rests or requests >= self.load:
            return State.DRAFTING, 0
        if self.state is not State.DIP:
            return State.DIP, DIP_TURNS - 1
        return (State.DIP, self._left - 1) if self._left else (State.DRAFTING, 0)

    def _while_they_do_not(self, requests: int) -> tuple[State, int]:
        if self._left and self.state not in (State.DRAFTING, State.DIP):
            return self.state, self._left - 1
        if self.state is not State.WATCHING:
            return State.WATCHING, 0
        if not self._rows_are_dear(requests):
            return State.PLAIN, PLAIN_TURNS - 1
        return State.BARE, (BARE_TURNS if requests > 1 else PLAIN_TURNS) - 1
