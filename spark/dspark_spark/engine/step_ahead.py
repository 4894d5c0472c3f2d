"""Overlaps the host with a GPU: the next step is launched before the results of the step in flight are read.

The host does not yet know how many drafts those results accept, nor the token after them. The device hands both on by
itself. So the host commits, delivers and plans while the GPU computes. Only steps without prefill take part.

A request *leaves* the step that is ahead if it ends, is cancelled or is preempted, or if the server replaces one of its
tokens. The device has then computed a round for it that nobody reads.

Invariants:

- That round changes nothing that is committed. It writes only KV entries after the results in flight, and moves no
  recurrent state past their first token. Whatever reuses its pages or its slot comes later on the device.
- A step that is ahead changes no request's text or round until `begin`, when the step before it has been committed.
- A request that stays in it keeps its KV entries up to `ahead_end`, also while the KV pool is full.
- Whether a step is launched ahead, and whether a request leaves it, depends on none of its draws.
"""

import logging
from collections.abc import Callable

from dspark.process.hardware.device_health import is_out_of_memory
from dspark_proto import Lane
from dspark_spark.engine.draft_rounds import DraftRounds, PlannedRound
from dspark_spark.engine.model_runner import ModelRunner
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.step import EngineStep
from dspark_spark.monitoring.metrics import RoundRecord

logger = logging.getLogger(__name__)

MAX_UNSETTLED_TOKENS = 32
"""The most tokens of a request in two rounds in flight. The paged KV cache has that much room beyond each text."""


class StepAhead:
    """Launches and holds the step after the current one, for one target, which can be rolled back by `rollback` tokens.

    Without `has_fixed_depths`, the depths depend on timings anyway.
    """

    def __init__(
        self, model_runner: ModelRunner, rounds: DraftRounds, rollback: int | None, *, has_fixed_depths: bool
    ) -> None:
        self.step: EngineStep | None = None
        self.is_enabled = model_runner.can_overlap
        self._model_runner = model_runner
        self._rounds = rounds
        self._has_states = rollback is not None
        self._max_tokens = MAX_UNSETTLED_TOKENS if rollback is None else min(rollback, MAX_UNSETTLED_TOKENS)
        self._has_fixed_depths = has_fixed_depths
        self._planned: PlannedRound | None = None
        """The round of `step`, until `begin` starts it."""
        self._damaged: list[Sequence] = []

    def launch(self, current: EngineStep, ready: list[Sequence], has_arrivals: Callable[[], bool]) -> None:
        """Launch the step after `current`, which is in flight, unless that has to wait for its results.

        It has to unless `current` decodes exactly the requests that are `ready` to run, and none is arriving. One that
        has become blocked waits for a copy of its state, which another step would overwrite.
        """
        if {each.slot for each in ready} != {each.slot for each, _ in current.batch.decoding} or has_arrivals():
            return
        if not self._model_runner.can_launch_after(current):
            return
        if (planned := self._plan(current)) is None:
            return
        step = EngineStep(planned.batch, [], follows=current)
        try:
            self._model_runner.launch(step, has_arrivals)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            self._give_up(step)
            return
        step.follows = None  # or each step would keep all earlier ones alive
        current.is_timed &= step.is_timed  # a capture for `step` has taken its time out of `current`
        for sequence, _ in step.batch.decoding:
            sequence.ahead_end = sequence.computed + 1 + self._max_tokens
        self.step = step
        self._planned = planned

    def begin(self, tally: RoundRecord) -> None:
        """Start the round of the requests that are still in the step. Call this after the step before it has ended."""
        if self.step is not None and self._planned is not None:
            round_ = self._rounds.ask(self._planned, tally)
            self.step.due = [round_]
            tally.target_only.update(round_.reasons.values())
        self._planned = None

    def pop_damaged(self) -> list[Sequence]:
        """Return the running requests whose states a failed launch has spoiled. They must resume from saved ones."""
        damaged = self._damaged
        self._damaged = []
        return damaged

    def take(self) -> EngineStep | None:
        """Return the step that is ahead, which now becomes the current one."""
        step = self.step
        self.step = None
        return step

    def leave(self, sequence: Sequence, tally: RoundRecord) -> None:
        """Take a request out of the step that is ahead, if it is in there."""
        if self._damaged:
            self._damaged = [other for other in self._damaged if other is not sequence]
        if self.step is None:
            return
        batch = self.step.batch
        if self._planned is None and any([member is sequence and proposal for member, proposal in batch.decoding]):
            tally.discards["cancelled"] += 1
        staying = [entry for entry in batch.decoding if entry[0] is not sequence]
        self.step.is_timed &= len(staying) == len(batch.decoding)  # or the pass is larger than its batch
        batch.decoding = staying
        if not batch.decoding:
            self.step = None

    def _plan(self, current: EngineStep) -> PlannedRound | None:
        continuing = []
        max_depths = {}
        for sequence, proposal in current.batch.decoding:
            if proposal is not None and proposal.from_lookup:
                return None  # the copy probably goes on, and only the host can continue it
            draft_count = len(proposal.tokens) if proposal else 0
            room_tokens = self._max_tokens - draft_count - 1
            if room_tokens < 0 or (self._has_fixed_depths and self._needs_exact_depth(sequence, draft_count)):
                return None
            # The text may overshoot `max_tokens`, where it is cut, but not the context.
            context_tokens = sequence.context_limit - sequence.computed - draft_count - 3
            if (tokens_left := sequence.text.remaining) > 1:
                continuing.append(sequence)
                max_depths[sequence.slot] = max(0, min(room_tokens, context_tokens, tokens_left - 2))
        return self._rounds.plan_ahead(continuing, max_depths) if continuing else None

    def _needs_exact_depth(self, sequence: Sequence, draft_count: int) -> bool:
        """Return whether a seeded text could change, because its next round would get other drafts than usual."""
        if sequence.lane is not Lane.RATIO or sequence.request.params.seed is None:
            return False
        room_tokens = min(sequence.depth_limit(), self._max_tokens) - draft_count - 1
        return sequence.lookup is not None or room_tokens < self._rounds.max_depth

    def _give_up(self, step: EngineStep) -> None:
        """Stop overlapping after a launch has run out of memory. The engine deals with that if it happens again."""
        logger.warning("the host no longer works ahead of the GPU, which ran out of memory")
        self.is_enabled = False
        if self._has_states:  # the pass may have advanced those of some layers
            self._damaged = [sequence for sequence, _ in step.batch.decoding]
            for sequence in self._damaged:
                sequence.lost_state = True
                sequence.checkpoints = []
