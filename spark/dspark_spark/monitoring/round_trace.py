"""Keeps the times of the engine's latest steps, for the web page's timelines and a trace file for Perfetto or Chrome.

A step's time is divided among the *verifier* (this server), the *link* (the network) and the *drafter* (a worker). If
drafting overlaps with verification, the trace shows only the time that the verifier spent waiting for it.

The engine's thread only appends each step's record. Its *spans*, the intervals of its stages, are computed on reading.
"""

import logging
import time
from collections import deque
from typing import Any

from dspark.process.output import logs
from dspark_spark.monitoring.metrics import RoundRecord

logger = logging.getLogger(__name__)

MAX_STEPS = 1024
_TRACK_IDS = {"rounds": 1, "verifier": 2, "link": 3, "drafter": 4}
"""The rows of the timeline, with the thread ids that stand for them in a trace file."""


class RoundTrace:
    """Holds counts and times, never tokens. Only the engine's thread may call `add`, and any thread the rest."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, float, RoundRecord]] = deque(maxlen=MAX_STEPS)  # number, end time, record
        self._count = 0

    def add(self, record: RoundRecord, end_s: float) -> None:
        """Record a step that ended at `end_s`, on the clock of `time.perf_counter`."""
        if not record.stage_seconds:
            return
        self._count += 1
        self._steps.append((self._count, end_s, record))
        if logger.isEnabledFor(logging.DEBUG):
            times = {f"{stage}_ms": round(1e3 * seconds, 3) for stage, seconds in record.stage_seconds.items()}
            fields = _counts(record) | times
            text = ", ".join(f"{name} {value}" for name, value in fields.items())
            logger.debug("round %d: %s", self._count, text, extra=logs.event("round", **fields))

    def latest(self, count: int = MAX_STEPS) -> list[dict[str, Any]]:
        """Return the latest steps, oldest first. Their `spans` are (stage, start, duration) in microseconds."""
        return [
            {"number": number, "counts": _counts(record), "spans": _spans(record, end_s)}
            for number, end_s, record in list(self._steps.copy())[-count:]
        ]

    def as_chrome_trace(self) -> dict[str, object]:
        """Return the recorded steps in Chrome's Trace Event Format. Its "ph" is M(etadata), C(ounter) or X (a span)."""
        events: list[dict[str, object]] = [{"ph": "M", "name": "process_name", "args": {"name": "dspark"}}]
        for name, track_id in _TRACK_IDS.items():
            events.append({"ph": "M", "name": "thread_name", "tid": track_id, "args": {"name": name}})
        for step in self.latest():
            spans = step["spans"]
            counts = step["counts"]
            _, start_us, _ = spans[0]
            total_us = sum(duration_us for _, _, duration_us in spans)
            round_event = _span_event("round", "rounds", start_us, total_us)
            events.append(round_event | {"args": {"number": step["number"], **counts}})
            events.append({"ph": "C", "name": "drafts", "ts": start_us, "args": {"accepted": counts["accepted"]}})
            for stage, *times_us in spans:
                events.append(_span_event(stage, stage if stage in _TRACK_IDS else "verifier", *times_us))
        return {
            "traceEvents": [{"pid": 1, **event} for event in events],
            "displayTimeUnit": "ms",
            "otherData": {"unix_seconds_at_zero": time.time() - time.perf_counter()},
        }


def _span_event(name: str, track: str, start_us: int, duration_us: int) -> dict[str, object]:
    return {"ph": "X", "name": name, "tid": _TRACK_IDS[track], "ts": start_us, "dur": duration_us}


def _counts(record: RoundRecord) -> dict[str, float]:
    return {
        "verified": record.verified_tokens,
        "accepted": sum(record.accepted_per_position),
        **{f"discarded_{cause}": count for cause, count in record.discards.items() if count},
        **{f"target_only_{cause}": count for cause, count in record.target_only.items() if count},
    }


def _spans(record: RoundRecord, end_s: float) -> list[tuple[str, int, int]]:
    """Return each stage of a step with its start and its duration, in microseconds.

    The two hosts share no clock, so the link's time is split evenly around the time that the drafter reports.
    """
    stage_seconds = dict(record.stage_seconds)
    elapsed_until_s = end_s - sum(stage_seconds.values())
    drafter_s = stage_seconds.pop("drafter", 0.0)
    spans = []
    for name, stage_s in stage_seconds.items():
        parts = (
            [(name, stage_s / 2), ("drafter", drafter_s), (name, stage_s / 2)] if name == "link" else [(name, stage_s)]
        )
        for stage, seconds in parts:
            start_us = round(elapsed_until_s * 1e6)
            elapsed_until_s += seconds
            spans.append((stage, start_us, round(elapsed_until_s * 1e6) - start_us))
    return spans
