"""Shares the engine's thread between forward passes and KV transfers.

A *transfer* copies a cached prefix between two requests' regions of the KV cache, or to or from RAM or disk. Copying a
long prefix at once would stall every stream, so it goes in *pieces*.

Transfers run in the *gap* between two engine steps. Every gap allows one piece, so that transfers always make progress.
More pieces follow until a share of a forward pass's time is spent, which bounds the delay for requests that decode.
While no request is ready to run, there is no limit.
"""

from collections.abc import Callable

from dspark_spark.engine.cache.disk_tier import DiskTier
from dspark_spark.engine.cache.transfers import TransferQueue
from dspark_spark.engine.sequence import Sequence


class TransferScheduler:
    """The time budget of the transfer queue and the disk tier, which is `time_share` of a forward pass in each gap.

    `list_ready` returns the requests that could take part in a forward pass now.
    """

    def __init__(
        self,
        queue: TransferQueue,
        disk_tier: DiskTier | None,
        time_share: float,
        list_ready: Callable[[], list[Sequence]],
    ) -> None:
        self.pass_s = 0.0
        """The duration of the last forward pass, which the engine sets. A prefill chunk counts too: beside a long
        prompt, a hit would otherwise get one piece for each chunk, and take as long as its own prefill."""
        self._queue = queue
        self._disk_tier = disk_tier
        self._time_share = time_share
        self._list_ready = list_ready
        self._is_in_gap = False
        self._deadline_s = 0.0
        self._did_disk_tier_copy = False

    @property
    def has_work(self) -> bool:
        """Whether any transfer is left, in memory or with the disk."""
        return bool(self._queue.pending) or (self._disk_tier is not None and self._disk_tier.has_work)

    @property
    def awaits_disk(self) -> bool:
        """Whether all the work that is left waits for the threads that read and write files."""
        return self.has_work and not (self._did_disk_tier_copy or self._queue.pending)

    def grant_piece(self, now_s: float) -> bool:
        """Return whether the transfer queue may copy a piece now. The disk tier is offered the time first."""
        if self._is_in_gap:
            has_time = now_s < self._deadline_s or not self._list_ready()
        else:
            self._is_in_gap = True
            self._deadline_s = now_s + self._time_share * self.pass_s
            has_time = True
        self._did_disk_tier_copy = has_time and self._disk_tier is not None and self._disk_tier.advance()
        return has_time and not self._did_disk_tier_copy

    def should_wait_for_disk(self, now_s: float) -> bool:
        """Return whether to spend the rest of the gap on a hit that is being read. No stream may wait for the disk."""
        is_loading = self._disk_tier is not None and self._disk_tier.is_loading
        return is_loading and now_s < self._deadline_s and not any(ready.decoding for ready in self._list_ready())

    def try_end_gap(self, now_s: float) -> bool:
        """End the gap unless there are both work and time for another piece. Return whether the step may go on."""
        if (self._did_disk_tier_copy or self._queue.pending) and now_s < self._deadline_s:
            return False
        self._is_in_gap = False
        return True
