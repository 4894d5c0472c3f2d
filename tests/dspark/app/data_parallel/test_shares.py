"""How --data-parallel-size divides a machine, and what it refuses."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark import system
from dspark.app.cli import app
from dspark.app.data_parallel import preparation, shares
from dspark.app.serving import placement
from dspark.errors import UserError
from dspark.models.engines.device import EngineDevice
from dspark.process.hardware import topology
from dspark.process.memory import host_memory
from dspark.startup import memory
from dspark.startup.settings import LogOptions, ModelOptions, ParallelismOptions

GIB = 1 << 30
CORES = [topology.PhysicalCore((number, number + 12)) for number in range(12)]


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "OMP_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(topology, "cores", lambda: CORES)
    monkeypatch.setattr(topology, "cpu_quota", lambda: None)
    monkeypatch.setattr(system, "IS_LINUX", True)
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    monkeypatch.setattr("dspark.app.serving.endpoints.open_endpoint", lambda *_, **__: pytest.fail("not refused"))


def engine(backend="", gpu_count=0, *, on_torch_gpu=False, ranks=1, weight_bytes=1):
    return SimpleNamespace(
        name="any",
        gpus=[EngineDevice(f"{backend}{index}", "", "gpu", GIB, GIB, backend) for index in range(gpu_count)],
        options=SimpleNamespace(ranks=ranks),
        footprint=lambda: SimpleNamespace(on_gpu=on_torch_gpu, weight_bytes=weight_bytes),
    )


@pytest.mark.parametrize("replica_count", [2, 4, 6, 8, 12])
def test_replicas_get_whole_cores_of_one_numa_node(tmp_path, replica_count):
    for cpu in range(24):  # the nodes alternate, as on many servers with two sockets
        (tmp_path / f"system/cpu/cpu{cpu}/node{cpu % 2}").mkdir(parents=True)
    divided = shares.divide_cores(CORES, replica_count, tmp_path)
    assert sorted(cpu for cpus in divided for cpu in cpus) == list(range(24))
    for cpus in divided:
        assert len({cpu % 2 for cpu in cpus}) == 1
        assert len(cpus) / 2 == len({cpu % 12 for cpu in cpus}) >= 12 // replica_count


@pytest.mark.parametrize(("given", "ranks", "threads"), [({}, 1, 4), ({}, 2, 2), ({"threads": 9}, 1, 9)])
def test_threads_are_divided_unless_they_are_given(given, ranks, threads):
    place = placement.place(ParallelismOptions(tensor_parallel_size=ranks), {})
    deployment = preparation.Deployment(
        replica_count=3,
        model=ModelOptions(target="not UTF-8: \udcff", mmproj=Path("encoder"), **given),
        place=place,
        speculative="{}",
        local_workers=1,
        names_workers=False,
        draft_shortlist=None,
        logs=LogOptions(),
    )
    received = preparation.Deployment.from_json(deployment.to_json())
    assert received == deployment
    assert preparation.choose_threads(received) == threads


def test_replicas_are_pinned_only_where_each_has_enough_cores(capsys):
    assert all(share.cpus for share in preparation.divide_machine(engine(), 3, threads=4))
    assert not any(share.cpus for share in preparation.divide_machine(engine(), 3, threads=5))
    assert "15 threads compete for 12 cores" in capsys.readouterr().out


def test_gpus_are_divided_within_those_that_are_visible(monkeypatch):
    assert shares.divide_gpus(engine("ROCm", 5), 2) == [["0", "1"], ["2", "3"]]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,5,3,1")
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=SimpleNamespace(device_count=lambda: 4)))
    assert shares.divide_gpus(engine(on_torch_gpu=True), 2) == [["7"], ["5"]]
    assert shares.divide_gpus(engine(on_torch_gpu=True, ranks=2), 2) == [["7", "5"], ["3", "1"]]


@pytest.mark.parametrize(
    ("unfit", "reason"),
    [
        (engine("CUDA", 1), "needs 2 GPUs, and dspark finds 1"),
        (engine("MTL", 1), "not those of MTL"),
        (engine(weight_bytes=0.6 * host_memory.free_bytes(steady=True)), "GiB of weights"),
    ],
)
def test_a_machine_that_cannot_be_divided_is_refused(unfit, reason):
    with pytest.raises(UserError, match=f"--data-parallel-size 2.*{reason}"):
        preparation.divide_machine(unfit, 2, threads=1)


def test_a_replica_plans_with_its_share_whatever_the_others_have_loaded(monkeypatch):
    monkeypatch.setattr(host_memory, "_share_bytes", None)
    monkeypatch.setattr(host_memory, "memory_limits", lambda: [1000])
    share, _ = preparation.divide_machine(engine(), 2, threads=1)
    host_memory.assign_share(share.ram_bytes)
    monkeypatch.setattr(host_memory, "memory_limits", lambda: [300])
    assert memory.memory_for([], "cpu").host_bytes == 500


def refusal(*words, **context):
    with pytest.raises(UserError) as raised:
        CliRunner().invoke(app, ["serve", "./missing", "-dp", "2", *words], catch_exceptions=False, **context)
    return str(raised.value)


@pytest.mark.parametrize(
    "words",
    [
        "--invite",
        "--lenders 1",
        "--compute always",
        "--join-listen 127.0.0.1:0",
        "--device cuda:1",
        "--rpc 127.0.0.1:0",
        "--master-port 29501",
        "--nnodes 2 --master-addr 127.0.0.1",
    ],
)
def test_an_option_that_replicas_cannot_share_is_refused_by_name(words):
    assert refusal(*words.split()).startswith(f"--data-parallel-size 2 does not work with {words.split()[0]}")


def test_the_python_api_and_windows_are_refused(monkeypatch):
    assert refusal(obj=lambda *transport: None).startswith("--data-parallel-size 2 does not work with an LLM")
    monkeypatch.setattr(system, "IS_POSIX", False)
    assert refusal().startswith("--data-parallel-size 2 does not run on Windows")
