"""Replicas on one host divide its cores and RAM."""

from types import SimpleNamespace

import psutil
import pytest

from dspark.app.launcher import systemd
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, fixed_ports
from dspark.app.serving import cores, host_share
from dspark.errors import UserError
from dspark.models.engines.footprint import Footprint
from dspark.process.hardware import topology
from dspark.process.memory import host_memory
from tests.dspark.app.launcher.conftest import read

pytestmark = pytest.mark.system

GIB = 1 << 30


def commands(user, text):
    (user.home / "shared.yaml").write_text(f"target: model\nsecrets: {{secret_file: secret}}\n{text}")
    cluster = read(user.home / "shared.yaml")
    layout = ClusterLayout(
        cluster, dict.fromkeys(cluster.hosts, HostSite("::1", "/", cores=12)), fixed_ports(cluster.replicas)
    )
    return {replica.name: layout.command(replica, 0) for replica in cluster.replicas}


@pytest.mark.parametrize(("backend", "counts"), [("ssh", ["2", "2", None, None]), ("local", ["3", "3", "3", None])])
def test_groups_are_counted_by_machine_and_apart_from_workers(user, backend, counts):
    groups = "groups: {x: {ranks: [a], replicas: 2}, y: {ranks: [b], port: 0}}\nworkers: {pool: {hosts: [a]}}"
    made = commands(user, f"backend: {backend}\n{groups}")
    assert [command.env.get(host_share.VARIABLE) for command in made.values()] == counts


@pytest.mark.parametrize(("setting", "threads"), [("", "2"), ("threads: 5", "5")])
def test_ranks_divide_their_replicas_cores(user, setting, threads):
    words = commands(user, f"groups: {{x: {{ranks: 2, replicas: 3}}}}\n{setting}")["x-0"].argv
    assert words[words.index("--threads") + 1] == threads


def test_units_divide_their_host_too(user):
    files = systemd.files(read(user.write(groups={"main": {"replicas": 6}})))
    assert sum(f"Environment={host_share.VARIABLE}=6\n" in text for text in files.values()) == 6


def test_units_count_only_their_own_host_whatever_the_files_backend(user):
    hosts = {"a": {"address": "10.0.0.1"}, "b": {"address": "10.0.0.2"}}
    groups = {"x": {"ranks": ["a"], "replicas": 2}, "y": {"ranks": ["b"], "port": 8100}}
    files = systemd.files(read(user.write(backend="local", hosts=hosts, groups=groups)))
    shares = [(path[0], line) for path, text in files.items() for line in text.split() if host_share.VARIABLE in line]
    assert shares == [("a", f"Environment={host_share.VARIABLE}=2")] * 2


def test_the_users_threads_are_not_divided(monkeypatch):
    monkeypatch.setattr(topology, "default_threads", lambda: 12)
    shared = {host_share.VARIABLE: "5"}
    assert cores.choose(None, shared).threads == 2
    assert cores.choose(7, shared).threads == cores.choose(None, shared | {"OMP_NUM_THREADS": "7"}).threads == 7


@pytest.mark.parametrize(
    ("weight_gib", "needed_gib", "planned_gib"),
    [(1, 0, 4), (12, 0, 14), (1, 10, 20)],
    ids=["equal parts", "the one large model", "explicit settings"],
)
def test_a_replica_plans_for_its_part_of_the_ram(monkeypatch, capsys, weight_gib, needed_gib, planned_gib):
    def make_plan():
        if host_memory.free_bytes() < needed_gib * GIB:
            raise UserError("it does not fit")
        return host_memory.free_bytes()

    monkeypatch.setenv(host_share.VARIABLE, "6")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=24 * GIB, available=20 * GIB))
    monkeypatch.setattr(host_memory, "memory_limits", list)
    engine = SimpleNamespace(footprint=lambda: Footprint(max_context=1, weight_bytes=weight_gib * GIB))
    assert host_share.plan_within_share(make_plan, engine) == planned_gib * GIB
    assert ("warning" in capsys.readouterr().out) == bool(needed_gib)
