"""Times vLLM's steps from inside the plugin: how long it blocks them, and what its drafts gain.

The plugin *blocks* a step while the GPUs have nothing to do because of it: from the arrival of the step's results until
the drafts are handed over, and while it adds and releases requests.

A step's time runs from one return of `propose` to the next. vLLM does not say how long a step without drafts would
take, so that is taken to be the step's time without the blocking. This treats the verification of drafts as free, which
makes the speedup an upper bound.
"""

from collections.abc import Sequence

from dspark_spark.drafting.decode_time import DecodeStep, DecodeTime, DraftWait
from dspark_spark.monitoring.metrics import ServerMetrics


class StepTimer:
    """Records the times of rank 0's steps in `metrics`. It reads no clock, and belongs to vLLM's thread."""

    def __init__(self, metrics: ServerMetrics) -> None:
        self._metrics = metrics
        self._slots: set[int] = set()
        """The slots of the last step whose requests still run. If none is in the next step, vLLM may have been idle."""
        self._ended_s = 0.0
        self._blocked_s = 0.0
        self._wait: DraftWait | None = None

    def count_blocked(self, seconds: float) -> None:
        self._blocked_s += seconds

    def count_wait(self, wait: DraftWait) -> None:
        """Note what took the time of this step's wait for drafts, which is a part of its blocking."""
        self._wait = wait

    def forget(self, slot: int) -> None:
        """Note that another request takes this slot."""
        self._slots.discard(slot)

    def end_step(self, now_s: float, slots: Sequence[int], tokens: int | None) -> None:
        """Record a step that has given `tokens` to the requests in `slots`. None stands for a step with a prefill."""
        self._metrics.record_stages({"vllm_blocked": self._blocked_s})
        if tokens is not None and not self._slots.isdisjoint(slots):
            spent_s = now_s - self._ended_s
            without_drafts_s = max(0.0, spent_s - self._blocked_s) * tokens / len(slots)
            self._metrics.record_decode_step(DecodeStep(DecodeTime(spent_s, without_drafts_s, len(slots)), self._wait))
        self._slots = set(slots)
        self._ended_s = now_s
        self._blocked_s = 0.0
        self._wait = None
