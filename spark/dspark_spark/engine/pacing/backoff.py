"""The state machine that says whether a step asks for drafts, and what else it does while speculation is paused.

Speculation with draft workers pauses where it has lost time. *Lookup drafts*, which prompt lookup copies from the
request's text, cost almost nothing to make, and so can still pay. The *load* is the number of decoding requests.

A paused engine should be as fast as one that never speculates. So most of its steps are not timed, and some skip prompt
lookup too.

The input is whether drafts pay at the step's load, as `account` has found. So the state depends on earlier rounds and
on the number of requests, and on nothing of the current round. A step's load includes the requests whose
prompts it completes.
"""

from collections.abc import Callable
from enum import Enum, auto

PLAIN_STEPS = 5
"""The number of untimed steps between two timed ones. Each forward pass evicts the bookkeeping code from the CPU's
caches, so running it takes 5 % of a small model's step."""
BARE_STEPS = 15
"""The number of untimed steps where verification is expensive and several requests decode. A lookup draft that is found
late loses little there."""
DIP_STEPS = 3
"""The number of steps for which a fall in the load does not resume speculation. A client's next request often follows
its last at once, and for the one round between them a worker would have to prefill the texts of all other requests."""


class BackoffState(Enum):
    """The kind of an engine step. Speculation with workers is paused in all states but DRAFTING."""

    DRAFTING = auto()
    """The step asks workers for drafts, runs prompt lookup, and is timed. Drafts pay, or no request can take them."""
    WATCHING = auto()
    """The step runs prompt lookup, and is timed. It begins a pause, follows untimed steps, or has a lookup draft."""
    PLAIN = auto()
    """The step runs prompt lookup, and is not timed. Such steps follow WATCHING."""
    BARE = auto()
    """The step skips prompt lookup, and is not timed.

    It replaces PLAIN where verification is so expensive that only long matches pay, since a long match outlasts this
    state.
    """
    DIP = auto()
    """The step acts as in WATCHING. Drafts would pay, but only because the load has just fallen."""


_UNTIMED_STATES = (BackoffState.PLAIN, BackoffState.BARE)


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
        """The number of further steps for which the state lasts."""

    @property
    def is_paused(self) -> bool:
        return self.state is not BackoffState.DRAFTING

    @property
    def is_timed(self) -> bool:
        return self.state not in _UNTIMED_STATES

    def begin_step(self, requests: int, *, drafts_pay: bool) -> None:
        """Choose the state of a step with this many requests."""
        if drafts_pay:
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
        if self.state in (BackoffState.WATCHING, BackoffState.PLAIN):
            self.state = BackoffState.WATCHING
            self._steps_left = 1

    def _choose_resuming_state(self, requests: int) -> tuple[BackoffState, int]:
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
        if self.state is not BackoffState.WATCHING:
            return BackoffState.WATCHING, 0
        if not self._is_verification_expensive(requests):
            return BackoffState.PLAIN, PLAIN_STEPS - 1
        steps = BARE_STEPS if requests > 1 else PLAIN_STEPS
        return BackoffState.BARE, steps - 1
