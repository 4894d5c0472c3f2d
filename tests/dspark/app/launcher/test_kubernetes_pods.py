"""What the containers of the manifests would run, once the kubelet has expanded their commands and variables."""

import os
import re
import shutil
import subprocess
from itertools import pairwise

import pytest

from dspark.app.launcher.kubernetes import manifests, workloads
from tests.dspark.app.launcher.conftest import EXAMPLES, read

pytestmark = pytest.mark.system

ODD_TEXT = "a$$b $(POD_IP) $$(POD_IP) $(UNKNOWN) $"


def make_workloads(user, kind="LeaderWorkerSet", **fields):
    settings = {"image": "ours", "kind": kind}
    fields |= {"secrets": {"secret_file": "/s"}, "no_api_key": True}
    cluster = read(user.write(backend="kubernetes", kubernetes=settings, **fields))
    return {one.body["metadata"]["name"]: one for one in workloads.among(manifests.objects(cluster))}


def expand(text, variables):
    """Follow Kubernetes' rule: `$$` becomes `$`, and `$(NAME)` its value if it has one."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables.get(match[1], match[0]) if match[1] else "$", text)


def start(workload, replica_index=0):
    """Return the arguments and variables that Python gets in the first pod of a replica."""
    is_leader_worker_set = workload.kind == "LeaderWorkerSet"
    fields = {
        "status.podIP": "10.88.0.1",
        f"metadata.labels['{manifests.POD_INDEX}']": "0" if is_leader_worker_set else str(replica_index),
        f"metadata.labels['{manifests.GROUP_INDEX}']": str(replica_index) if is_leader_worker_set else "",
        f"metadata.labels['{manifests.WORKER_INDEX}']": "0" if is_leader_worker_set else "",
    }
    variables = {"LWS_LEADER_ADDRESS": "leader"}
    for one in workload.container["env"]:
        if "secretKeyRef" in one.get("valueFrom", ()):
            continue
        is_text = "value" in one
        value = expand(one["value"], variables) if is_text else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[one["name"]] = value
    words = [expand(word, variables) for word in workload.container["command"]]
    python = words.index("python3")
    words[python : python + 1] = ["printf", r"%s\0"]
    output = subprocess.check_output(words, env=variables | {"PATH": os.environ["PATH"]}, text=True)
    return output.split("\0")[:-1], variables


def answers_folder(workload, replica_index=0):
    words, _ = start(workload, replica_index)
    return dict(pairwise(words))["--answers-folder"]  # as in the command, the last value counts


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(("replicas", "first"), [(1, "main"), (2, "main-0")])
def test_each_replica_has_its_own_answers_and_the_first_keeps_its_folder(user, ranks, replicas, first):
    group = {"ranks": ranks, "replicas": replicas, "answers_folder": f"/models/{ODD_TEXT}"}
    workload = make_workloads(user, groups={"main": group | {"speculative_config": {"method": "suffix"}}})["test-main"]
    folders = [answers_folder(workload, index) for index in (0, 1, 10)]  # an autoscaler may add replicas
    assert folders == [f"/models/{ODD_TEXT}/{name}" for name in (first, "main-1", "main-10")]


def test_replicas_in_stateful_sets_of_their_own_have_their_own_answers(user):
    group = {"ranks": 2, "replicas": 2, "answers_folder": "/a", "speculative_config": {"method": "suffix"}}
    found = make_workloads(user, "StatefulSet", groups={"main": group})
    assert list(map(answers_folder, found.values())) == ["/a/main-0", "/a/main-1"]


@pytest.mark.parametrize("engine", ["dspark", "vllm"])
def test_the_users_dollars_stay_text(user, engine):
    group = {"engine": engine, "ranks": 2, "served_model_name": ODD_TEXT, "env": {"ODD": ODD_TEXT}}
    words, variables = start(make_workloads(user, groups={"main": group})["test-main"])
    options = dict(pairwise(words))
    assert options["--served-model-name"] == variables["ODD"] == ODD_TEXT
    assert (options["--node-rank"], options["--master-addr"]) == ("0", "leader")
    assert variables.get("VLLM_HOST_IP") == ("10.88.0.1" if engine == "vllm" else None)


@pytest.mark.parametrize(
    ("group", "rank", "passed", "waits_s"),
    [
        ({}, "0", ["600"], 10),
        ({"replicas": 2}, "1", ["600"], 10),
        ({"args": ["--shutdown-timeout", "0"]}, "0", ["0"], 610),
        ({"ranks": ["a", "b"]}, "0", ["600"], 10),
        ({"ranks": ["a", "b"]}, "1", ["600"], 610),
    ],
)
def test_vllm_drains_if_it_can_and_its_pod_waits_otherwise(user, group, rank, passed, waits_s):
    groups = {"main": {"engine": "vllm", **group}}
    workload = make_workloads(user, groups=groups, deadlines={"stop_s": 600}, private_network=True)["test-main"]
    words, _ = start(workload)
    assert [value for flag, value in pairwise(words) if flag == "--shutdown-timeout"] == passed
    hook = workload.container["lifecycle"]["preStop"]["exec"]["command"]
    script = hook[-1] if hook[0] == "sh" else " ".join(hook)
    sleeps = subprocess.check_output(["sh", "-c", f"DSPARK_RANK={rank}; sleep() {{ echo $1; }}; {script}"], text=True)
    assert sum(map(int, sleeps.split())) == waits_s


@pytest.mark.parametrize(
    ("resources", "requests"),
    [
        ({}, {"cpu": "100m", "memory": "384Mi"}),
        ({"requests": {"cpu": 2}}, {"cpu": 2, "memory": "384Mi"}),
        ({"limits": {"memory": "128Mi"}}, {"cpu": "100m"}),  # a request above its limit would be invalid
    ],
)
def test_the_router_requests_what_the_file_leaves_open(user, resources, requests):
    router = make_workloads(user, router={"port": 8000, "pod": {"resources": resources}})["test-router"]
    assert router.container["resources"]["requests"] == requests


def test_the_copier_of_keys_satisfies_a_quota_and_takes_no_device(user):
    resources = {"requests": {"cpu": 2, "nvidia.com/gpu": 1}, "limits": {"memory": "9Gi"}}
    found = make_workloads(
        user, device="cuda", groups={"main": {"pod": {"resources": resources}}}, workers={"pool": {}}
    )
    (copier,) = found["test-main"].leader_template["spec"]["initContainers"]
    assert copier["resources"] == {"requests": {"cpu": 2}, "limits": {"memory": "9Gi"}}


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root and setpriv")
def test_root_without_capabilities_can_download_into_the_images_folder(tmp_path):
    """That is how a pod with `rdma` runs."""
    containerfile = (EXAMPLES.parent / "containers" / "Containerfile").read_text()
    install = re.search(r"(install -d .*) /models", containerfile)[1].replace("dspark", "1000")
    subprocess.run([*install.split(), tmp_path / "models"], check=True)
    without_capabilities = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
    subprocess.run([*without_capabilities, "mkdir", tmp_path / "models" / "huggingface"], check=True)
    assert (tmp_path / "models" / "huggingface").stat().st_uid == 0
