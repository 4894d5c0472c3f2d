"""Reports the progress of running prefills to their clients, to the log and to /ready.

A prefill begins when its first chunk is scheduled, because only then is its hit in the prefix cache certain. A request
that is preempted begins another one when it resumes. Tokens that a grammar has forced do not count as a prefill.
"""

import logging
from collections.abc import Mapping
from copy import replace
from dataclasses import asdict

from msgspec import Struct

from dspark.process.output import logs
from dspark_spark.engine.api import Delta
from dspark_spark.engine.events import Sink
from dspark_spark.engine.scheduler import Entry
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.prefill_progress import PrefillProgress

logger = logging.getLogger(__name__)

LISTED_AFTER_S = 1.0
"""The age from which /ready lists a prefill."""
LOGGED_AFTER_S = 3.0
LOG_INTERVAL_S = 10.0
MIN_LOGGED_TOKENS = 512
"""The fewest uncached tokens of a prefill that is logged. On a busy server, even a short one can take seconds."""


class _Prefill(Struct):
    progress: PrefillProgress
    started_s: float
    next_log_s: float
    is_logged: bool = False


class PrefillTracker:
    """The running prefills. Only `list_slow` may be called from another thread than the engine's.

    `running` is the scheduler's table of running requests. `begin_chunk` and `commit_chunk` return the progress deltas
    to deliver. They return none unless the client has asked for progress and has received no token yet.
    """

    def __init__(self, running: Mapping[str, Entry]) -> None:
        self._running = running
        self._prefills: dict[str, _Prefill] = {}

    def begin_chunk(self, sequence: Sequence, now_s: float) -> list[tuple[Sink, Delta]]:
        """Note that a chunk has been scheduled, which begins a prefill if it is the first."""
        request_id = sequence.request.request_id
        if sequence.computes_forced or request_id in self._prefills:
            return []
        progress = PrefillProgress(sequence.prefill_end, sequence.computed, sequence.computed, time_ms=0)
        self._prefills[request_id] = _Prefill(progress, now_s, next_log_s=now_s + LOGGED_AFTER_S)
        return self._make_progress_deltas(sequence, progress)

    def commit_chunk(self, sequence: Sequence, now_s: float) -> list[tuple[Sink, Delta]]:
        """Note that a chunk has been computed, which ends the prefill if it is the last."""
        request_id = sequence.request.request_id
        prefill = self._prefills.get(request_id)
        if prefill is None:
            return []
        time_ms = round(1000 * (now_s - prefill.started_s))
        progress = replace(prefill.progress, processed=sequence.computed, time_ms=time_ms)
        prefill.progress = progress
        is_log_due = now_s >= prefill.next_log_s and progress.total - progress.cache >= MIN_LOGGED_TOKENS
        if progress.is_complete:
            del self._prefills[request_id]
            if is_log_due or prefill.is_logged:
                _log_prefill(request_id, "done", progress)
        elif is_log_due:
            prefill.next_log_s = now_s + LOG_INTERVAL_S
            prefill.is_logged = True
            _log_prefill(request_id, "running", progress)
        return self._make_progress_deltas(sequence, progress)

    def remove_request(self, sequence: Sequence) -> None:
        request_id = sequence.request.request_id
        prefill = self._prefills.pop(request_id, None)
        if prefill is not None and prefill.is_logged:
            _log_prefill(request_id, "stopped", prefill.progress)

    def list_slow(self, now_s: float) -> list[PrefillProgress]:
        """Return the progress of the prefills that began at least `LISTED_AFTER_S` ago, the oldest first."""
        return [
            prefill.progress
            for prefill in self._prefills.copy().values()
            if now_s - prefill.started_s >= LISTED_AFTER_S
        ]

    def _make_progress_deltas(self, sequence: Sequence, progress: PrefillProgress) -> list[tuple[Sink, Delta]]:
        if not sequence.request.reports_progress or len(sequence.tokens) > sequence.prompt_length:
            return []
        _, sink = self._running[sequence.request.request_id]
        return [(sink, Delta(progress=progress))]


def _log_prefill(request_id: str, state: str, progress: PrefillProgress) -> None:
    extra = logs.event("prefill", request=request_id, state=state, **asdict(progress))
    seconds = progress.time_ms / 1000
    logger.info("prefill %s after %.0f s: %s (%s)", state, seconds, progress.describe(), request_id, extra=extra)
