"""Manifests, units and the sbatch script, before judges that need no server."""

import re
import shutil
import subprocess
import sys
from copy import replace
from itertools import pairwise

import pytest
import yaml

from dspark.app.launcher import slurm
from dspark.app.launcher.kubernetes import manifests
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import EXAMPLES, read

pytestmark = pytest.mark.system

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
        if kind_ == "LeaderWorkerSet":  # its own schema is in no package: see test_kubernetes.py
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
    assert {"#SBATCH --nodes=6", "#SBATCH --gpus-per-node=8", "#SBATCH --time=24:00:00"} <= set(lines)


@pytest.mark.parametrize(
    ("options", "memory"),
    [
        ({}, ["--mem=0"]),
        ({"mem": "9G"}, ["--mem=9G"]),
        ({"mem_per_gpu": 9}, ["--mem-per-gpu=9"]),
        ({"cpus_per_task": 2}, []),
    ],
)
def test_a_whole_node_comes_with_its_memory(user, options, memory):
    script = slurm.script(read(user.write(backend="slurm", slurm=options)))
    assert [word for word in script.split() if word.startswith("--mem")] == memory


def on_slurm(user, options, **fields):
    return read(user.write(backend="slurm", slurm=options, device="cuda", secrets={"secret_file": "/s"}, **fields))


@pytest.mark.parametrize("options", [{"gpus_per_node": 4}, {"gpus_per_node": "a100:4"}, {"gres": "nic:1,gpu:h100:4"}])
def test_ranks_without_a_host_share_slurms_nodes(user, options):
    groups = {"a": {"ranks": 2, "replicas": 3}, "b": {"ranks": 6, "engine": "vllm"}, "c": {}, "d": {"ranks": ["x"]}}
    cluster = on_slurm(user, options, groups=groups, workers={"pool": {"replicas": 5}})
    assert [cluster.gpus_on(host) for host in cluster.hosts] == [4, 4, 4, 4, 2, 1]
    assert all(len(set(ranks)) == 1 for ranks in cluster.services["a"].placements)
    assert len(cluster.services["b"].replicas[0].roles) == 2
    assert not slurm.advice(cluster)


def test_a_job_that_takes_a_node_for_each_gpu_says_so(user):
    script = slurm.script(on_slurm(user, {}, groups={"a": {"ranks": 2, "replicas": 3}}))
    assert "#SBATCH --nodes=6\n#SBATCH" in script
    assert "6 ranks take a node each: give `slurm: {gpus_per_node: N}`" in script


def pods(user, settings=None, **fields):
    """The cluster, and the spec of each StatefulSet's pods by its name."""
    settings = {"image": "ours", "kind": "StatefulSet", **(settings or {})}
    cluster = read(user.write(backend="kubernetes", kubernetes=settings, secrets={"secret_file": "/s"}, **fields))
    sets = [one for one in manifests.objects(cluster) if one["kind"] == "StatefulSet"]
    return cluster, {one["metadata"]["name"]: one["spec"]["template"]["spec"] | one["spec"] for one in sets}


def test_the_grace_period_covers_the_delay_and_the_drain(user):
    groups = {"routed": {}, "direct": {}, "vllm": {"engine": "vllm"}}
    _, found = pods(user, groups=groups, workers={"pool": {}}, router={"groups": ["routed"]}, deadlines={"stop_s": 600})
    for name, delay_s, grace_s in (("routed", 35, 640), ("direct", 10, 615)):
        pod = found[f"test-{name}"]
        assert pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] == ["sleep", str(delay_s)]
        assert pod["terminationGracePeriodSeconds"] == grace_s
    assert found["test-pool"]["terminationGracePeriodSeconds"] == 605
    assert found["test-vllm"]["terminationGracePeriodSeconds"] == 615


def test_replicas_that_the_router_would_not_find_are_refused(user):
    groups = {"main": {}, "main-ready": {}}
    with pytest.raises(UserError, match="both make Service/test-main-ready"):
        pods(user, groups=groups, router={"port": 8000})


def test_keys_are_copied_by_the_user_that_reads_them(user):
    _, found = pods(user, groups={"main": {"engine": "vllm", "pod": {"image": "theirs"}}}, workers={"pool": {}})
    images = {name: [one["image"] for one in pod["initContainers"] + pod["containers"]] for name, pod in found.items()}
    assert images == {"test-main": ["theirs"] * 2, "test-pool": ["ours"] * 2}


@pytest.mark.parametrize(
    ("settings", "given", "rights"),
    [
        ({}, {}, {}),
        ({"models_claim": "m"}, {}, {"fsGroup": 1000, "fsGroupChangePolicy": "OnRootMismatch"}),
        ({"models_claim": "m"}, {"fsGroup": 7}, {"fsGroup": 7, "fsGroupChangePolicy": "OnRootMismatch"}),
        ({"rdma": "rdma/hca"}, {}, {"runAsUser": 0}),
        ({"rdma": "rdma/hca"}, {"runAsNonRoot": True}, {"runAsNonRoot": True}),
        ({"rdma": "rdma/hca"}, {"runAsUser": 5}, {"runAsUser": 5}),
    ],
)
def test_a_pod_may_write_its_models_and_lock_memory(user, settings, given, rights):
    _, found = pods(user, settings, groups={"main": {"pod": {"securityContext": given} if given else {}}})
    assert found["test-main"].get("securityContext", {}) == rights
    capabilities = found["test-main"]["containers"][0]["securityContext"]["capabilities"]
    assert capabilities == {"drop": ["ALL"]} | ({"add": ["IPC_LOCK"]} if "rdma" in settings else {})


def test_each_image_downloads_to_a_folder_of_its_own_on_the_claim():
    """Their users differ, and neither may write into the other's folders."""
    files = (EXAMPLES.parent / "containers").glob("Containerfile*")
    homes = {re.search(r"HF_HOME=(\S+)", file.read_text())[1] for file in files}
    assert len(homes) == 2
    assert all(home.startswith(manifests.MODELS_FOLDER + "/") for home in homes)


@pytest.mark.parametrize(("hosts", "count", "gpus"), [("aa", 1, 2), ("aabb", 2, 2), ("ab", 2, 1), ("aaab", 4, 1)])
def test_ranks_of_one_host_share_a_pod(user, hosts, count, gpus):
    workers = {"pool": {"hosts": list(hosts), "ranks_per_worker": len(hosts)}}
    cluster, found = pods(user, device="cuda", groups={"main": {"ranks": list(hosts)}}, workers=workers)
    assert len(found) == 2
    for pod in found.values():
        (container,) = pod["containers"]
        flags = dict(pairwise(container["command"]))
        assert (pod["replicas"], container["resources"]["limits"]["nvidia.com/gpu"]) == (count, gpus)
        assert (flags["--tensor-parallel-size"], flags.get("--nnodes", "1")) == (str(len(hosts)), str(count))
        assert (flags["--device"], flags["--step-deadline-s"]) == ("cuda", "120")
    assert sum(len(one.roles) for one in manifests.in_pods(cluster).replicas) == 2 * count  # what `status` waits for
    assert len(manifests.advice(cluster)) == (2 if hosts == "aaab" else 0)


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
