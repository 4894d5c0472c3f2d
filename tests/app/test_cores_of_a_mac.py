"""Systems without `sched_getaffinity`, played by a C library of the test's own."""

import ctypes
import os
from types import SimpleNamespace

import pytest

from dspark.app import cores
from dspark.native import step_library


@pytest.mark.parametrize(
    ("numbers", "threads"),
    [({b"hw.perflevel0.physicalcpu": 6, b"hw.physicalcpu": 10}, 6), ({b"hw.physicalcpu": 5}, 5), (None, 10)],
    ids=["Apple silicon", "Intel", "no sysctl"],
)
def test_threads_are_the_performance_cores(numbers, threads, monkeypatch):
    def sysctlbyname(name, value, size, new, new_size):
        assert (size.contents.value, new) == (ctypes.sizeof(value.contents), None)
        value.contents.value = numbers.get(name, 99)
        return 0 if name in numbers else -1

    libc = SimpleNamespace(sysctlbyname=sysctlbyname) if numbers else SimpleNamespace()
    monkeypatch.setattr(ctypes, "CDLL", lambda name: libc)
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 10)
    monkeypatch.setattr(cores, "cpu_quota", lambda: None)
    assert cores.choose(environment={}).threads == step_library.threads() == threads
