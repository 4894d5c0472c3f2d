"""Once a second: what every process holds, the disk tier's size, the acceptance alarm, and counters for the history.

A reading that fails (an endpoint that is busy) is left out. Runs in a thread of its own.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import psutil

from dspark.bench.processes import ask_process, process_tree
from dspark.process.memory.anonymous_memory import anonymous_kib
from tests.lab.chaos.cluster import Cluster
from tests.lab.chaos.history import History
from tests.lab.chaos.judge import GUESSES
from tests.lab.chaos.memory_table import MemoryTable
from tests.lab.chaos.pairs import DRAFT_MODEL
from tests.support.endpoint_view import has_series, read_fault_counters
from tests.support.process_status import process_state, rss_kib

EVERY_S = 1.0
_READINGS: dict[str, Callable[[int], int]] = {
    "open_files": lambda pid: ask_process(pid, psutil.Process.num_fds, 0),
    "threads": lambda pid: ask_process(pid, psutil.Process.num_threads, 0),
    "children": lambda pid: len(process_tree(pid)) - 1,
    "rss_kib": rss_kib,
    "anonymous_kib": anonymous_kib,  # last, so that a process that ends during a sample has no size, and is left out
}


class Sampler:
    """`memory` holds what was seen; `alarm` the highest value of the acceptance alarm, None before the first.

    `guesses` has the last counts of `GUESSES` by process, since they begin anew in a worker that is started again.
    """

    def __init__(self, cluster: Cluster, history: History) -> None:
        self.memory = MemoryTable()
        self.alarm: float | None = None
        self.guesses: dict[int, Counter[str]] = {}
        self._cluster = cluster
        self._history = history
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="sampler", daemon=True)

    def start(self) -> None:
        """Begin."""
        self._thread.start()

    def finish(self) -> None:
        """End, after a last sample."""
        self._over.set()
        self._thread.join()
        self._sample()

    def _run(self) -> None:
        while not self._over.wait(EVERY_S):
            self._sample()

    def _sample(self) -> None:
        at = time.monotonic()
        pids = self._cluster.name_processes()
        usage = {key: {name: read(pid) for name, pid in pids.items()} for key, read in _READINGS.items()}
        for name, pid in pids.items():
            self.memory.add(name, pid, at, usage["anonymous_kib"][name])
        folder = self._cluster.prefix_folder
        for link in self._cluster.links if self._cluster.pair.method == DRAFT_MODEL else ():
            with suppress(OSError, ValueError):
                if (
                    process_state(pid := link.worker.pid) != psutil.STATUS_STOPPED
                ):  # a stopped one would hold up the samples
                    counts = link.view.metrics()
                    self.guesses[pid] = Counter({key: int(counts.total(name)) for key, name in GUESSES.items()})
        try:
            metrics = self._cluster.view.metrics()
        except OSError, ValueError:
            return
        alarm = metrics.total("alarm", name="zero_acceptance")  # faults raise the others, and rightly so
        if has_series(metrics, "alarm"):
            self.alarm = max(self.alarm or 0.0, alarm)
        self._history.write(
            "sample",
            running=metrics.total("num_requests_running"),
            alarm=alarm,
            trouble=read_fault_counters(metrics),
            pids=pids,
            **usage,
            prefix_folder_bytes=folder.measure() if folder else None,
            drafts={name: value for name, value in metrics.series.items() if name.startswith("spec_decode_num")},
        )
