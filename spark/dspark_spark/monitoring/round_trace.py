"""Keeps the times of the engine's latest steps, for the web page's timelines and a trace file for Perfetto or Chrome.

A step's time is divided among the *verifier* (this server), the *link* (the network) and the *drafter* (a worker).

The engine's thread only keeps each step's record. The spans are computed when they are read.

The hosts share no clock, so half of the link's time is drawn before the drafter's and half after it. If drafting
overlaps with verification, the trace shows only the part of those times that the verifier spent waiting.
"""

import logging
import time
from collections import deque
from typing import Any

from dspark.process.output import logs
from dspark_spark.monitoring.metrics import RoundRecord

logger = logging.getLogger(__name__)

MAX_STEPS = 1024
_TRACKS = {"rounds": 1, "verifier": 2, "link": 3, "drafter": 4}


class RoundTrace:
    """Holds counts and times, never tokens. `add` belongs to the engine's thread; the rest is safe from any."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, float, RoundRecord]] = deque(maxlen=MAX_STEPS)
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
        """Return the recorded steps in the Trace Event Format."""
        events: list[dict[str, object]] = [{"ph": "M", "name": "process_name", "args": {"name": "dspark"}}]
        events += [{"ph": "M", "name": "thread_name", "tid": n, "args": {"name": name}} for name, n in _TRACKS.items()]
        for step in self.latest():
            spans = step["spans"]
            counts = step["counts"]
            start_us = spans[0][1]
            total_us = sum(duration for *_, duration in spans)
            events.append(
                _slice("round", "rounds", start_us, total_us) | {"args": {"number": step["number"], **counts}}
            )
            events.append({"ph": "C", "name": "drafts", "ts": start_us, "args": {"accepted": counts["accepted"]}})
            events += [_slice(stage, stage if stage in _TRACKS else "verifier", *times) for stage, *times in spans]
        return {
            "traceEvents": [{"pid": 1, **event} for event in events],
            "displayTimeUnit": "ms",
            "otherData": {"unix_seconds_at_zero": time.time() - time.perf_counter()},
        }


def _slice(name: str, track: str, start: int, duration: int) -> dict[str, object]:
    return {"ph": "X", "name": name, "tid": _TRACKS[track], "ts": start, "dur": duration}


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
    laps = dict(record.stage_seconds)
    elapsed_until_s = end_s - sum(laps.values())
    drafter_s = laps.pop("drafter", 0.0)
    spans = []
    for lap, lap_s in laps.items():
        parts = [(lap, lap_s / 2), ("drafter", drafter_s), (lap, lap_s / 2)] if lap == "link" else [(lap, lap_s)]
        for stage, seconds in parts:
            start_us = round(elapsed_until_s * 1e6)
            elapsed_until_s += seconds
            spans.append((stage, start_us, round(elapsed_until_s * 1e6) - start_us))
    return spans
