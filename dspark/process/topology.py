"""The processor's cores, and how many threads a pass should have on them.

It takes one for each physical core of the fastest kind. A sibling thread adds no arithmetic and no bandwidth, and a
pass has hundreds of stages, each of which ends with its slowest thread.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dspark import system
from dspark.process.control_groups import own_groups

SAME_KIND = 0.8
"""Cores of one kind differ by a tenth in their clocks, and efficiency cores by a quarter or more."""


class Core(NamedTuple):
    """cpus: its threads that this process may run on. speed: in any unit that is the same for all cores."""

    cpus: tuple[int, ...]
    speed: float = 1


def usual_threads() -> int:
    """A quota counts as that many cores: more threads would only be stopped in the middle of a product."""
    count = len(fastest(cores()))
    return min(count, cpu_quota() or count)


def cores() -> list[Core]:
    """Those that this process may use."""
    allowed = system.allowed_cpus()
    if records := system.core_records():
        return of_windows(records, allowed)
    if physical := system.sysctl("hw.physicalcpu"):  # a Mac does not say which is which
        fast = system.sysctl("hw.perflevel0.physicalcpu") or physical
        return [Core((number,), number < fast) for number in range(physical)]
    return of_linux(Path("/sys/devices"), allowed)


def fastest(every: Collection[Core]) -> list[Core]:
    best = max(core.speed for core in every)
    return [core for core in every if core.speed >= SAME_KIND * best]


def of_linux(devices: Path, allowed: Collection[int]) -> list[Core]:
    """Where nothing is known, each CPU is a core, and all are alike."""
    folders = {cpu: devices / f"system/cpu/cpu{cpu}" for cpu in sorted(allowed)}
    # The clock of Intel's efficiency cores can be near that of the others.
    performance = _numbers(devices / "cpu_core/cpus")
    speeds: list[float] = [cpu in performance for cpu in folders]
    for name in ("cpu_capacity", "cpufreq/cpuinfo_max_freq"):
        stated = [max(_numbers(folder / name), default=0) for folder in folders.values()]
        if len(set(speeds)) == 1 and all(stated):
            speeds = list(stated)
    found: dict[int, Core] = {}
    for (cpu, folder), speed in zip(folders.items(), speeds, strict=True):
        first = min(_numbers(folder / "topology/thread_siblings_list"), default=cpu)
        found[first] = Core((*found.get(first, Core(())).cpus, cpu), speed)
    return list(found.values())


def _numbers(file: Path) -> list[int]:
    """Of a list such as 0-3,8; none if there is no such file."""
    with suppress(OSError, ValueError):
        spans = (span.split("-") for span in file.read_text("ascii").split(","))
        return [number for span in spans for number in range(int(span[0]), int(span[-1]) + 1)]
    return []


def of_windows(records: bytes, allowed: Collection[int]) -> list[Core]:
    """records: see `system.core_records`. An affinity covers one group of 64 CPUs, and counts only if it lacks some."""
    found = []
    offset = 0
    while offset < len(records):
        size, kind, mask, group = struct.unpack_from("<4xIxB22xQH", records, offset)
        found.append(Core(tuple(64 * group + bit for bit in range(64) if mask >> bit & 1), 2**kind))
        offset += size
    if len(allowed) >= sum(cpu < 64 for core in found for cpu in core.cpus):
        return found
    within = (core._replace(cpus=tuple(cpu for cpu in core.cpus if cpu in allowed)) for core in found)
    return [core for core in within if core.cpus]


def cpu_quota(own: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> int | None:
    """Whole cores, at least one, of the strictest quota of a container, Slurm or systemd; None without any."""
    quotas = []
    for folder in own_groups("cpu", own, root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # the other version, or "max"
                quota, period = map(int, " ".join((folder / name).read_text("ascii") for name in names).split())
                quotas += [max(1, quota // period)] * (quota > 0)
    return min(quotas, default=None)
