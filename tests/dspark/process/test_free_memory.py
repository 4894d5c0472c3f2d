"""How memory is measured and given back on a Mac and a DGX Spark. The systems' answers are mocks."""

import mmap
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dspark import system
from dspark.models.engines.footprint import Footprint
from dspark.process.memory import host_memory
from dspark.startup import memory
from dspark.startup.memory_use import GIB, MemoryAmount
from tests.dspark.process.sysctls import mock_sysctls

ON_GPU = Footprint(max_context=2048, on_gpu=True)
BUSY_MAC = {
    "vm.pagesize": 16384,
    "vm.page_free_count": 3025,
    "vm.page_pageable_internal_count": 450_876,
    "vm.page_pageable_external_count": 138_574,
}
"""The page counts of a Mac, from the output of `sysctl` in OCSInventory-NG/UnixAgent#436."""
PAGES_PER_GIB = GIB // BUSY_MAC["vm.pagesize"]


def mock_host(monkeypatch, total_gib, available_gib, sysctls):
    ram = SimpleNamespace(total=total_gib * GIB, available=available_gib * GIB)
    monkeypatch.setattr("psutil.virtual_memory", lambda: ram)
    monkeypatch.setattr(host_memory, "memory_limits", list)
    mock_sysctls(monkeypatch, sysctls)


@pytest.mark.parametrize(
    ("added_gib", "free_gib"),
    [
        pytest.param({}, 5.6, id="as recorded"),
        pytest.param({"free": 2, "pageable_external": -2}, 5.6, id="cached files are dropped"),
        pytest.param({"free": 2, "pageable_internal": -2}, 6.6, id="a program ends"),
        pytest.param({"purgeable": 2}, 6.6, id="a program marks its caches as purgeable"),
        pytest.param({"pageable_external": -2}, 3.6, id="another model's file is wired"),
    ],
)
def test_a_mac_counts_what_it_can_drop_or_compress(monkeypatch, added_gib, free_gib):
    sysctls = dict(BUSY_MAC)
    for kind, gib in added_gib.items():
        name = f"vm.page_{kind}_count"
        sysctls[name] = sysctls.get(name, 0) + gib * PAGES_PER_GIB
    mock_host(monkeypatch, total_gib=16, available_gib=4.5, sysctls=sysctls)
    assert memory.free_memory("cpu") / GIB == pytest.approx(free_gib, abs=0.01)
    assert memory.free_memory("cpu", total=True) == 16 * GIB


def test_other_systems_state_what_is_available(monkeypatch):
    mock_host(monkeypatch, total_gib=16, available_gib=4.5, sysctls={})
    assert memory.free_memory("cpu") == 4.5 * GIB


def mock_gpu(monkeypatch, free_gib, total_gib, is_integrated, hip=None):
    monkeypatch.setattr(memory, "check_device", lambda device: None)
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.version.hip", hip)
    monkeypatch.setattr("torch.cuda.mem_get_info", lambda device: (free_gib * GIB, total_gib * GIB))
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda device: SimpleNamespace(is_integrated=is_integrated))


@pytest.mark.parametrize(("cuda_free_gib", "available_gib"), [(103.25, 115.85), (41.52, 115.65)])
def test_the_page_cache_takes_nothing_from_a_dgx_spark(monkeypatch, cuda_free_gib, available_gib):
    """An owner measured these sizes before and after writing a file of 60 GiB (unslothai/unsloth#10704)."""
    mock_host(monkeypatch, total_gib=121, available_gib=available_gib, sysctls={})
    mock_gpu(monkeypatch, free_gib=cuda_free_gib, total_gib=121, is_integrated=1)
    for count in (1, 2):
        ram_bytes = count * available_gib * GIB
        assert memory.memory_for([ON_GPU], "cuda", count) == MemoryAmount(ram_bytes, ram_bytes, is_unified=True)
    assert memory.free_memory("cuda", total=True) == 121 * GIB


@pytest.mark.parametrize(("is_integrated", "hip"), [(0, None), (1, "7.0")])
def test_the_hosts_ram_adds_nothing_to_dedicated_vram(monkeypatch, is_integrated, hip):
    mock_host(monkeypatch, total_gib=64, available_gib=60, sysctls={})
    mock_gpu(monkeypatch, free_gib=7, total_gib=24, is_integrated=is_integrated, hip=hip)
    assert memory.memory_for([ON_GPU], "cuda", 2) == MemoryAmount(60 * GIB, 14 * GIB)


@pytest.mark.skipif(not system.IS_POSIX, reason="Windows has no madvise")
@pytest.mark.parametrize(("platform", "advice"), [("darwin", "MADV_FREE"), ("linux", "MADV_DONTNEED")])
def test_freed_pages_get_the_advice_that_discards_them(monkeypatch, platform, advice):
    """`tests/lab/differential` checks that nothing relies on the content of such pages."""
    monkeypatch.setattr(system.memory, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(mmap, "MADV_FREE", 5, raising=False)  # a Python built for an old Linux lacks it
    mapping = Mock()
    system.decommit(mapping, 1, 3 * mmap.PAGESIZE)
    mapping.madvise.assert_called_once_with(getattr(mmap, advice), mmap.PAGESIZE, 2 * mmap.PAGESIZE)
