"""How a role is placed on a machine: threads, waits, dtype; and when that may be decided."""

import os
import subprocess
import sys

import httpx
import pytest

from dspark.app.serving import cores
from dspark.process.hardware import topology
from tests.support.processes import child

pytestmark = pytest.mark.system

CORES = len(os.sched_getaffinity(0))


@pytest.fixture(autouse=True)
def usual_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever this machine has."""
    monkeypatch.setattr(topology, "default_threads", lambda: 24)


@pytest.mark.parametrize(
    ("argument", "environment", "threads"),
    [
        (3, {}, 3),
        (3, {"OMP_NUM_THREADS": "7"}, 3),  # what the user typed wins
        (None, {"OMP_NUM_THREADS": "7"}, 7),
        (None, {"OMP_NUM_THREADS": "0"}, 24),
        (None, {"OMP_NUM_THREADS": "many"}, 24),
        (None, {}, 24),
    ],
)
def test_threads(argument: int | None, environment: dict[str, str], threads: int) -> None:
    chosen = cores.choose(argument, environment)
    assert chosen.threads == threads
    assert chosen.is_default == (threads == 24)
    assert len(chosen.cores) == CORES


HYBRID_PROCESSOR = """
from dspark.process.hardware import topology

topology.cores = lambda: [topology.PhysicalCore((0,)), topology.PhysicalCore((1,), speed=0.4)]
topology.cpu_quota = lambda: None
"""


@pytest.mark.expensive_except("options0")
@pytest.mark.parametrize("options", [(), ("--threads", "1")])
def test_a_server_tries_the_efficiency_cores_unless_threads_are_given(packed_pair, tmp_path, monkeypatch, options):
    (tmp_path / "sitecustomize.py").write_text(HYBRID_PROCESSOR)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    with child("serve", str(packed_pair.target), "--spec-draft-n-max", "0", "--port", "0", *options) as server:
        url = server.wait_for(r"ready: .*?(http://[\d.:]+)")
        for token in (5, 6):
            request = {"prompt": [token] * 100, "max_tokens": 1}
            httpx.post(f"{url}/v1/completions", json=request, timeout=60).raise_for_status()
    verdicts = [line for line in server.lines if "of 2 cores: with the efficiency cores" in line]
    assert len(verdicts) == (0 if options else 1), server.lines


def test_roles_wait_passively() -> None:
    environment = cores.CorePlacement(2, (0, 1)).environment()
    assert environment["OMP_WAIT_POLICY"] == "PASSIVE"
    assert environment["OMP_NUM_THREADS"] == "2"


def test_prepare_after_torch_is_refused() -> None:
    import torch  # noqa: F401

    with pytest.raises(RuntimeError, match="after torch was imported"):
        cores.prepare(cores.choose())


@pytest.mark.expensive
def test_prepare_reaches_torch() -> None:
    code = (
        "from dspark.app.serving import cores; cores.prepare(cores.CorePlacement(1, (0,)));"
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
    cores.raise_malloc_thresholds(environment)
    assert taken == expected
