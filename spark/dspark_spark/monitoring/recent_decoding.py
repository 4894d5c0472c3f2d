"""Follows the speedup of the last seconds of traffic, and finds what took the time if drafts do not pay.

The *window* has all decode steps of the `WINDOW_S` before the latest one, also those whose drafts were late or paused.
So the figure of an idle server stays, and says when it is from.

Good seconds must not hide a loss that has just begun. So once drafts have stopped paying, the window begins there.
"""

import time
from collections import deque
from collections.abc import Mapping
from typing import Literal

from msgspec import Struct, field, structs

from dspark_spark.drafting.decode_time import NO_DECODE_TIME, DecodeStep, DecodeTime, DraftWait, WorkerKey

WINDOW_S = 15.0
SLICE_S = 0.25
"""Steps are added up in slices of this length, and the window consists of whole slices."""
MIN_PAYING_SPEEDUP = 1.02
"""Drafts pay from this speedup on. It is above 1, since a pause of speculation has exactly 1."""
MIN_LOSS_S = 1.0
MIN_LOSS_ROUNDS = 32
"""Drafts have stopped paying after `MIN_LOSS_S` of decoding with this many rounds, so never by a stall alone."""
ENOUGH_ROUNDS = 100
"""A speedup from fewer rounds is marked. The tokens of a round vary by 60 %, so the mean of 100 is within 12 %."""
GOOD_SPEEDUP_WITHOUT_WAIT = 1.15
"""Acceptance is not to blame for a loss if the rounds would have reached this speedup without their wait."""

LossCause = Literal["link", "worker", "late", "acceptance"]


class DecodeSummary(Struct, frozen=True):
    """The totals of a window. All fields but the first can be added up over engines.

    The fields from `drafted_s` on cover only the steps that asked for drafts. If the window has none, they describe the
    last steps that did, because those have caused the pause.
    """

    end_timestamp_s: float = 0.0
    """When the latest step ended, in seconds since 1970."""
    spent_s: float = 0.0
    without_drafts_s: float = 0.0
    rounds: float = 0
    drafted_s: float = 0.0
    drafted_without_drafts_s: float = 0.0
    link_s: float = 0.0
    worker_s: float = 0.0
    unanswered_s: float = 0.0
    sent_bytes: float = 0

    @property
    def time(self) -> DecodeTime:
        return DecodeTime(self.spent_s, self.without_drafts_s, int(self.rounds))

    def as_facts(self) -> dict[str, object]:
        """Return the fields of /ready that show it."""
        facts: dict[str, object] = {"speed_over_no_drafts": self.time.speedup}
        if self.rounds:
            facts["recent_decoding"] = structs.asdict(self) | {"loss_cause": self.loss_cause}
        return facts

    @property
    def loss_cause(self) -> LossCause | None:
        """What has taken the time of the steps that asked for drafts, or None if they were no loss."""
        if self.drafted_without_drafts_s >= self.drafted_s:
            return None
        waits_s: dict[LossCause, float] = {"link": self.link_s, "worker": self.worker_s, "late": self.unanswered_s}
        wait_s = sum(waits_s.values())
        target_s = self.drafted_s - wait_s
        if wait_s < target_s and self.drafted_without_drafts_s < GOOD_SPEEDUP_WITHOUT_WAIT * target_s:
            return "acceptance"
        return max(waits_s, key=waits_s.__getitem__)


class _Slice(Struct):
    """The totals of consecutive steps. `drafted` has those that asked for drafts."""

    start_s: float
    time: DecodeTime = NO_DECODE_TIME
    drafted: DecodeTime = NO_DECODE_TIME
    wait: DraftWait = field(default_factory=DraftWait)
    sent_bytes: int = 0
    by_worker: dict[WorkerKey, DecodeTime] = {}

    def add_worker_times(self, times: Mapping[WorkerKey, DecodeTime]) -> None:
        for worker, worker_time in times.items():
            self.by_worker[worker] = self.by_worker.get(worker, NO_DECODE_TIME).plus(worker_time)


class RecentDecoding:
    """The window of one engine. The engine's thread records, and any thread may call `summarize`."""

    def __init__(self) -> None:
        self._slices: deque[_Slice] = deque()
        self._last_drafted = _Slice(0.0)
        """The latest slice in which a step asked for drafts. It may have left the window."""
        self._end_timestamp_s = 0.0
        self._sent_bytes = 0
        """The bytes sent to workers since `_sent_since_s`. The next step that asks for drafts takes them."""
        self._sent_since_s = 0.0

    def record_sent(self, sent_bytes: int, now_s: float) -> None:
        """Add bytes that were sent to workers. A round also waits for the context that was sent before it."""
        if not self._sent_bytes or now_s - self._sent_since_s > WINDOW_S:  # an idle link's heartbeats must not add up
            self._sent_bytes = 0
            self._sent_since_s = now_s
        self._sent_bytes += sent_bytes

    def record(self, step: DecodeStep, now_s: float) -> None:
        """Add a step that has ended at `now_s` on a monotonic clock."""
        slices = self._slices
        if not slices or now_s - slices[-1].start_s >= SLICE_S:
            slices.append(_Slice(now_s))
            while now_s - slices[0].start_s > WINDOW_S:
                slices.popleft()
            self._end_timestamp_s = time.time()
        latest = slices[-1]
        latest.time = latest.time.plus(step.time)
        if step.wait is not None:
            latest.drafted = latest.drafted.plus(step.time)
            latest.wait = latest.wait.plus(step.wait)
            latest.add_worker_times(step.by_worker)
            latest.sent_bytes += self._sent_bytes
            self._sent_bytes = 0
            self._last_drafted = latest

    def summarize(self) -> tuple[DecodeSummary, dict[WorkerKey, DecodeTime]]:
        """Return the totals of the window, and each worker's part of it."""
        total = _Slice(0.0)
        for part in _since_last_gain(tuple(self._slices)):
            total.time = total.time.plus(part.time)
            total.drafted = total.drafted.plus(part.drafted)
            total.wait = total.wait.plus(part.wait)
            total.sent_bytes += part.sent_bytes
            total.add_worker_times(part.by_worker.copy())
        asking = total if total.drafted.rounds else self._last_drafted
        summary = DecodeSummary(
            self._end_timestamp_s,
            *total.time,
            asking.drafted.spent_s,
            asking.drafted.without_drafts_s,
            *asking.wait,
            asking.sent_bytes,
        )
        return summary, total.by_worker


def _since_last_gain(slices: tuple[_Slice, ...]) -> tuple[_Slice, ...]:
    """Return the slices since drafts have stopped paying, or all if they have not.

    That point is the one from which on the most time was lost, as in a CUSUM test.
    """
    start = 0
    largest_loss_s = 0.0
    tail = NO_DECODE_TIME
    for index in reversed(range(len(slices))):
        tail = tail.plus(slices[index].time)
        loss_s = MIN_PAYING_SPEEDUP * tail.spent_s - tail.without_drafts_s
        if loss_s > largest_loss_s and tail.spent_s >= MIN_LOSS_S and tail.rounds >= MIN_LOSS_ROUNDS:
            start = index
            largest_loss_s = loss_s
    return slices[start:]
