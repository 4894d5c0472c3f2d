"""Reads the state and the memory of a process, for the benchmarks and the fault tests."""

from contextlib import suppress
from pathlib import Path

import psutil

from dspark.bench.processes import ask_process


def process_state(pid: int) -> str:
    """Return psutil's name of a process's state, such as `psutil.STATUS_STOPPED`, or "" if there is no such process."""
    return ask_process(pid, psutil.Process.status, "")


def rss_kib(pid: int) -> int:
    """Return a process's resident memory, or 0 if it has ended."""
    return ask_process(pid, lambda process: process.memory_info().rss // 1024, 0)


def peak_rss_kib(pid: int) -> int:
    """Return the peak of `rss_kib`."""
    return status_kib(pid, "VmHWM")


def status_kib(pid: int, field: str) -> int:
    """Return a size from Linux's status of a process, for the fields that psutil does not report."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for line in Path(f"/proc/{pid}/status").read_text("utf-8").splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1])
    return 0
