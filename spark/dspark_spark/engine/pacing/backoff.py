"""Chooses whether an engine step asks workers for drafts, whether it runs prompt lookup, and whether it is timed.

`account` pauses speculation with draft workers when that slows decoding down. A paused engine should be as fast as one
that never speculates, so most of its steps skip the timing that the depth planner learns from. Prompt lookup costs
almost nothing and usually continues during a pause.

The state depends only on earlier rounds and on the *load*, and on nothing that the current round draws. The load is the
number of decoding requests, including those whose prompts the step completes.
"""

from collections.abc import Callable
from enum import Enum, auto

UNTIMED_STEPS = 5
"""The number of untimed steps between two timed steps. Timing takes 5 % of a small model's step, because each forward
pass evicts that code from the CPU's caches."""
UNTIMED_STEPS_WITHOUT_LOOKUP = 15
"""The same number in state NO_LOOKUP, if several requests decode. Finding a lookup match late then loses little."""
DIP_STEPS = 3
"""The number of steps for which a fall in the load does not resume speculation. A client often sends its next request
at once, and for the one round in between a worker would have to prefill the texts of all other requests."""


class BackoffState(Enum):
    """The kind of an engine step. Speculation with workers is paused in all states but DRAFTING."""

    DRAFTING = auto()
    """The step asks workers for drafts, runs prompt lookup, and is timed."""
    TIMED = auto()
    """The step runs prompt lookup, and is timed. It begins a pause, follows untimed steps, or has a lookup draft."""
    UNTIMED = auto()
    """The step runs prompt lookup, and is not timed. Such steps follow TIMED."""
    NO_LOOKUP = auto()
    """The step skips prompt lookup, and is not timed. This replaces UNTIMED if verification is expensive. Only long
    matches are then worth verifying, and a long match is still there at the next TIMED step."""
    DIP = auto()
    """The step acts as in TIMED. Drafts would be a speedup, but only because the load has just fallen."""


_UNTIMED_STATES = (BackoffState.UNTIMED, BackoffState.NO_LOOKUP)


class SpeculationBackoff:
    """Chooses the `BackoffState` of each step.

    `is_verification_expensive` says whether drafts lengthen a step much, given the number of decoding requests.
    """

    def __init__(self, is_verification_expensive: Callable[[int], bool]) -> None:
        self.state = BackoffState.DRAFTING
        self.load = 0
        """The number of requests that the state was chosen for. During a dip it is the number before the dip."""
        self._is_verification_expensive = is_verification_expensive
        self._steps_left = 0

    @property
    def is_paused(self) -> bool:
        return self.state is not BackoffState.DRAFTING

    @property
    def is_timed(self) -> bool:
        return self.state not in _UNTIMED_STATES

    def begin_step(self, requests: int, *, drafts_are_faster: bool) -> None:
        if drafts_are_faster:
            self.state, self._steps_left = self._choose_resuming_state(requests)
        else:
            self.state, self._steps_left = self._choose_paused_state(requests)
        if self.state is not BackoffState.DIP:
            self.load = requests

    def reset(self, requests: int) -> None:
        """Begin a step in which no request could take a worker's drafts, so that there is nothing to pause."""
        self.state = BackoffState.DRAFTING
        self.load = requests

    def record_lookup_draft(self) -> None:
        """Time this step, since it verifies a lookup draft, and the next, which is likely to have one too."""
        if self.state in (BackoffState.TIMED, BackoffState.UNTIMED):
            self.state = BackoffState.TIMED
            self._steps_left = 1

    def _choose_resuming_state(self, requests: int) -> tuple[BackoffState, int]:
        """Return the next state, and the number of further steps for which it lasts."""
        if not self.is_paused or requests >= self.load:
            return BackoffState.DRAFTING, 0
        if self.state is not BackoffState.DIP:
            return BackoffState.DIP, DIP_STEPS - 1
        if self._steps_left:
            return BackoffState.DIP, self._steps_left - 1
        return BackoffState.DRAFTING, 0

    def _choose_paused_state(self, requests: int) -> tuple[BackoffState, int]:
        if self._steps_left and self.state not in (BackoffState.DRAFTING, BackoffState.DIP):
            return self.state, self._steps_left - 1
        if self.state is not BackoffState.TIMED:
            return BackoffState.TIMED, 0
        if not self._is_verification_expensive(requests):
            return BackoffState.UNTIMED, UNTIMED_STEPS - 1
        steps = UNTIMED_STEPS_WITHOUT_LOOKUP if requests > 1 else UNTIMED_STEPS
        return BackoffState.NO_LOOKUP, steps - 1
