"""Whether drafting pays at some load, by an account of what it has really gained and lost.

The unit is the time of one step without drafts. A trial begins with a stake; every round adds the time that the target
alone would have needed for its tokens, and takes off the time that it took. When the balance is used up, drafting
rests, twice as long each time, and the next trial gets half the stake. So a drafter that gains nothing costs a few
steps per rest, whatever the reason. Where the planner expects no gain, there is no trial, and a short rest instead.
"""

from __future__ import annotations

STAKE = 8.0
"""For one request; the luck of several evens out, so they share it. Enough that a drafter which gains a fifth outlives
a run of bad luck nine times in ten."""
LEAST_SHARE = 0.25
"""Of a stake, what a trial gets after others have failed: enough for a drafter that has come to gain much."""
MOST_STAKES = 4
"""Gains are saved up to this many stakes: that much is lost before a change for the worse is noticed."""
TOLL = 0.1
"""Steps that a round of many requests must gain to count as even, and half of that for two. Drafts help some requests
at the cost of the others, which then end late and in half-empty passes: no round's own time shows that loss."""
STALL, PARDON_EVERY = 2.0, 256
"""Once in so many rounds a greater loss counts as this much: a single stall says nothing about drafting."""
REST_PER_DEBT = 100
"""Turns of rest for each step that a trial lost beyond its stake."""
FIRST_REST, LONGEST_REST = 256, 4096
"""Turns between trials."""
FIRST_EMPTY, LONGEST_EMPTY = 8, 64
"""Turns of rest after a plan without drafts; twice as many each time that the next plan has none either."""


def toll(requests: int) -> float:
    """`TOLL` for a round of so many requests."""
    return TOLL * (1 - 1 / requests)


class DraftAccount:
    """The account of one kind of load, of about so many `requests`. rest_left: turns in which it asks for no drafts."""

    def __init__(self, requests: int) -> None:
        self._stake = self._balance = STAKE / requests
        self._toll = toll(requests)
        self.rest_left = 0
        self._next_rest = FIRST_REST
        self._next_empty = FIRST_EMPTY
        self._pardon_in = 0
        self.warm = False  # the first round of a trial also brings the worker's context up to date

    @property
    def resting(self) -> bool:
        return self.rest_left > 0

    @property
    def promising(self) -> bool:
        """Whether the last plan had drafts."""
        return self._next_empty == FIRST_EMPTY

    def pass_turn(self) -> bool:
        """A turn of the rest goes by; True when it was the last before a new trial."""
        self.rest_left -= 1
        return not self.rest_left and self.promising

    def planned(self, drafts: int) -> None:
        """A new plan has so many drafts."""
        if drafts:
            self._next_empty = FIRST_EMPTY
        else:
            self.rest_left, self._next_empty = self._next_empty, min(2 * self._next_empty, LONGEST_EMPTY)

    def book(self, gain: float) -> None:
        """A round with drafts has saved `gain` steps."""
        if not self.warm:
            self.warm = True
            return
        self._pardon_in -= 1
        if gain < -STALL and self._pardon_in <= 0:
            gain = -STALL
            self._pardon_in = PARDON_EVERY
        self._balance += gain - self._toll
        if self._balance >= MOST_STAKES * self._stake:
            self._balance = MOST_STAKES * self._stake
            self._next_rest = FIRST_REST
        elif self._balance < 0:
            self.rest_left = min(max(self._next_rest, round(-self._balance * REST_PER_DEBT)), LONGEST_REST)
            self._next_rest = min(2 * self._next_rest, LONGEST_REST)
            self._balance = self._stake * max(LEAST_SHARE, FIRST_REST / self._next_rest)
            self.warm = False
