"""Handles requests that no longer fit into the KV cache, after the target was reloaded on machines with less memory."""

import logging
from collections.abc import Callable

from dspark_spark.engine.api import Delta
from dspark_spark.engine.scheduler import Scheduler
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.finish_reasons import FINISH_ERROR, FINISH_LENGTH

logger = logging.getLogger(__name__)


class OverlongRequests:
    """*Parks* such requests (sets them aside) while a target with more memory is expected, and otherwise ends them.

    `end_request` takes a request's id and its last delta.
    """

    def __init__(self, scheduler: Scheduler, end_request: Callable[[str, Delta], None]) -> None:
        self.expects_other_target: Callable[[], bool] = lambda: False
        """Whether the target may soon be reloaded on other machines, which may have a larger KV cache."""
        self.max_wait_s = 0.0
        """The longest time for which a request waits for that reload without getting a new token."""
        self._scheduler = scheduler
        self._end_request = end_request

    def enforce(self, kv_cache_tokens: float, now_s: float) -> None:
        """Park or end each request of more than `kv_cache_tokens`, and requeue the parked requests that fit again."""
        self._scheduler.unpark_within(kv_cache_tokens)
        for sequence in self._scheduler.list_requests():
            if len(sequence.tokens) <= kv_cache_tokens:
                continue
            if self.expects_other_target() and now_s < self._start_or_continue_wait(sequence, now_s):
                self._scheduler.park(sequence)
            else:
                self._end_request(sequence.request.request_id, _make_last_delta(sequence, int(kv_cache_tokens)))

    def _start_or_continue_wait(self, sequence: Sequence, now_s: float) -> float:
        """Return the time at which the request's wait ends. A new wait starts only if it has got tokens meanwhile."""
        if sequence.parked_length != len(sequence.tokens):
            sequence.parked_length = len(sequence.tokens)
            sequence.parked_until_s = now_s + self.max_wait_s
            logger.info("a request of %s tokens waits for machines with more memory", f"{len(sequence.tokens):,}")
        return sequence.parked_until_s


def _make_last_delta(sequence: Sequence, kv_cache_tokens: int) -> Delta:
    """Return the last delta that the request would have got if the context length had been `kv_cache_tokens`."""
    input_tokens = sequence.prompt_length + len(sequence.request.resumed_ids)
    shortage = f"the server's machines now have memory for {kv_cache_tokens:,} tokens"
    remedy = "let a further machine run `dspark join --compute`"
    if input_tokens <= kv_cache_tokens:
        logger.warning("an answer is cut short, because %s: %s", shortage, remedy)
        return Delta(finish_reason=FINISH_LENGTH, cached_tokens=sequence.cached_tokens or 0)
    error = f"{shortage}: shorten the request, or {remedy}"
    return Delta(finish_reason=FINISH_ERROR, error=error, refused=True, overflow=(input_tokens, kv_cache_tokens))
