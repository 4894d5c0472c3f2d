"""Whether drafting pays, by an account of what it has really gained and lost.

The unit is the time of one step without drafts. A trial begins with a stake; every round adds the time that the target
alone would have needed for its tokens, and takes off the time that it took. When the balance is used up, drafting
rests, twice as long each time, and the next trial gets half the stake. So a drafter that gains nothing costs a few
steps per rest, whatever the reason.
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


def toll(requests: int) -> float:
    """`TOLL` for a round of so many requests."""
    return TOLL * (1 - 1 / requests)


class DraftAccount:
    """The account of one kind of load, of about so many `requests`."""

    def __init__(self, requests: int) -> None:
        self._stake = self._balance = STAKE / requests
        self._toll = toll(requests)
        self._next_rest, self._rest_left = FIRST_REST, 0
        self._pardon_in = 0
        self.warm = False  # the first round of a trial also brings the worker's context up to date

    @property
    def resting(self) -> bool:
        return self._rest_left > 0

    def pass_turn(self) -> bool:
        """A turn of the rest goes by; True when it was the last."""
        self._rest_left -= 1
        return not self._rest_left

    def book(self, gain: float) -> None:
        """A round with drafts has saved `gain` steps."""
        if not self.warm:
            self.warm = True
            return
        self._pardon_in -= 1
        if gain < -STALL and self._pardon_in <= 0:
            gain, self._pardon_in = -STALL, PARDON_EVERY
        self._balance += gain - self._toll
        if self._balance >= MOST_STAKES * self._stake:
            self._balance, self._next_rest = MOST_STAKES * self._stake, FIRST_REST
        elif self._balance < 0:
            self._rest_left = min(max(self._next_rest, round(-self._balance * REST_PER_DEBT)), LONGEST_REST)
            self._next_rest = min(2 * self._next_rest, LONGEST_REST)
            self._balance, self.warm = self._stake * max(LEAST_SHARE, FIRST_REST / self._next_rest), False
