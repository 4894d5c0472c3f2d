"""Which GPU a role gets, and whether its weights fit there. `nvidia-smi` is a script here."""

import json
import os
import shlex
import sys
from itertools import pairwise

import pytest

from dspark.app.launcher import gpus, inspection, resources, systemd, vllm_role
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, fixed_ports
from dspark.app.serving import rank_process
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.on_torch.loading import read_weights
from dspark.process.hardware import nvidia
from dspark.process.memory.host_memory import memory_limits
from dspark.targets.source import open_target
from dspark_proto.transports import memlock
from tests.dspark.app.launcher.conftest import read

pytestmark = pytest.mark.system

GIB = 1 << 30


@pytest.fixture
def cards(tmp_path, monkeypatch):
    """Gives this host cards, each with that many MiB free, or as (free, total)."""

    def plug(*sizes):
        sizes = [size if isinstance(size, tuple) else (size, 24000) for size in sizes]
        lines = "".join(f"{n}, GPU-{n}abc, {total}, {free}\n" for n, (free, total) in enumerate(sizes))
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '{lines}'\n")
        (tmp_path / "nvidia-smi").chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(os, "environ", {name: value for name, value in os.environ.items() if name != nvidia.VISIBLE})
    return plug


@pytest.fixture
def started(monkeypatch):
    """The words that a unit's command ends up running."""

    def run(words):
        module, *rest = words[words.index("-m") + 1 :]
        became = [words]
        monkeypatch.setattr(os, "execv", lambda program, arguments: became.append(arguments))
        for program in (gpus, vllm_role):
            if module == program.__name__:
                program.main(rest)
        return became[-1]

    return run


@pytest.mark.parametrize(("count", "devices"), [(4, [0, 1, 2]), (2, [0, 1, 0]), (1, [0, 0, 0])])
def test_units_take_the_gpus_of_their_host_in_turn(user, cards, started, count, devices):
    cards(*[9] * count)
    files = systemd.files(read(user.write(device="cuda", workers={"pool": {"replicas": 2}})))
    lines = [line for text in files.values() for line in text.splitlines() if line.startswith("ExecStart=")]
    commands = [started(shlex.split(line.removeprefix("ExecStart="))) for line in lines]
    assert [dict(pairwise(words))["--device"] for words in commands] == [f"cuda:{number}" for number in devices]
    assert {tuple(words[:4]) for words in commands} == {(sys.executable, "-P", "-m", "dspark.cli")}


def commands(cluster, count):
    layout = ClusterLayout(
        cluster, {"local": HostSite("127.0.0.1", "/state", gpus=count)}, fixed_ports(cluster.replicas)
    )
    return [layout.command(replica, 0) for replica in cluster.replicas]


def test_replicas_share_out_the_gpus_that_the_file_shows_them(user):
    pool = {"replicas": 3, "env": {nvidia.VISIBLE: "2,3"}}
    found = commands(read(user.write(device="cuda", workers={"pool": pool})), 4)
    assert [dict(pairwise(one.argv))["--device"] for one in found] == ["cuda:0", "cuda:0", "cuda:1", "cuda:0"]


def test_replicas_of_vllm_begin_at_their_own_gpus(user, cards, started):
    cards(9, 9, 9, 9)
    firsts = []
    for command in commands(
        read(user.write(device="cuda", groups={"g": {"engine": "vllm", "ranks": 2, "replicas": 2}})), 4
    ):
        os.environ.update(command.env)
        started(command.argv)
        firsts.append(nvidia.visible()[:2])
    assert firsts == [["0", "1"], ["2", "3"]]


def facts_of(cluster):
    questions = {name: Preflight(cluster, {})._build_questions(one, "local") for name, one in cluster.services.items()}
    return json.loads(json.dumps(inspection.inspect(questions, "salt", gpus=True)))


def weigh(monkeypatch, size):
    """Every model and drafter."""
    monkeypatch.setattr(inspection, "_bytes_on_gpu", lambda directory: size)
    for kind in (ModelEngine, CheckpointSpec):
        monkeypatch.setattr(kind, "footprint", lambda *_: Footprint(max_context=1, weight_bytes=size))


SECOND = {"env": {nvidia.VISIBLE: "GPU-1a"}}


@pytest.mark.parametrize(
    ("free", "group", "verdicts"),
    [
        ([17000], {}, ["ok"]),
        ([16000], {}, ["FAIL"]),
        ([9000, 9000], {"ranks": 2}, ["ok", "ok"]),
        ([9000], {"ranks": 2}, ["FAIL", "FAIL"]),
        ([17000], {"replicas": 2}, ["FAIL"]),
        ([17000, 17000], {"replicas": 2}, ["ok", "ok"]),
        ([17000, 9000], {"device": "cuda:1"}, ["FAIL"]),
        ([17000], {"device": "cuda:1"}, ["FAIL"]),
        ([17000, 9000], SECOND, ["FAIL"]),
        ([9000, (40000, 48000)], {}, ["warn"]),
        ([9000], {"engine": "vllm"}, ["FAIL"]),
        ([9000], {"engine": "vllm", "args": ["--quantization", "fp8"]}, ["ok"]),
    ],
)
def test_preflight_weighs_the_model_against_its_gpus(user, cards, monkeypatch, free, group, verdicts):
    cards(*free)
    weigh(monkeypatch, 16 * GIB)
    cluster = read(user.write(device="cuda", groups={"main": group}))
    found = [one for one in resources.findings(ClusterLayout(cluster), "local", facts_of(cluster)) if one[0] == "gpus"]
    assert [verdict for *_, verdict in found] == verdicts, found


def test_weights_on_a_gpu_without_memory_of_its_own_count_as_the_hosts(user, cards, monkeypatch):
    cards(("[N/A]", "[N/A]"))
    weigh(monkeypatch, 16 * GIB)
    cluster = read(user.write(device="cuda", workers={"pool": {}}))
    found = resources.findings(ClusterLayout(cluster), "local", facts_of(cluster) | {"memory": 20 * GIB})
    assert list(found) == [("memory", "20.0 GiB available, weights take at least 32.0", "FAIL")]


def test_weights_are_counted_in_the_16_bits_of_a_gpu(user):
    demands = {"options": {"device": "cuda", "dtype": "bf16"}}
    for name in (str(user.pair.target), "embedded"):
        numbers = sum(one.numel() for _, one in read_weights(open_target(name)))
        assert inspection._inspect_target(name, "spark", 1, False, demands)["gpu_bytes"] == pytest.approx(
            2 * numbers, rel=0.02
        )


@pytest.mark.parametrize(
    ("line", "folder", "name"), [("0::", "", "memory.max"), ("4:memory:", "memory", "memory.limit_in_bytes")]
)
def test_a_jobs_limit_of_memory_is_seen(tmp_path, line, folder, name):
    (tmp_path / "own").write_text(f"3:cpu:/other\n{line}/job/step\n")
    (job := tmp_path / folder / "job").joinpath("step").mkdir(parents=True)
    (job / name).write_text("4096\n")
    (job / "step" / name).write_text("max\n")
    assert memory_limits(tmp_path / "own", tmp_path) == [4096]


@pytest.mark.parametrize(("limit", "has_card", "lines"), [(8 << 20, True, 1), (None, True, 0), (8 << 20, False, 0)])
def test_a_rank_on_rdma_names_a_low_memlock(tmp_path, monkeypatch, caplog, limit, has_card, lines):
    monkeypatch.setattr(memlock, "limit_bytes", lambda: limit)
    if has_card:
        (tmp_path / "mlx5_0").mkdir()
    rank_process.warn_of_memlock(tmp_path)
    assert caplog.text.count("memlock is 8192 KiB") == lines
