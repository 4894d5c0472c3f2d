"""Manifests, units and the sbatch script, before judges that need no server."""

import shutil
import subprocess
import sys
from dataclasses import replace

import pytest
import yaml

from dspark.app.launcher import manifests, slurm
from tests.launcher.conftest import EXAMPLES, read

FLEET = EXAMPLES / "sixteen-groups.yaml"


def objects(kind):
    cluster = read(FLEET)
    text = manifests.text(replace(cluster, kubernetes=replace(cluster.kubernetes, kind=kind)))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["LeaderWorkerSet", "StatefulSet"])
def test_manifests_fit_the_schemas(kind):
    from kubernetes_validate import utils

    for (kind_, name), one in objects(kind).items():
        if kind_ == "LeaderWorkerSet":  # its own schema is in no package: see test_schedulers.py
            template = one["spec"]["leaderWorkerTemplate"]["leaderTemplate"]
            one = {"apiVersion": "v1", "kind": "PodTemplate", "template": template}
        if name[-1] not in "123456789":
            utils.validate(one, utils.latest_version(), strict=True)


def test_only_leaders_are_probed_and_get_requests():
    found = objects("LeaderWorkerSet")
    templates = found["LeaderWorkerSet", "fleet-main"]["spec"]["leaderWorkerTemplate"]
    leader, other = (templates[key]["spec"]["containers"][0] for key in ("leaderTemplate", "workerTemplate"))
    assert leader["readinessProbe"]["httpGet"]["path"] == "/ready"
    assert "livenessProbe" not in other
    assert found["Service", "fleet-main-api"]["spec"]["selector"][manifests.WORKER_INDEX] == "0"
    assert other["resources"] == {
        "limits": {"nvidia.com/gpu": 1, "rdma/hca": 1},
        "requests": {"cpu": 8, "memory": "64Gi"},
    }
    assert {"$(LWS_LEADER_ADDRESS)", "$(DSPARK_RANK)", "/run/dspark/keys/link.secret"} <= set(other["command"])
    assert "/run/dspark/secret/api-keys" in leader["command"]  # no copy: a revoked key must stop working
    lines = found["ConfigMap", "fleet-main"]["data"]["workers"].splitlines()
    assert lines[15] == "tcp://fleet-pool-15.fleet-pool:7777"


def test_ranks_of_a_stateful_set_find_their_own_leader_before_it_is_ready():
    found = objects("StatefulSet")
    spec = found["StatefulSet", "fleet-main-3"]["spec"]
    assert (spec["replicas"], spec["podManagementPolicy"]) == (2, "Parallel")
    assert "fleet-main-3-0.fleet-main" in spec["template"]["spec"]["containers"][0]["command"]
    assert found["Service", spec["serviceName"]]["spec"]["publishNotReadyAddresses"]


def test_the_sbatch_script_asks_for_what_the_roles_need():
    lines = slurm.script(read(FLEET, "slurm")).splitlines()
    assert {"#SBATCH --nodes=48", "#SBATCH --gpus-per-node=1", "#SBATCH --time=24:00:00"} <= set(lines)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_has_nothing_to_say_about_the_units(user):
    fields = yaml.safe_load((EXAMPLES / "two-sparks.yaml").read_text())
    file = user.write(**fields | {"python": sys.executable, "env": {"ODD": "it's 100%z \\ $HOME\n"}})
    user.run("launch", file, "--systemd", user.home / "out")
    units = [*user.home.glob("out/*/etc/systemd/system/*.service"), *user.home.glob("out/desk/**/*.target")]
    assert len(units) == 4
    verdict = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True)
    assert (verdict.returncode, verdict.stdout + verdict.stderr) == (0, "")  # a misspelt key leaves the code 0
    assert "tcp://192.168.1.20:7777\n" in (user.home / "out/spark-a/etc/dspark/pair/main.workers").read_text()
