"""Pauses speculation when it makes decoding slower, by keeping a balance of the time that it has saved and lost.

Time is measured in *steps*: one step is the duration of an engine step without drafts. A *trial* is a period of
speculation, and starts with a positive balance, its *credit*. Every round adds the time that the target alone would
have needed for the round's tokens, and subtracts the time that the round took. When the balance falls below zero,
speculation is paused with exponential backoff, and the next trial gets half the credit. So a useless drafter costs only
a few steps for each pause.

If the depth planner expects no gain and plans no drafts at all (an *empty plan*), the pause is much shorter.
"""

TRIAL_CREDIT_STEPS = 8.0
"""The credit of a first trial. With it, a drafter with a 20 % speedup survives bad luck nine times in ten. It is
divided by the number of requests, since their luck averages out."""
MIN_CREDIT_SHARE = 0.25
"""The share of the credit that is left after many failed trials. It is enough to notice a large speedup."""
MAX_BALANCE_CREDITS = 4
"""The cap on the balance, as a multiple of the credit. It limits the loss when a good drafter becomes bad."""
STRAGGLER_PENALTY_STEPS = 0.1
"""The gain that a round of many requests needs to break even. Drafts speed some requests up at the cost of the others,
which then end late and in half-empty batches. The time of a single round does not show that loss."""
STALL_LOSS_STEPS = 2.0
"""The loss beyond which a round counts as a stall. A stall that is *forgiven* is charged only this much."""
ROUNDS_PER_FORGIVEN_STALL = 256
"""One stall in this many rounds is forgiven, since a single one says nothing about speculation."""
PAUSE_STEPS_PER_DEBT = 100
"""The length of the pause for each step by which the balance is negative. This keeps that loss to about 1 %."""
MIN_PAUSE_STEPS = 256
"""The pause after a first failed trial. It doubles with each further failure."""
MAX_PAUSE_STEPS = 4096
MIN_EMPTY_PLAN_PAUSE_STEPS = 8
"""The pause after a plan without drafts. It doubles each time that the next plan has none either."""
MAX_EMPTY_PLAN_PAUSE_STEPS = 64


def straggler_penalty(requests: int) -> float:
    """Return the steps that a round must gain: none for one request, and half of the full penalty for two."""
    return STRAGGLER_PENALTY_STEPS * (1 - 1 / requests)


class DraftAccount:
    """The balance of speculation for batches of about `requests` decoding requests."""

    def __init__(self, requests: int) -> None:
        self.pause_steps_left = 0
        self.is_past_first_round = False
        """Whether the trial is past its first round. That round updates the worker's context, so it is not counted."""
        self._credit_steps = TRIAL_CREDIT_STEPS / requests
        self._balance_steps = self._credit_steps
        self._penalty_steps = straggler_penalty(requests)
        self._next_pause_steps = MIN_PAUSE_STEPS
        self._next_empty_plan_pause_steps = MIN_EMPTY_PLAN_PAUSE_STEPS
        self._rounds_until_stall_is_forgiven = 0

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
        if not self.is_past_first_round:
            self.is_past_first_round = True
            return
        self._rounds_until_stall_is_forgiven -= 1
        if gain_steps < -STALL_LOSS_STEPS and self._rounds_until_stall_is_forgiven <= 0:
            gain_steps = -STALL_LOSS_STEPS
            self._rounds_until_stall_is_forgiven = ROUNDS_PER_FORGIVEN_STALL
        self._balance_steps += gain_steps - self._penalty_steps
        max_balance = MAX_BALANCE_CREDITS * self._credit_steps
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
        self._balance_steps = self._credit_steps * max(MIN_CREDIT_SHARE, MIN_PAUSE_STEPS / self._next_pause_steps)
        self.is_past_first_round = False
