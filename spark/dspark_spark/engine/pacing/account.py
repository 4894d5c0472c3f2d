"""Decides whether speculation pays at some load, from an account of the time that it has really gained and lost.

The *load* is the number of decoding requests. A *round* drafts and verifies once, and a *plan* is the depth planner's
choice of how many tokens each request drafts.

The unit of the account is the duration of one step without drafts. A *trial* of speculation starts with some credit.
Every round adds the time that the target alone would have needed for its tokens, and subtracts the time that it took.
When the balance falls below zero, speculation is paused with exponential backoff, and the next trial gets half the
credit. So a drafter that gains nothing costs only a few steps for each pause, whatever the reason.

Where the planner expects no gain in the first place, there is no trial, and a much shorter pause.
"""

TRIAL_CREDIT_STEPS = 8.0
"""The time that a first trial may lose. With it, a drafter that gains a fifth survives bad luck nine times in ten. It
is divided by the number of requests, since the luck of several evens out."""
MIN_CREDIT_SHARE = 0.25
"""The share of the credit that is left after many failed trials. It suffices for a drafter that now gains much."""
MAX_BALANCE_CREDITS = 4
"""The cap on the balance, as a multiple of the credit. That much is lost before a change for the worse is noticed."""
STRAGGLER_PENALTY_STEPS = 0.1
"""The gain that a round of many requests needs to break even. Drafts speed some requests up at the cost of the others,
which then end late and in half-empty batches. No round's own time shows that loss."""
STALL_LOSS_STEPS = 2.0
"""The loss beyond which a round counts as a stall. A forgiven stall is charged only this much."""
ROUNDS_PER_FORGIVEN_STALL = 256
"""One stall in this many rounds is forgiven, since a single one says nothing about speculation."""
PAUSE_STEPS_PER_DEBT = 100
"""The steps of pause for each step that a trial has lost beyond its credit, which keeps that loss to about 1 %."""
MIN_PAUSE_STEPS = 256
"""The pause after a first failed trial. It doubles with each further failure."""
MAX_PAUSE_STEPS = 4096
"""The longest pause between two trials."""
MIN_EMPTY_PLAN_PAUSE_STEPS = 8
"""The pause after a plan without drafts. It doubles each time that the next plan has none either."""
MAX_EMPTY_PLAN_PAUSE_STEPS = 64
"""The longest pause after a plan without drafts."""


def straggler_penalty(requests: int) -> float:
    """Return the steps that a round must gain: none for one request, and half of the full penalty for two."""
    return STRAGGLER_PENALTY_STEPS * (1 - 1 / requests)


class DraftAccount:
    """The gains and losses of speculation at a load of about `requests` decoding requests."""

    def __init__(self, requests: int) -> None:
        self.pause_steps_left = 0
        self.is_warm = False
        """Whether the trial is past its first round. That round updates the worker's context, so it is not counted."""
        self._credit = TRIAL_CREDIT_STEPS / requests
        """The time that a first trial may lose, in steps without drafts."""
        self._balance_steps = self._credit
        self._penalty_steps = straggler_penalty(requests)
        self._next_pause_steps = MIN_PAUSE_STEPS
        self._next_empty_plan_pause_steps = MIN_EMPTY_PLAN_PAUSE_STEPS
        self._rounds_until_forgiving = 0

    @property
    def is_paused(self) -> bool:
        return self.pause_steps_left > 0

    @property
    def last_plan_had_drafts(self) -> bool:
        return self._next_empty_plan_pause_steps == MIN_EMPTY_PLAN_PAUSE_STEPS

    def count_paused_step(self) -> bool:
        """Count one step of the pause. Return whether a new trial starts now."""
        self.pause_steps_left -= 1
        return self.pause_steps_left == 0 and self.last_plan_had_drafts

    def record_plan(self, drafts: int) -> None:
        """Record the number of drafts in a new plan, and pause if it has none."""
        if drafts:
            self._next_empty_plan_pause_steps = MIN_EMPTY_PLAN_PAUSE_STEPS
        else:
            self.pause_steps_left = self._next_empty_plan_pause_steps
            self._next_empty_plan_pause_steps = min(2 * self.pause_steps_left, MAX_EMPTY_PLAN_PAUSE_STEPS)

    def record_gain(self, gain_steps: float) -> None:
        """Record the time that a round with drafts has saved, which may be negative. Pause if the credit is spent."""
        if not self.is_warm:
            self.is_warm = True
            return
        self._rounds_until_forgiving -= 1
        if gain_steps < -STALL_LOSS_STEPS and self._rounds_until_forgiving <= 0:
            gain_steps = -STALL_LOSS_STEPS
            self._rounds_until_forgiving = ROUNDS_PER_FORGIVEN_STALL
        self._balance_steps += gain_steps - self._penalty_steps
        max_balance = MAX_BALANCE_CREDITS * self._credit
        if self._balance_steps >= max_balance:
            self._balance_steps = max_balance
            self._next_pause_steps = MIN_PAUSE_STEPS
        elif self._balance_steps < 0:
            self._pause()

    def _pause(self) -> None:
        """End a failed trial, and set the credit of the next one."""
        steps_for_debt = round(-self._balance_steps * PAUSE_STEPS_PER_DEBT)
        self.pause_steps_left = min(max(self._next_pause_steps, steps_for_debt), MAX_PAUSE_STEPS)
        self._next_pause_steps = min(2 * self._next_pause_steps, MAX_PAUSE_STEPS)
        self._balance_steps = self._credit * max(MIN_CREDIT_SHARE, MIN_PAUSE_STEPS / self._next_pause_steps)
        self.is_warm = False
