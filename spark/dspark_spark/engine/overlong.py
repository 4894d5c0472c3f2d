"""Parks or ends the requests that the KV pool cannot hold even alone, after the target has moved to less memory."""

import logging
from collections.abc import Callable

from dspark_spark.engine.api import Delta
from dspark_spark.engine.scheduler import Scheduler
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.finish_reasons import FINISH_ERROR, FINISH_LENGTH

logger = logging.getLogger(__name__)


class OverlongRequests:
    """The rule for such requests: they wait while another target is expected, and otherwise they end.

    `end_request` takes a request's id and its last delta.
    """

    def __init__(self, scheduler: Scheduler, end_request: Callable[[str, Delta], None]) -> None:
        self.expects_other_target: Callable[[], bool] = lambda: False
        """Whether the current target may soon be replaced, so that its KV pool is not the last word."""
        self.max_wait_s = 0.0
        """The longest time for which a request waits for that without getting a new token."""
        self._scheduler = scheduler
        self._end_request = end_request

    def enforce(self, kv_cache_tokens: float, now_s: float) -> None:
        """Park or end each request that exceeds the KV pool, and queue the parked ones again that fit it."""
        self._scheduler.unpark_within(kv_cache_tokens)
        for sequence in self._scheduler.list_requests():
            if len(sequence.tokens) <= kv_cache_tokens:
                continue
            if self.expects_other_target() and now_s < self._start_or_continue_wait(sequence, now_s):
                self._scheduler.park(sequence)
            else:
                self._end_request(sequence.request.request_id, _make_last_delta(sequence, int(kv_cache_tokens)))

    def _start_or_continue_wait(self, sequence: Sequence, now_s: float) -> float:
        """Return the time at which the request's wait ends. Targets that come and go do not prolong it."""
        if sequence.parked_length != len(sequence.tokens):
            sequence.parked_length = len(sequence.tokens)
            sequence.parked_until_s = now_s + self.max_wait_s
            logger.info("a request of %s tokens waits for machines with more memory", f"{len(sequence.tokens):,}")
        return sequence.parked_until_s


def _make_last_delta(sequence: Sequence, kv_cache_tokens: int) -> Delta:
    """Return the end that the request would have had if the context had been as short as the KV pool at its arrival."""
    input_tokens = sequence.prompt_length + len(sequence.request.resumed_ids)
    shortage = f"the server's machines now have memory for {kv_cache_tokens:,} tokens"
    remedy = "let a further machine run `dspark join --compute`"
    if input_tokens <= kv_cache_tokens:
        logger.warning("an answer is cut short, because %s: %s", shortage, remedy)
        return Delta(sequence.text.flush(), finish_reason=FINISH_LENGTH, cached_tokens=sequence.cached_tokens or 0)
    error = f"{shortage}: shorten the request, or {remedy}"
    return Delta(finish_reason=FINISH_ERROR, error=error, refused=True, overflow=(input_tokens, kv_cache_tokens))
