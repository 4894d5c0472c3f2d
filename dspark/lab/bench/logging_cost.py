"""What log, alarms and trace cost the engine's thread in a round: `python -m dspark.lab.bench.logging_cost`.

Whole rounds vary by more than these cost, so the calls are timed alone, interleaved, in the thread's processor time.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import redirect_stderr
from statistics import median

from dspark import logs
from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.monitoring.metrics import Metrics, RoundRecord
from dspark_spark.monitoring.round_trace import RoundTrace

ROUNDS, TURNS = 1000, 9


def microseconds_per_round(level: str) -> float:
    """With a pool of eight workers."""
    logs.configure(level, "json", "bench")
    rules, trace = Metrics(4).rules, RoundTrace()
    workers = [WorkerStatus(f"worker {number}", "up", 1, None) for number in range(8)]
    stages = dict.fromkeys(("send", "link", "validate", "verify", "sample", "drafter"), 0.001)
    record = RoundRecord(1, 4, 4, (1, 1), target_only={"discarded": 0}, stage_seconds=stages)
    started = time.thread_time()
    for _ in range(ROUNDS):
        trace.add(record, 0.0)
        rules.turned(1, 1, record.target_only, time.monotonic())
        rules.tick(workers, time.monotonic())
    seconds = time.thread_time() - started
    for handler in logging.getLogger().handlers:
        handler.flush()
    return 1e6 * seconds / ROUNDS


def main() -> None:
    """Print the median of each level."""
    levels = ("error", "info", "debug")
    with open(os.devnull, "w", encoding="utf-8") as nowhere, redirect_stderr(nowhere):
        turns = [{level: microseconds_per_round(level) for level in levels} for _ in range(TURNS)]
    for level in levels:
        ratio = median(turn[level] / turn["error"] for turn in turns)
        print(f"--log-level {level:<5} {median(turn[level] for turn in turns):6.1f} us a round, {ratio:.2f} x")


if __name__ == "__main__":
    main()
