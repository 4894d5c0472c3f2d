"""Decides up to which batch size vLLM gets drafts from dspark's workers, which have `worker_slots` slots in all.

A request without drafts gets fillers, which cost as much to verify. Only vLLM's scheduler can turn drafts off, and only
for a whole batch. So it is told to do that for every batch that the workers have no room for.

In a batch of up to twice `worker_slots`, the workers still get each step's taps, one step late, while the GPU computes.
In a larger batch the plugin *pauses*: it copies no taps and waits for nothing. It resumes only when the batch has
shrunk to 1.5 times `worker_slots`, and a drafter that reads taps then begins each context anew.
"""

import logging
import math
from collections.abc import Sequence
from typing import Any

from dspark_spark.drafting.leases import WorkerStatus

logger = logging.getLogger(__name__)

PAUSE_ABOVE = 2.0
"""The multiple of the largest drafted batch above which the plugin pauses.

A smaller batch may soon shrink, so the drafter's contexts are kept up to date for it.
"""
RESUME_AT = 1.5
"""The multiple at which a paused plugin resumes."""

Schedule = Sequence[tuple[int, int, int]]
"""The type of vLLM's `num_speculative_tokens_per_batch_size`: (smallest batch, largest batch, drafts).

The last entry applies to all larger batches too.
"""


def count_concurrent_batches(parallel: Any) -> int:
    """Return how many concurrent batches share the workers. `parallel` is vLLM's `ParallelConfig`."""
    return int(parallel.data_parallel_size * parallel.pipeline_parallel_size)


def make_schedule(worker_slots: int, batches: int, depth: int) -> Schedule:
    """Return a schedule with `depth` drafts for batches that fit their share of the slots, and none for larger ones."""
    max_drafted_batch = max(1, worker_slots // batches)
    return [(1, max_drafted_batch, depth), (max_drafted_batch + 1, max_drafted_batch + 1, 0)]


def find_max_drafted_batch(schedule: Schedule | None) -> float:
    """Return the largest batch that gets drafts, or infinity if every batch does."""
    max_drafted_batch = math.inf
    for min_batch, _, depth in sorted(schedule or (), reverse=True):
        if depth:
            break
        max_drafted_batch = min_batch - 1
    return max_drafted_batch


class LoadPause:
    """Decides when the plugin skips steps entirely, since whatever it does for one request delays the others."""

    def __init__(self, max_drafted_batch: float) -> None:
        self.max_drafted_batch = max_drafted_batch
        self.is_paused = False

    def update(self, requests: int) -> bool:
        """Return whether the plugin pauses during a step with this many requests."""
        self.is_paused = requests > self.max_drafted_batch * (RESUME_AT if self.is_paused else PAUSE_ABOVE)
        return self.is_paused


class SlotCapacityCheck:
    """Warns if the workers' slots differ from what the schedule assumes, which is fixed before they connect."""

    def __init__(self, max_drafted_batch: float, max_num_seqs: int, batches: int) -> None:
        self._max_drafted_batch = int(min(max_drafted_batch, max_num_seqs))
        self._max_num_seqs = max_num_seqs
        self._batches = batches
        self._last_slot_count = 0

    def check(self, workers: Sequence[WorkerStatus]) -> None:
        """Compare the slots of the workers that are up with the schedule, whenever their total has changed."""
        slots = sum(worker.slots or 0 for worker in workers if worker.state in ("up", "late"))
        if slots in (0, self._last_slot_count):
            return
        self._last_slot_count = slots
        slots_per_batch = max(1, slots // self._batches)
        if slots_per_batch < self._max_drafted_batch:
            logger.warning(
                "the workers that are up have %d slots, and batches of up to %d requests are verified with drafts: "
                'the others get fillers, which is slower than no speculation; raise --slots, or set "worker_slots": %d',
                slots,
                self._max_drafted_batch,
                slots,
            )
        elif min(slots_per_batch, self._max_num_seqs) > self._max_drafted_batch:
            logger.warning(
                "the workers have %d slots, and batches of more than %d requests run without drafts: "
                'set "worker_slots": %d to use them all',
                slots,
                self._max_drafted_batch,
                slots,
            )
