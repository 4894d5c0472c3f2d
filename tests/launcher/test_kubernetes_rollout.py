"""The decisions of a rollout in Kubernetes, without an API server. test_kubernetes.py runs whole rollouts."""

import pytest

from dspark.app.launcher import kubernetes_rollout, manifests, workloads
from dspark.app.launcher.kubernetes_rollout import NotReadyError, Progress, next_to_replace
from tests.launcher.conftest import EXAMPLES, read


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
    progress = Progress()
    for pods in (["old ready", "new loading"], ["old ready", "new ready"], ["new loading", "new ready"]):
        now_s += allowed_s
        progress.check(group, replicas(group, *pods))
    now_s += 1
    with pytest.raises(NotReadyError, match="within 1240 s: chat-main-0: loading"):
        progress.check(group, replicas(group, "new loading", "new ready"))


def test_only_failures_during_the_rollout_end_it(group):
    progress = Progress()
    for restarts in (7, 9):
        progress.check(group, replicas(group, "old ImagePullBackOff", "new crashing", restarts=restarts))
    with pytest.raises(NotReadyError, match="chat-main-1: crashing"):
        progress.check(group, replicas(group, "old ready", "new crashing", restarts=10))
    with pytest.raises(NotReadyError, match="ImagePullBackOff"):
        Progress().check(group, replicas(group, "new ImagePullBackOff"))
