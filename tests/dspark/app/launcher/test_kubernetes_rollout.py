"""The decisions of a rollout in Kubernetes, without an API server. test_kubernetes.py runs whole rollouts."""

import copy
from copy import replace
from types import SimpleNamespace

import pytest

from dspark.app.launcher.kubernetes import manifests, workloads
from dspark.app.launcher.kubernetes import rollout as kubernetes_rollout
from dspark.app.launcher.kubernetes.events import find_refusals
from dspark.app.launcher.kubernetes.objects import is_owned
from dspark.app.launcher.kubernetes.rollout import NotReadyError, RolloutProgress, next_to_replace
from tests.dspark.app.launcher.conftest import EXAMPLES, read

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def group():
    return workloads.among(manifests.objects(read(EXAMPLES / "autoscaled.yaml")))[0].with_stamp("new")


def replicas(group, *descriptions, restarts=0):
    """Return a replica for each description, which is the stamp and the state of its pod."""
    pods = []
    for index, description in enumerate(descriptions):
        stamp, state = description.split()
        pod = group.with_stamp(stamp).leader_template
        pod["metadata"] |= {"name": f"chat-main-{index}", "uid": f"{stamp}{index}"}
        if state == "draining":
            pod["metadata"]["deletionTimestamp"] = "soon"
        pod["status"] = {
            "conditions": [{"type": "Ready", "status": str(state in ("ready", "draining"))}],
            "containerStatuses": [{"restartCount": restarts, "state": {"waiting": {"reason": state}}}],
        }
        pods.append(pod)
    return group.replicas(pods)


@pytest.mark.parametrize(
    ("pods", "indices"),
    [
        (["old ready", "old ready"], [1]),
        (["old ready", "old draining"], [1]),
        (["old ready"], []),
        (["old ready", "new loading"], []),
        (["old ready", "new ready"], [0]),
        (["old crashing", "old ready"], [0]),
        (["old crashing", "old crashing"], [0, 1]),
    ],
)
def test_a_ready_replica_stops_only_while_all_are_ready(group, pods, indices):
    assert [replica.index for replica in next_to_replace(replicas(group, *pods), 2)] == indices


def test_each_replica_gets_the_time_to_drain_and_to_load(group, monkeypatch):
    now_s = 0
    monkeypatch.setattr(kubernetes_rollout, "monotonic", lambda: now_s)
    allowed_s = 340 + 900
    progress = RolloutProgress()
    for pods in (["old ready", "new loading"], ["old ready", "new ready"], ["new loading", "new ready"]):
        now_s += allowed_s
        progress.check(group, replicas(group, *pods))
    now_s += 1
    with pytest.raises(NotReadyError, match="within 1240 s: chat-main-0: loading"):
        progress.check(group, replicas(group, "new loading", "new ready"))


def test_only_failures_during_the_rollout_end_it(group):
    progress = RolloutProgress()
    for restarts in (7, 9):
        progress.check(group, replicas(group, "old ImagePullBackOff", "new crashing", restarts=restarts))
    with pytest.raises(NotReadyError, match="chat-main-1: crashing"):
        progress.check(group, replicas(group, "old ready", "new crashing", restarts=10))
    with pytest.raises(NotReadyError, match="ImagePullBackOff"):
        RolloutProgress().check(group, replicas(group, "new ImagePullBackOff"))


@pytest.fixture(scope="module")
def fleet():
    return read(EXAMPLES / "sixteen-groups.yaml")


@pytest.fixture
def leader_worker_set(fleet):
    return next(one for one in workloads.among(manifests.objects(fleet)) if one.kind == "LeaderWorkerSet")


def ranks(leader_worker_set, generation, *container_statuses):
    """Return the first replica of a set, whose pods have been created for the `generation`-th time."""
    pods = []
    for rank, container in enumerate(container_statuses):
        pod = copy.deepcopy(leader_worker_set.leader_template)
        pod["metadata"] |= {"name": f"rank-{rank}", "uid": f"{generation}-{rank}"}
        pod["metadata"]["labels"] |= {manifests.GROUP_INDEX: "0", manifests.WORKER_INDEX: str(rank)}
        pods.append(pod | {"status": {"containerStatuses": [{"restartCount": 0} | container]}})
    return leader_worker_set.replicas(pods)


@pytest.mark.parametrize(
    ("end", "cause"),
    [({"message": "dspark: out of memory"}, "out of memory"), ({"reason": "OOMKilled"}, "OOMKilled, exit code 137")],
)
def test_recreated_pods_count_as_restarts_and_their_error_is_kept(leader_worker_set, end, cause):
    crashed = {"restartCount": 1, "lastState": {"terminated": {"exitCode": 137} | end}}
    stopped = {"state": {"terminated": {"exitCode": 143, "message": "stopping"}}}
    progress = RolloutProgress()
    for generation in range(3):
        for containers in (({}, {}), (stopped, crashed), (stopped,)):
            progress.check(leader_worker_set, ranks(leader_worker_set, generation, *containers))
    with pytest.raises(NotReadyError, match=f"recreated 3 times: .*{cause}"):
        progress.check(leader_worker_set, ranks(leader_worker_set, 3, {}, {}))


def test_only_the_events_of_a_leader_worker_sets_own_stateful_sets_count(leader_worker_set):
    def refusals(name, time):
        subject = {"kind": "StatefulSet", "name": name, "uid": "other"}
        event = {"involvedObject": subject, "lastTimestamp": f"2027-01-01T{time}:00Z", "message": "exceeded\nquota"}
        return find_refusals(SimpleNamespace(get=lambda *words: {"event": event}), [leader_worker_set], [])

    leader_worker_set.body["metadata"] |= {"uid": "own", "creationTimestamp": "2027-01-01T12:00:00Z"}
    expected = ["LeaderWorkerSet/fleet-main cannot create a pod: exceeded quota"]
    assert refusals("fleet-main", "12:01") == refusals("fleet-main-3", "12:01") == expected
    assert refusals("fleet-main", "11:59") == refusals("fleet-main-spare", "12:01") == []


@pytest.mark.parametrize("example", ["sixteen-groups.yaml", "autoscaled.yaml"])
@pytest.mark.parametrize("kind", ["LeaderWorkerSet", "StatefulSet"])
def test_a_cluster_owns_all_its_manifests_but_no_copy_of_them(example, kind):
    cluster = read(EXAMPLES / example)
    for one in manifests.objects(replace(cluster, kubernetes=replace(cluster.kubernetes, kind=kind))):
        assert is_owned(one, cluster.name), manifests.name_of(one)
        assert not is_owned(one, "other")
        name = one["metadata"]["name"]
        for change in ({"name": f"{name}-public"}, {"labels": {}}, {"ownerReferences": [{"controller": True}]}):
            assert not is_owned(one | {"metadata": one["metadata"] | change}, cluster.name)
