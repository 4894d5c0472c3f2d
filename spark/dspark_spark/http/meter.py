"""Records the latency and the token counts of one engine request in `ServerMetrics`.

A request that the engine has accepted is counted once in `request_success_total`, and a refused request never.
"""

import time

from dspark_spark.engine.api import Delta, EngineUnavailableError
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.metrics import ServerMetrics


class RequestMeter:
    """Times one request from its creation. It counts as aborted unless a finish reason or a failure is reported."""

    def __init__(self, metrics: ServerMetrics, prompt_count: int) -> None:
        self._metrics = metrics
        self._prompt_tokens = prompt_count
        self._started_s = time.monotonic()
        self._last_delta_s = self._started_s
        self._has_tokens = False
        self._finish_reason: str | None = FINISH_ABORT

    def add(self, delta: Delta) -> None:
        """Record one delta. A delta without tokens, such as released text or progress, gives no latency sample."""
        self._finish_reason = delta.finish_reason or self._finish_reason
        if not delta.token_ids:
            return
        if not self._has_tokens:
            self._metrics.record_prompt(self._prompt_tokens)
        now = time.monotonic()
        self._metrics.record_delta(len(delta.token_ids), now - self._last_delta_s, is_first=not self._has_tokens)
        self._has_tokens = True
        self._last_delta_s = now

    def fail(self, error: Exception) -> None:
        """Record that the engine has raised `error`. A request that an unavailable engine refused is not counted."""
        self._finish_reason = None if isinstance(error, EngineUnavailableError) else FINISH_ERROR

    def end(self) -> None:
        """Record the request's finish reason and its total duration."""
        if self._finish_reason is not None:
            self._metrics.record_finish(self._finish_reason, time.monotonic() - self._started_s)
