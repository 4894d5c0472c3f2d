"""What a worker tells its operator: counters and log lines."""

from __future__ import annotations

import sys
from dataclasses import dataclass


@dataclass(slots=True)
class WorkerCounters:
    """Totals since start; `draft_ns` is time inside drafting, link excluded."""

    rounds: int = 0
    drafted_tokens: int = 0
    context_rows: int = 0
    draft_ns: int = 0
    failed_steps: int = 0
    stolen_slots: int = 0
    unsent_messages: int = 0


def log(text: str) -> None:
    """Standard error: standard output belongs to whoever runs the worker."""
    print(f"dspark worker: {text}", file=sys.stderr, flush=True)
