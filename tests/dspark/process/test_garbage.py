"""A serving process's collector leaves out what was loaded at the start."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from dspark.process.memory import garbage, huge_pages


def test_old_objects_are_not_walked_until_the_server_has_ended_in_any_way():
    old = []

    def walked():
        return any(found is old for found in gc.get_objects())

    def serve():
        with garbage.freeze_existing_objects():
            raise RuntimeError(f"walked: {walked()}")

    with pytest.raises(RuntimeError, match="walked: False"):
        serve()
    assert walked()


def test_an_import_is_not_scanned_but_earlier_garbage_is_freed():
    gc.collect()
    cycle = Mock()
    cycle.itself = cycle
    is_alive = weakref.ref(cycle)
    del cycle
    with garbage.importing():
        collections = gc.get_stats()
        kept = [[] for _ in range(100_000)]
    assert (gc.get_stats(), gc.isenabled(), is_alive()) == (collections, True, None)
    assert not any(young is kept for young in gc.get_objects(0))


def test_a_command_collects_seldom_while_it_loads_and_as_usual_once_it_serves():
    def collections():
        before = sum(generation["collections"] for generation in gc.get_stats())
        _kept = [[] for _ in range(10_000)]
        return sum(generation["collections"] for generation in gc.get_stats()) - before

    with garbage.defer_collection():
        assert collections() <= 1
        with garbage.freeze_existing_objects():
            assert collections() >= 4


@pytest.mark.parametrize(
    ("setting", "asks"), [("always [madvise] never", True), ("always madvise [never]", False), (None, False)]
)
def test_huge_pages_are_asked_for_unless_the_system_has_none(tmp_path, monkeypatch, setting, asks):
    file, libc, mine = tmp_path / "enabled", Mock(), [[] for _ in range(1000)]
    if setting:
        file.write_text(setting)
    monkeypatch.setattr("ctypes.CDLL", lambda name: libc)
    monkeypatch.setattr(huge_pages, "SETTING_FILE", file)
    with garbage.freeze_existing_objects():
        garbage.schedule_huge_pages(0).join()
        assert gc.get_freeze_count() > len(mine)
    ranges = [call.args[:2] for call in libc.madvise.call_args_list]
    assert any(start % size == 0 and start <= id(one) < start + size for start, size in ranges for one in mine) == asks


@pytest.mark.expensive
@pytest.mark.system
def test_a_tuple_that_another_thread_is_making_is_not_held(tmp_path, monkeypatch):
    (file := tmp_path / "enabled").write_text("[always]")
    monkeypatch.setattr("ctypes.CDLL", lambda name: Mock())
    monkeypatch.setattr(huge_pages, "SETTING_FILE", file)
    _many = [[] for _ in range(300_000)]
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(lambda: [garbage.schedule_huge_pages(0).join() for _ in range(3)])
        while not done.done():
            assert len(tuple(-number for number in range(1000))) == 1000
        done.result()
