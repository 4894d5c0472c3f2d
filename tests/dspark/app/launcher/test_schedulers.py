"""Real Slurm and Ray, each inside network namespaces; skipped where not installed."""

import importlib.util
import sys
import tempfile

import pytest

from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, complete, gone
from tests.dspark.app.launcher.hosts import need
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow


def serves_and_recovers(user, host, **fields):
    user.prefix = host.prefix
    fields |= {"router": {}, "workers": {"pool": {"hosts": ["y"]}}, "no_api_key": True}
    groups = {"main": {"ranks": ["x", "y"]}}
    launcher = user.launch("--detach", groups=groups, **fields)
    assert launcher.wait() == 0
    url = user.record()["endpoint"]
    text = host.submit(complete, url).result()

    scale_up = ("apply", user.write(groups=groups | {"more": {"ranks": ["z"]}}, **fields))
    if fields["backend"] == "slurm":
        with pytest.raises(UserError, match="no spare node for z"):
            user.run(*scale_up)
        user.write(groups=groups | {"more": {"ranks": ["y"]}}, **fields)
    user.run(*scale_up)
    added = user.process("more")
    assert [host.submit(complete, url).result() for _ in range(2)] == [text] * 2
    user.run("apply", user.write(groups=groups, **fields))
    assert gone([added])

    user.process("main.rank1").kill()
    user.await_restart(1)
    user.await_pool(1)
    assert host.submit(complete, user.replica()["address"]).result() == text
    ours = [user.process(role) for role in ("main.rank0", "main.rank1", "pool-0", "router")]
    dspark = f"{sys.executable} -m dspark.cli"
    # `status` exits with 1 until the router's next probe has found the restarted group.
    await_health = f"timeout {PATIENCE_S} sh -c 'until {dspark} status; do sleep 0.5; done'"
    print(user.output(), host.sh(f"{await_health}; {dspark} stop"))
    assert gone(ours)


def test_slurm(user, network, monkeypatch):
    need("slurmctld", "slurmd", "sbatch", "munged")
    home, a, b = user.home, network.add("a"), network.add("b")
    settings = [
        "ClusterName=test",
        "SlurmctldHost=a(10.77.0.1)",
        "SlurmUser=root",
        "ProctrackType=proctrack/linuxproc",
        "TaskPlugin=task/none",
        "StateSaveLocation=/run/state",
        "SlurmdSpoolDir=/run/spool",
        "MessageTimeout=60",
    ]
    nodes = ["NodeName=a NodeAddr=10.77.0.1", "NodeName=b NodeAddr=10.77.0.2", "PartitionName=all Nodes=a,b", ""]
    (home / "slurm.conf").write_text("\n".join(settings + nodes))
    monkeypatch.setenv("SLURM_CONF", str(home / "slurm.conf"))
    a.sh(f"mungekey --keyfile={home}/munge.key")
    for host in (a, b):
        host.sh("mkdir /run/munge /run/state /run/spool")
        host.serve(f"munged --foreground --force --key-file={home}/munge.key --seed-file=/run/munge/seed")
        wait_until(lambda host=host: "socket" in host.sh("ls /run/munge"), PATIENCE_S)
    a.serve("slurmctld -D", 6817)
    for host in (a, b):
        host.serve("slurmd -D", 6818)
    serves_and_recovers(user, a, backend="slurm", network="10.77.0.0/24", slurm={"partition": "all", "time": 20})
    wait_until(lambda: not a.sh("squeue --noheader"), PATIENCE_S)


@pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="needs ray")
def test_ray(user, network, monkeypatch):
    host = network.add("a")
    # Without this file Ray asks the clouds' metadata services where it runs, even with usage statistics off.
    (user.home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    monkeypatch.setenv("HOME", str(user.home))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # loopback, and no look for a route to the internet
    host.sh(f"{sys.executable} -m ray.scripts.scripts get-auth-token --generate")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short:  # Ray's sockets need a short path
        host.serve(
            f"{sys.executable} -m ray.scripts.scripts start --head --block --node-ip-address=127.0.0.1 --num-cpus=4 "
            f"--num-gpus=0 --include-dashboard=false --disable-usage-stats --object-store-memory=100000000 "
            f"--temp-dir={short}",
            6379,
        )
        wait_until(lambda: "runtime started" in (user.home / "a-0.out").read_text(), PATIENCE_S)
        ray = {"address": "127.0.0.1:6379"}
        serves_and_recovers(user, host, backend="ray", ray=ray, network="10.77.0.0/24")
        greedy = user.write(backend="ray", ray=ray | {"cpus": 9}, deadlines=PATIENT | {"join_s": 2})
        assert user.start(greedy).wait() == 1
        assert "9 CPU asked" in user.output()
