"""Memory is faulted in ahead of the packer, without a change to its bytes."""

import ctypes
import mmap

import numpy as np
import pytest

from dspark import system
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weight_memory import WeightMemory
from dspark.models.engines.packed.weights import Panels
from dspark.models.files.stored_tensor import from_floats
from dspark.process.memory import huge_pages
from tests.dspark.models.random_sources import source_of
from tests.support.processes import wait_until

pytestmark = pytest.mark.skipif(not huge_pages.are_offered(), reason="this system has no huge pages")


def count_resident_bytes(addresses):
    flags = np.zeros(len(addresses) // mmap.PAGESIZE, np.uint8)
    arguments = ctypes.c_void_p(addresses.start), ctypes.c_size_t(len(addresses)), ctypes.c_void_p(flags.ctypes.data)
    assert system.c_library().mincore(*arguments) == 0
    return np.count_nonzero(flags & 1) * mmap.PAGESIZE


def test_pages_are_populated_up_to_an_address_and_keep_their_bytes():
    memory = system.anonymous_memory(5 * huge_pages.PAGE_BYTES, huge=True)
    offset = -system.address_of(memory) % huge_pages.PAGE_BYTES
    start = system.address_of(memory) + offset
    addresses = range(start, start + 4 * huge_pages.PAGE_BYTES)
    memory[offset] = 7

    populator = huge_pages.Populator(memory, addresses, thread_count=0)
    populator.populate_until(start + 2 * huge_pages.PAGE_BYTES + 1)
    assert count_resident_bytes(addresses) == 3 * huge_pages.PAGE_BYTES
    assert memory[offset] == 7

    populator.stop()
    populator.populate_until(addresses.stop)
    assert count_resident_bytes(addresses) == 3 * huge_pages.PAGE_BYTES


def test_panels_have_the_same_bytes_and_give_back_what_they_have_not_used(monkeypatch):
    matrix = from_floats(np.random.default_rng(0).random((3072, 1024), np.float32))
    packed_bytes = {}
    for threads in ("1", "2"):  # one thread packs without a populator
        monkeypatch.setenv("OMP_NUM_THREADS", threads)
        panels = Panels({"used": matrix, "unused": matrix})
        panels.matrix("used")
        panels.forget_file()
        packed_bytes[threads] = ctypes.string_at(panels.base, panels.size)
        resident_bytes = count_resident_bytes(range(panels.base, panels.base + 2 * panels.size))
        assert panels.size <= resident_bytes < panels.size + huge_pages.PAGE_BYTES
    assert packed_bytes["1"] == packed_bytes["2"]


@pytest.mark.parametrize("prepared_mib", [16, 64], ids=["too small", "too large"])
def test_memory_that_was_cleared_early_holds_the_same_bytes_and_no_more(prepared_mib):
    matrix = from_floats(np.random.default_rng(0).random((6144, 1024), np.float32))
    memory = WeightMemory(prepared_mib << 20)
    addresses = range(memory.base, memory.base + memory.size_bytes)
    memory.begin_clearing()
    wait_until(lambda: count_resident_bytes(addresses) == memory.size_bytes)
    early, plain = Panels({"used": matrix}, memory=memory), Panels({"used": matrix})
    for panels in (early, plain):
        panels.matrix("used")
        panels.forget_file()
    assert ctypes.string_at(early.base, early.size) == ctypes.string_at(plain.base, plain.size)
    assert count_resident_bytes(addresses) == (early.size if early.size < memory.size_bytes else 0)


def test_a_second_copy_of_tied_embeddings_takes_no_memory(monkeypatch):
    """Small Qwen3 checkpoints have such a copy, which neither the packer nor the memory plan uses."""
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    resident_and_used_bytes = []

    def measure_after_populating(panels):
        panels._populator.populate_until(panels.base + len(panels.memory))
        panels._populator.stop()
        mapping = range(system.address_of(panels.memory), system.address_of(panels.memory) + len(panels.memory))
        resident_and_used_bytes.append((count_resident_bytes(mapping), panels.size))

    monkeypatch.setattr(Panels, "forget_file", measure_after_populating)
    config = DecoderConfig(49152, 64, 1, 2, 2, 32, 64, 1e-5, 2048, tied_embeddings=True)
    stored = dict(source_of(config).stored())
    PackedTarget(config, stored | {"lm_head.weight": stored["model.embed_tokens.weight"]}, threads=1)
    ((resident_bytes, used_bytes),) = resident_and_used_bytes
    assert resident_bytes < used_bytes + huge_pages.PAGE_BYTES
