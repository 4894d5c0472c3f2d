"""Lists the processor's cores, and chooses the number of threads for a forward pass on the CPU.

A pass takes one thread for each physical core of the fastest kind. A hyper-thread adds no arithmetic and no bandwidth.
A slower core would delay all others, since a pass has hundreds of barriers. Only a large batch may gain from the
efficiency cores too.
"""

import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dspark import system
from dspark.process.memory.control_groups import own_groups

MIN_RELATIVE_SPEED = 0.8
"""The fraction of the fastest core's speed from which a core counts as equally fast.

Cores of one kind differ by a tenth in their clocks, and efficiency cores by a quarter or more.
"""


class PhysicalCore(NamedTuple):
    """A physical core.

    `cpus` are its logical CPUs that this process may run on. `speed` has any unit that is the same for all cores.
    """

    cpus: tuple[int, ...]
    speed: float = 1


def default_threads() -> int:
    """Return the default number of compute threads, which is one for each of the fastest cores.

    A CPU quota caps it, because more threads would only be throttled in the middle of a matrix product.
    """
    count = len(fastest(cores()))
    return min(count, cpu_quota() or count)


def max_threads() -> int:
    """Return the number of compute threads that uses the efficiency cores too. A CPU quota also caps this."""
    count = len(cores())
    return min(count, cpu_quota() or count)


def cores() -> list[PhysicalCore]:
    """Return the physical cores that this process may use."""
    allowed = system.allowed_cpus()
    if records := system.core_records():
        return parse_windows_cores(records, allowed)
    if core_count := system.sysctl("hw.physicalcpu"):  # macOS gives only counts, so the CPU numbers are made up
        fast_core_count = _count_fast_mac_cores() or core_count
        return [PhysicalCore((number,), speed=1 if number < fast_core_count else 0) for number in range(core_count)]
    return read_linux_cores(Path("/sys/devices"), allowed)


def _count_fast_mac_cores() -> int:
    """Return the number of a Mac's cores other than efficiency cores, or 0 if macOS lists no kinds of cores.

    Level 0 is the fastest kind, and level 1 is usually "Efficiency". But an M5 Pro or Max has "Super" cores first, and
    then twice as many "Performance" cores, whose clock is only 5 % lower.
    """
    count = system.sysctl("hw.perflevel0.physicalcpu")
    for level in range(1, system.sysctl("hw.nperflevels")):
        if system.sysctl_text(f"hw.perflevel{level}.name") == "Performance":
            count += system.sysctl(f"hw.perflevel{level}.physicalcpu")
    return count


def fastest(candidates: Collection[PhysicalCore]) -> list[PhysicalCore]:
    """Return the cores that have at least `MIN_RELATIVE_SPEED` times the fastest core's speed."""
    max_speed = max(core.speed for core in candidates)
    return [core for core in candidates if core.speed >= MIN_RELATIVE_SPEED * max_speed]


def read_linux_cores(devices: Path, allowed: Collection[int]) -> list[PhysicalCore]:
    """Read the cores from sysfs. Without information there, each CPU counts as a core, and all are equally fast."""
    folders = {cpu: devices / f"system/cpu/cpu{cpu}" for cpu in sorted(allowed)}
    # The first source that shows different speeds wins. Intel's list of performance cores comes first, because its
    # efficiency cores can clock nearly as high.
    performance_cpus = _read_numbers(devices / "cpu_core/cpus")
    speeds: list[float] = [1 if cpu in performance_cpus else 0 for cpu in folders]
    for name in ("cpu_capacity", "cpufreq/cpuinfo_max_freq"):
        stated_speeds = [max(_read_numbers(folder / name), default=0) for folder in folders.values()]
        if len(set(speeds)) == 1 and all(stated_speeds):
            speeds = list(stated_speeds)
    cores_by_first_cpu: dict[int, PhysicalCore] = {}
    for (cpu, folder), speed in zip(folders.items(), speeds, strict=True):
        first_cpu = min(_read_numbers(folder / "topology/thread_siblings_list"), default=cpu)
        sibling_cpus = cores_by_first_cpu[first_cpu].cpus if first_cpu in cores_by_first_cpu else ()
        cores_by_first_cpu[first_cpu] = PhysicalCore((*sibling_cpus, cpu), speed)
    return list(cores_by_first_cpu.values())


def _read_numbers(file: Path) -> list[int]:
    """Read a sysfs list such as 0-3,8. Return no numbers if the file is missing."""
    with suppress(OSError, ValueError):
        spans = (span.split("-") for span in file.read_text("ascii").split(","))
        return [number for span in spans for number in range(int(span[0]), int(span[-1]) + 1)]
    return []


def parse_windows_cores(records: bytes, allowed: Collection[int]) -> list[PhysicalCore]:
    """Parse the result of `system.core_records`.

    The affinity `allowed` covers only one group of 64 CPUs, so it is applied only if it excludes some of them.
    """
    all_cores = []
    offset = 0
    while offset < len(records):
        # Size, EfficiencyClass (higher is faster), and the Mask and Group of the first GROUP_AFFINITY.
        size, efficiency_class, mask, group = struct.unpack_from("<4xIxB22xQH", records, offset)
        cpus = tuple(64 * group + bit for bit in range(64) if mask >> bit & 1)
        all_cores.append(PhysicalCore(cpus, speed=2**efficiency_class))
        offset += size
    first_group_size = sum(cpu < 64 for core in all_cores for cpu in core.cpus)
    if len(allowed) >= first_group_size:
        return all_cores
    allowed_cores = (core._replace(cpus=tuple(cpu for cpu in core.cpus if cpu in allowed)) for core in all_cores)
    return [core for core in allowed_cores if core.cpus]


def cpu_quota(membership_file: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> int | None:
    """Return the strictest cgroup CPU quota (of a container, Slurm or systemd) in whole cores, at least 1, or None."""
    quotas = []
    for folder in own_groups("cpu", membership_file, root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # the files are of the other cgroup version, or say "max"
                quota, period = map(int, " ".join((folder / name).read_text("ascii") for name in names).split())
                if quota > 0:
                    quotas.append(max(1, quota // period))
    return min(quotas, default=None)
