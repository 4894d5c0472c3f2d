"""Records the times of a target's forward passes, before and after it is split across paired machines.

`speedups` compares the two logs to find out whether the split is faster. A *chat step* is a decode step of a request
that runs alone, including its drafting.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from dspark_spark.engine.batch import ForwardBatch

MIN_CHAT_STEPS = 64
"""The number of chat steps from which a decode speedup is computed. Fewer would mostly show momentary noise."""
MIN_PROMPT_TOKENS = 256
"""The size from which a prefill pass counts as a long prompt. Pipeline stages speed shorter prompts up less."""
_KEPT_DECODE_PASSES = 1024
_KEPT_PREFILL_PASSES = 32


class TimedPass(NamedTuple):
    """A forward pass over `tokens` of a single request, starting at `position`."""

    tokens: int
    position: int
    pass_s: float
    all_layers_s: float | None = None
    """The time that all layers would have taken at the speed of this machine's pipeline stage, if there is one."""


class ChatStep(NamedTuple):
    """A decode pass of a request that ran alone, with the time and the tokens since its previous pass."""

    timed: TimedPass
    between_passes_s: float
    """The time between the two passes, which is mostly drafting."""
    committed_tokens: int


class _PreviousPass(NamedTuple):
    request_id: str
    position: int
    end_s: float


class PassLog:
    """A target's latest passes. The engine thread records them, and any thread may copy the deques.

    Passes with several requests are left out, because layouts are compared by single-request latency. `extrapolate_s`
    estimates the `all_layers_s` of the latest pass.
    """

    def __init__(
        self, clock: Callable[[], float] = time.perf_counter, extrapolate_s: Callable[[], float | None] = lambda: None
    ) -> None:
        self.decode_passes: deque[TimedPass] = deque(maxlen=_KEPT_DECODE_PASSES)
        self.prefill_passes: deque[TimedPass] = deque(maxlen=_KEPT_PREFILL_PASSES)
        self.chat_steps: deque[ChatStep] = deque(maxlen=_KEPT_DECODE_PASSES)
        self._clock = clock
        self._extrapolate_s = extrapolate_s
        self._previous_pass: _PreviousPass | None = None

    @property
    def has_enough_chat_steps(self) -> bool:
        return len(self.chat_steps) >= MIN_CHAT_STEPS

    def record_pass(self, batch: ForwardBatch, pass_s: float) -> None:
        previous_pass = self._previous_pass
        self._previous_pass = None
        if len(batch.decoding) + len(batch.prefilling) != 1:
            return
        if batch.prefilling:
            sequence, chunk_tokens = batch.prefilling[0]
            if chunk_tokens >= MIN_PROMPT_TOKENS:
                self.prefill_passes.append(TimedPass(chunk_tokens, sequence.computed, pass_s, self._extrapolate_s()))
            return

        sequence, _ = batch.decoding[0]
        timed_pass = TimedPass(batch.decode_rows(), sequence.computed, pass_s)
        end_s = self._clock()
        self.decode_passes.append(timed_pass)
        if previous_pass is not None and previous_pass.request_id == sequence.request.request_id:
            between_passes_s = end_s - pass_s - previous_pass.end_s
            self.chat_steps.append(ChatStep(timed_pass, between_passes_s, timed_pass.position - previous_pass.position))
        self._previous_pass = _PreviousPass(sequence.request.request_id, timed_pass.position, end_s)

    def record_pause(self) -> None:
        """Leave out the time until the next pass, because the engine does other work meanwhile."""
        self._previous_pass = None
