"""How a role is placed on a machine: threads, waits, dtype; and when that may be decided."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dspark.app import cores

CPU_QUOTA = cores.cpu_quota
CORES = len(os.sched_getaffinity(0))


@pytest.fixture(autouse=True)
def no_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever this machine's container allows."""
    monkeypatch.setattr(cores, "cpu_quota", lambda: None)


@pytest.mark.parametrize(
    ("argument", "environment", "threads"),
    [
        (3, {}, 3),
        (3, {"OMP_NUM_THREADS": "7"}, 3),  # what the user typed wins
        (None, {"OMP_NUM_THREADS": "7"}, 7),
        (None, {"OMP_NUM_THREADS": "0"}, min(16, CORES)),
        (None, {"OMP_NUM_THREADS": "many"}, min(16, CORES)),
        (None, {}, min(16, CORES)),
    ],
)
def test_threads(argument: int | None, environment: dict[str, str], threads: int) -> None:
    chosen = cores.choose(argument, environment)
    assert chosen.threads == threads
    assert len(chosen.cores) == CORES


def test_big_machines_do_not_get_a_thread_per_core(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(96)))
    assert cores.choose(None, {}).threads == 16


@pytest.mark.parametrize(
    ("text", "cores"),
    [("max 100000\n", None), ("150000 100000\n", 1), ("400000 100000\n", 4), ("5000 100000\n", 1), ("odd", None)],
)
def test_the_quota_of_a_container(text: str, cores: int | None, tmp_path: Path) -> None:
    (tmp_path / "cpu.max").write_text(text)
    assert CPU_QUOTA(tmp_path / "cpu.max") == cores
    assert CPU_QUOTA(tmp_path / "absent") is None


def test_a_quota_limits_the_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(8)))
    monkeypatch.setattr(cores, "cpu_quota", lambda: 3)
    assert cores.choose(None, {}).threads == 3
    assert cores.choose(5, {}).threads == 5


def test_roles_wait_passively() -> None:
    environment = cores.Placement(2, (0, 1)).environment()
    assert environment["OMP_WAIT_POLICY"] == "PASSIVE"
    assert environment["OMP_NUM_THREADS"] == "2"


def test_prepare_after_torch_is_refused() -> None:
    import torch  # noqa: F401

    with pytest.raises(RuntimeError, match="after torch was imported"):
        cores.prepare(cores.choose())


def test_prepare_reaches_torch() -> None:
    code = (
        "from dspark.app import cores; cores.prepare(cores.Placement(1, (0,)));"
        "import torch; print(torch.get_num_threads())"
    )
    environment = {**os.environ, "OMP_NUM_THREADS": "2"}
    shown = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert shown.stdout.strip() == "1"


def test_dtype_follows_the_hardware(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cores.step_library, "library", lambda: None)
    for flags, expected in ((frozenset({"avx2"}), "fp32"), (frozenset({"avx512_bf16"}), "bf16")):
        monkeypatch.setattr(cores, "cpu_flags", lambda flags=flags: flags)
        assert cores.choose_dtype("auto", "cpu") == expected
        assert cores.choose_dtype("auto", "cuda:0") == "bf16"
        assert cores.choose_dtype("fp32", "cuda") == "fp32"


def test_weights_stay_packed_where_the_compiled_pass_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cores.step_library, "library", object)
    assert cores.choose_dtype("auto", "cpu") == "packed"
    assert cores.choose_dtype("auto", "cuda:0") == "bf16"
    assert cores.choose_dtype("fp32", "cpu") == "fp32"


@pytest.mark.parametrize(
    ("largest", "environment", "expected"),
    [
        (1 << 40, {"MALLOC_ARENA_MAX": "2"}, {"mmap": 1 << 30, "trim": 1 << 30}),
        (32 << 20, {}, {"mmap": 32 << 20, "trim": 1 << 30}),
        (512 << 10, {}, {}),
        (1 << 40, {"MALLOC_TRIM_THRESHOLD_": "0"}, {}),
        (1 << 40, {"GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=1"}, {}),
    ],
)
def test_malloc_is_tuned_as_far_as_glibc_and_the_user_allow(monkeypatch, largest, environment, expected):
    taken = {}

    class Glibc:
        def mallopt(self, number, value):
            name = {-1: "trim", -3: "mmap"}[number]
            if name == "trim" or value <= largest:
                taken[name] = value
            return name in taken

    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2"))
    monkeypatch.setattr("ctypes.CDLL", lambda _: Glibc())
    cores.keep_big_buffers(environment)
    assert taken == expected
