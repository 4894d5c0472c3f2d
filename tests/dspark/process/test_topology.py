"""How many threads a pass gets. The first three machines are from the recordings of sysfs in hwloc's tests, and the
Ryzen from a published `lscpu -e`."""

import struct

import pytest

from dspark import system
from dspark.process.hardware import topology
from tests.dspark.process.sysctls import mock_sysctls

SPARK = {
    "topology/thread_siblings_list": range(20),
    "cpu_capacity": [718] * 5 + [997] * 5 + [731] * 5 + [1017] * 4 + [1024],
    "cpufreq/cpuinfo_max_freq": ([2808000] * 5 + [3900000] * 5) * 2,
}
I7_1370P = {
    "topology/thread_siblings_list": [f"{n // 2 * 2}-{n // 2 * 2 + 1}" for n in range(12)] + list(range(12, 20)),
    "cpufreq/cpuinfo_max_freq": [5000000] * 4 + ([5200000] * 2 + [5000000] * 2) * 2 + [3900000] * 8,
}
TWO_XEONS = {"topology/thread_siblings_list": [f"{n % 16},{n % 16 + 16}" for n in range(32)]}
RYZEN = {
    "topology/thread_siblings_list": [f"{n % 8},{n % 8 + 8}" for n in range(16)],
    "cpufreq/cpuinfo_max_freq": [5263061] * 16,
}


def laid_out(devices, files):
    for name, values in files.items():
        for cpu, value in enumerate(values):
            (file := devices / f"system/cpu/cpu{cpu}" / name).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{value}\n")
    return devices


@pytest.mark.parametrize(
    ("machine", "allowed", "threads"),
    [
        (SPARK, range(20), 10),
        (SPARK, range(5), 5),
        (I7_1370P, range(20), 6),
        (I7_1370P, range(10, 20), 1),
        (I7_1370P, range(12, 20), 8),
        (TWO_XEONS, range(32), 16),
        (TWO_XEONS, [0, 1, 16, 17, 18], 3),
        (RYZEN, range(16), 8),
        ({}, range(96), 96),
    ],
)
def test_linux_gives_a_thread_to_each_fast_core_that_is_allowed(tmp_path, machine, allowed, threads):
    assert len(topology.fastest(topology.read_linux_cores(laid_out(tmp_path, machine), allowed))) == threads


def test_intels_own_list_tells_the_kinds_where_the_clocks_do_not(tmp_path):
    laid_out(tmp_path, {"cpufreq/cpuinfo_max_freq": [5700000] * 8 + [4600000] * 16})
    (tmp_path / "cpu_core").mkdir()
    (tmp_path / "cpu_core/cpus").write_text("0-7\n")
    assert [core.cpus for core in topology.fastest(topology.read_linux_cores(tmp_path, range(24)))] == [
        (n,) for n in range(8)
    ]


def records(*cores):
    return b"".join(struct.pack("<IIBB20xHQH6x", 0, 48, 0, kind, 1, mask, group) for kind, mask, group in cores)


@pytest.mark.parametrize(
    ("cores", "allowed", "threads"),
    [
        ([(1, 3 << 2 * n, 0) for n in range(6)] + [(0, 1 << n, 0) for n in range(12, 20)], range(20), 6),
        ([(1, 3 << 2 * n, 0) for n in range(6)] + [(0, 1 << n, 0) for n in range(12, 20)], range(3), 2),
        ([(0, 3 << 2 * n, group) for group in (0, 1) for n in range(24)], range(48), 48),
    ],
)
def test_windows_does_too(cores, allowed, threads):
    assert len(topology.fastest(topology.parse_windows_cores(records(*cores), allowed))) == threads


@pytest.mark.parametrize(
    ("levels", "core_count", "threads"),
    [
        pytest.param([("Performance", 8), ("Efficiency", 2)], 10, 8, id="M1 Pro"),
        pytest.param([("Super", 4), ("Efficiency", 6)], 10, 4, id="M5"),
        pytest.param([("Super", 5), ("Performance", 10)], 15, 15, id="M5 Pro"),
        pytest.param([("Super", 6), ("Performance", 12)], 18, 18, id="M5 Max"),
        pytest.param([("", 6), ("", 4)], 10, 6, id="levels without names"),
        pytest.param([], 5, 5, id="no levels"),
    ],
)
def test_a_mac_counts_its_performance_cores_and_a_quota_bounds_all(monkeypatch, levels, core_count, threads):
    values = {"hw.physicalcpu": core_count, "hw.nperflevels": len(levels)}
    for level, (name, count) in enumerate(levels):
        values |= {f"hw.perflevel{level}.name": name, f"hw.perflevel{level}.physicalcpu": count}
    mock_sysctls(monkeypatch, values)
    for quota, wanted in ((None, threads), (3, 3)):
        monkeypatch.setattr(topology, "cpu_quota", lambda quota=quota: quota)
        assert topology.default_threads() == wanted
        assert topology.max_threads() == (quota or core_count)


def test_a_mac_is_asked_for_numbers_and_for_its_processor(monkeypatch):
    mock_sysctls(monkeypatch, {"hw.physicalcpu": 12, "machdep.cpu.brand_string": "Apple M3 Pro"})
    assert (system.sysctl("hw.physicalcpu"), system.sysctl("hw.other")) == (12, 0)
    assert system.processor_name() == "Apple M3 Pro"


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("0::/", {"cpu.max": "150000 100000"}, 1),
        ("0::/", {"cpu.max": "5000 100000"}, 1),
        ("0::/a.slice/b.service", {"a.slice/cpu.max": "400000 100000", "a.slice/b.service/cpu.max": "max 100000"}, 4),
        ("0::/a/b", {"a/cpu.max": "800000 100000", "a/b/cpu.max": "300000 100000"}, 3),
        (
            "4:cpu,cpuacct:/docker/1",
            {"cpu,cpuacct/cpu.cfs_quota_us": "200000", "cpu,cpuacct/cpu.cfs_period_us": "50000"},
            4,
        ),
        ("4:cpuacct,cpu:/job", {"cpu/job/cpu.cfs_quota_us": "200000", "cpu/job/cpu.cfs_period_us": "100000"}, 2),
        ("4:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
        ("3:cpuset:/", {"cpuset/cpu.max": "100000 100000"}, None),
    ],
)
def test_the_strictest_quota_of_any_group_counts(tmp_path, groups, files, cores):
    for name, text in {**files, "own": groups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert topology.cpu_quota(tmp_path / "own", tmp_path) == cores
