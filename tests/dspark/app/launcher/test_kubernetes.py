"""The launcher against a real API server and controller manager, in a network namespace with no way out.

They need root, and conda-forge's `kubernetes-server`, `kubernetes-client` and `etcd` on the PATH. LWS_CRD names the
file of the LeaderWorkerSet's CustomResourceDefinition.
"""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
import yaml

from dspark.app.launcher.kubernetes import lease as kubernetes_lease
from dspark.app.launcher.kubernetes import rollout as kubernetes_rollout
from dspark.app.launcher.kubernetes import verbs as kubernetes
from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.errors import UserError
from tests.dspark.app.launcher import control_plane
from tests.dspark.app.launcher.conftest import EXAMPLES, PATIENCE_S
from tests.dspark.app.launcher.control_plane import Kubelet, image_of, serves
from tests.dspark.app.launcher.hosts import Network
from tests.support.processes import ROOT, wait_until

pytestmark = pytest.mark.slow

KINDS = "statefulsets,deployments,services,configmaps,poddisruptionbudgets,leases,pods"
RELEASE_0_6_0 = "06ac9416"


class Operator:
    """A user of the cluster `chat`, who edits `fields` and runs commands."""

    def __init__(self, user, host, kubelet):
        self.user = user
        self.host = host
        self.kubelet = kubelet
        self.groups = {"main": {"replicas": 2}}
        self.settings = {"image": "v1", "namespace": "serving", "kind": "StatefulSet"}
        self.fields = {"backend": "kubernetes", "kubernetes": self.settings, "groups": self.groups}

    def write(self):
        return self.user.write("chat", secrets={"secret_file": "/link.secret"}, **self.fields)

    def run(self, *words, status=0):
        result = self.host.submit(self.user.run, *words).result()
        print(result.output)
        assert result.exit_code == status
        return result.stdout

    def launch(self, *options):
        output = self.run("launch", self.write(), *options)
        self.forget_history()
        return output

    def apply(self, *options):
        return self.run("apply", self.write(), *options)

    @contextmanager
    def in_another_home(self, name):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(self.user.home / name))
            yield

    def get(self, what):
        return json.loads(self.host.sh(f"kubectl get {what} --output=json"))["items"]

    def images(self):
        return {pod["metadata"]["name"]: image_of(pod) for pod in self.get("pods") if serves(pod)}

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.get("pods")}

    def specs(self):
        return {one["metadata"]["uid"]: one.get("spec") or one["data"] for one in self.get(KINDS)}

    def forget_history(self):
        looks = len(self.kubelet.history)
        wait_until(
            lambda: len(self.kubelet.history) > looks, PATIENCE_S
        )  # the look in progress may be older than this call
        self.kubelet.history.clear()

    def max_replicas_down(self, *replicas):
        """Return how many replicas were down together. Each is given as the names of its pods."""
        pods = [{f"chat-{name}" for name in replica.split()} for replica in replicas]
        return max(sum(not names <= serving for names in pods) for serving in list(self.kubelet.history))


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    home = tmp_path_factory.mktemp("kubernetes")
    with pytest.MonkeyPatch.context() as patch, closing(Network(home)) as network:
        patch.setenv("KUBECONFIG", str(home / "kubeconfig"))
        patch.setenv("KUBECACHEDIR", str(home / "cache"))
        patch.setattr(kubernetes_rollout, "POLL_S", 0.5)
        patch.setattr(kubernetes, "POLL_S", 0.5)
        host = network.add("a")
        control_plane.start(host)
        host.sh("kubectl create secret generic chat")
        yield host


@pytest.fixture
def operator(user, host):
    with closing(Kubelet(host)) as kubelet:
        operator = Operator(user, host, kubelet)
        yield operator
        operator.run("stop")
        wait_until(lambda: not operator.get(KINDS), 60)


def test_an_upgrade_and_a_restart_stop_one_replica_at_a_time(operator):
    operator.groups["wide"] = {"replicas": 2, "ranks": 2}
    operator.fields |= {"router": {"port": 9000}, "workers": {"pool": {}}}
    assert "ready: http://chat-router.serving.svc:9000\n" in operator.launch()
    assert "8 of 8 pods ready\nendpoint: http://chat-router.serving.svc:9000" in operator.run("status")

    def discovered():
        slices = operator.get("endpointslices -l 'kubernetes.io/service-name in (chat-main-ready,chat-wide-ready)'")
        return {endpoint["targetRef"]["name"] for one in slices for endpoint in one["endpoints"] or ()}

    wait_until(lambda: discovered() == {"chat-main-0", "chat-main-1", "chat-wide-0-0", "chat-wide-1-0"}, PATIENCE_S)
    operator.settings["image"] = "v2"
    operator.apply()
    assert list(operator.images().values()) == ["v2"] * 8

    before = operator.pod_ids()
    operator.run("restart", "wide")
    assert len(operator.pod_ids() - before) == 4
    operator.run("status")
    assert operator.max_replicas_down("main-0", "main-1", "wide-0-0 wide-0-1", "wide-1-0 wide-1-1", "pool-0") == 1
    assert all(any("router" in name for name in serving) for serving in operator.kubelet.history)
    assert "nothing to change" in operator.apply()


def test_scaling_leaves_the_other_pods_running(operator):
    operator.groups["wide"] = {"ranks": 2}
    operator.fields["workers"] = {"pool": {}}
    operator.launch()
    before = operator.pod_ids()
    operator.groups["main"]["replicas"] = 3
    operator.groups["wide"]["replicas"] = 2
    operator.fields["workers"]["pool"]["replicas"] = 2
    assert "scale StatefulSet/chat-main from 2 to 3" in operator.apply()
    assert before < operator.pod_ids()
    assert len(operator.images()) == 9
    assert all("chat-pool-1" in one["data"]["workers"] for one in operator.get("configmaps"))

    operator.groups["main"] = {"replicas": 1, "pod": {"image": "v2"}}
    del operator.groups["wide"]
    operator.apply()
    assert operator.images() == {"chat-main-0": "v2", "chat-pool-0": "v1", "chat-pool-1": "v1"}
    assert len(operator.pod_ids()) == 3
    assert operator.max_replicas_down("main-0", "main-1") == 1


def test_a_dry_run_or_an_invalid_file_changes_nothing(operator):
    operator.fields["router"] = {"port": 8000}
    operator.launch()
    before = operator.specs()
    operator.groups["main"]["slots"] = 3
    assert operator.apply("--dry-run") == "replace the pods of StatefulSet/chat-main (slots)\n"
    operator.fields["workers"] = {"pool": {}}  # a valid change, which would come first
    for section, key, value, message in [
        (operator.groups["main"], "pod", {"dnsPolicy": 5}, "dnsPolicy"),
        (operator.groups["main"], "pod", {"nodeSelecter": {"a": "b"}}, "nodeSelecter"),
        (operator.groups["main"], "ranks", 2, "between one pod and several"),
        (operator.groups["main"], "port", 8001, "behind the router"),
        (operator.settings, "secret", "absent", 'secrets "absent" not found'),
        (operator.settings, "namespace", "default", "runs in the namespace serving"),
    ]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(section, key, value)
            with pytest.raises(UserError, match=message):
                operator.apply()
    assert operator.specs() == before


def test_the_users_own_budgets_and_router_are_left_alone(operator):
    operator.host.sh(
        "kubectl create pdb chat-main --selector=a=b --min-available=1;"
        "kubectl create pdb theirs --selector=app.kubernetes.io/component=pool --min-available=1;"
        "kubectl create service clusterip chat-router --tcp=80"
    )
    before = operator.specs()
    try:
        operator.fields["workers"] = {"pool": {}}
        assert operator.launch().count("keeping your PodDisruptionBudget") == 2
        assert len(operator.get("poddisruptionbudgets")) == 2
        operator.fields["router"] = {"port": 8000}
        with pytest.raises(UserError, match="dspark has not made it"):
            operator.apply()
        operator.run("stop")
        assert operator.specs() == before
    finally:
        operator.host.sh("kubectl delete pdb/chat-main pdb/theirs service/chat-router")


def test_an_operator_with_another_home_changes_the_cluster_by_a_rollout(operator):
    operator.groups["spare"] = {}
    operator.launch()
    file = operator.write()
    with operator.in_another_home("colleague"):
        assert "3 of 3 pods ready" in operator.run("status", file)
        with pytest.raises(UserError, match="no group or pool is named absent: use main, spare"):
            operator.run("logs", "absent", "--cluster", file)
        operator.run("restart", "spare", "--cluster", file)
        with pytest.raises(UserError, match="no server or cluster runs here"):
            operator.run("stop")  # looking at a cluster must not make it the default
        del operator.groups["spare"]
        assert "remove StatefulSet/chat-spare" in operator.apply()
    assert "2 of 2 pods ready\n" in operator.run("status")

    with operator.in_another_home("job"):
        operator.settings["image"] = "v2"
        operator.run("launch", operator.write(), "--detach")
    assert operator.images() == {"chat-main-0": "v2", "chat-main-1": "v2"}
    assert operator.max_replicas_down("main-0", "main-1") == 1

    operator.host.sh("kubectl delete configmap chat-main")
    with operator.in_another_home("third"):
        assert "restores the missing ConfigMap/chat-main" in operator.run("status", file, status=1)
        (file.parent / "elsewhere").mkdir()
        namesake = file.parent / "elsewhere" / file.name
        namesake.write_text(file.read_text())
        for command in ("apply", "launch", "stop"):
            with pytest.raises(UserError, match="add `name: chat`"):
                operator.run(command, namesake)
        operator.run("stop", file)
    assert not operator.get(KINDS)
    assert "stopped" in operator.run("status", status=1)


def test_routers_scale_and_roll_out_and_their_secret_is_made_once(operator):
    def secret():
        return operator.host.sh("kubectl get secret chat-generated-keys --ignore-not-found --output=jsonpath={.data}")

    def routers(names):
        return [name for name in names if "router" in name]

    operator.fields["router"] = {"port": 8000, "replicas": 3}
    operator.launch()
    first_secret = secret()
    assert "router-secret" in first_secret
    assert "nothing to change" in operator.apply()
    operator.fields["router"] |= {"replicas": 2, "access_log": True}
    operator.apply()
    assert len(routers(operator.images())) == 2
    assert min(len(routers(serving)) for serving in list(operator.kubelet.history)) >= 2
    assert "chat-router" in [budget["metadata"]["name"] for budget in operator.get("poddisruptionbudgets")]
    assert secret() == first_secret
    operator.groups["main"]["served_model_name"] = "another"
    with pytest.raises(UserError, match="the model's name would change"):
        operator.apply()
    operator.run("stop")
    assert secret() == first_secret  # clients keep their API key over launches


def test_a_foreign_object_is_neither_taken_over_nor_deleted(operator):
    def foreign_specs():
        found = operator.get("configmap/chat-main service/public")
        return {one["metadata"]["uid"]: one.get("spec") or one["data"] for one in found}

    create = "kubectl create configmap chat-main --from-literal=settings=precious"
    operator.groups["main"]["replicas"] = 1
    operator.host.sh(create)
    try:
        with pytest.raises(UserError, match="ConfigMap/chat-main exists, and dspark has not made it"):
            operator.launch()
        assert len(operator.get(KINDS)) == 1
        operator.host.sh("kubectl delete configmap chat-main")
        operator.launch()
        operator.host.sh("kubectl expose service chat-main-api --name=public")  # it copies the labels
        assert "nothing to change" in operator.apply()
        operator.host.sh(f"kubectl delete configmap chat-main; {create}")
        before = foreign_specs()
        with pytest.raises(UserError, match="ConfigMap/chat-main exists"):
            operator.apply()
        operator.run("stop")
        assert operator.specs() == before
    finally:
        operator.host.sh("kubectl delete --ignore-not-found configmap/chat-main service/public")


def test_a_lease_keeps_others_out_until_its_holder_dies(operator, monkeypatch):
    operator.groups["main"]["replicas"] = 1
    operator.launch("--detach")
    kubectl = Kubectl(["kubectl", "--context", "admin", "--namespace", "serving"])
    monkeypatch.setattr(kubernetes_lease, "RENEWAL_INTERVAL_S", 1)

    def compete_with_a_live_holder():
        with kubernetes_lease.ClusterLease(kubectl, "chat", "restart").held():
            for command in ("apply", "stop"):
                with pytest.raises(UserError, match=r"`dspark restart` of \S+ on .* has been changing chat since"):
                    operator.run(command, operator.write())

    def outlive_a_suspended_holder():
        suspended = kubernetes_lease.ClusterLease(kubectl, "chat", "restart")
        with suspended.held():
            assert "taking over from `dspark restart`" in operator.apply()
            with pytest.raises(UserError, match="has lost its lock on chat"):
                suspended.confirm()

    operator.host.submit(compete_with_a_live_holder).result()
    assert not operator.get("leases")
    monkeypatch.setattr(kubernetes_lease, "RENEWAL_INTERVAL_S", 3600)
    monkeypatch.setattr(kubernetes_lease, "DURATION_S", 2)
    operator.host.submit(outlive_a_suspended_holder).result()


def test_a_restricted_namespace_admits_the_pods_or_the_launch_says_why_not(operator):
    operator.groups["main"]["replicas"] = 1
    operator.fields |= {"router": {"port": 8000}, "workers": {"pool": {}}}
    operator.host.sh("kubectl label namespace serving pod-security.kubernetes.io/enforce=restricted")
    try:
        with pytest.raises(UserError, match=r"(main|pool): its pod violates PodSecurity.*runAsNonRoot"):
            operator.launch("--preflight")
        pod = {"securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}}
        for section in (operator.groups["main"], operator.fields["workers"]["pool"], operator.fields["router"]):
            section["pod"] = pod
        operator.launch()
        classes = {pod["metadata"]["name"][:11]: pod["status"]["qosClass"] for pod in operator.get("pods")}
        assert classes == {"chat-main-0": "BestEffort", "chat-pool-0": "BestEffort", "chat-router": "Burstable"}
        assert sum("initContainers" in pod["spec"] for pod in operator.get("pods")) == 2
    finally:
        operator.host.sh("kubectl label namespace serving pod-security.kubernetes.io/enforce-")


def test_pods_that_cannot_be_created_are_reported(operator, monkeypatch):
    monkeypatch.setattr(kubernetes_rollout, "REFUSAL_S", 2)
    refused = {"priorityClassName": "absent"}
    operator.groups["main"] = {"pod": refused}
    operator.fields["router"] = {"port": 8000, "pod": refused}
    assert "cannot create a pod" in operator.run("launch", operator.write(), status=1)
    status = operator.run("status", status=1)
    for workload in ("StatefulSet/chat-main", "Deployment/chat-router"):
        assert f"{workload} cannot create a pod" in status
    assert "no PriorityClass with name absent" in status

    monkeypatch.setattr(kubernetes_rollout, "REFUSAL_S", 10)
    operator.groups["main"] = {}
    del operator.fields["router"]
    operator.apply()
    assert "cannot create" not in operator.run("status")
    operator.groups["main"] = {"pod": refused}
    with pytest.raises(UserError, match=r"runs with its old settings again.*no PriorityClass"):
        operator.apply()


def test_a_failed_rollout_is_rolled_back_and_leaves_the_service_up(operator):
    operator.groups["wide"] = {"ranks": 2}
    operator.launch()
    before = operator.images()
    # The last replica fails, so that the only one that serves has the new settings.
    operator.kubelet.crashes = lambda pod: image_of(pod) == "v2" and pod["metadata"]["name"].endswith("-0")
    operator.settings["image"] = "v2"
    operator.groups["main"]["port"] = 8001
    with pytest.raises(UserError, match=r"chat-main runs with its old settings again.*chat-main-0.*out of memory"):
        operator.apply()
    assert operator.max_replicas_down("main-0", "main-1") == 1
    assert operator.max_replicas_down("wide-0-0 wide-0-1") == 0
    operator.settings["image"] = "v1"
    del operator.groups["main"]["port"]
    assert "nothing to change" in operator.apply()

    operator.groups["wide"]["pod"] = {"image": "v2"}
    with pytest.raises(UserError, match="chat-wide-0 runs with its old settings again"):
        operator.apply()
    operator.groups["new"] = operator.groups.pop("wide")
    with pytest.raises(UserError, match="chat-new-0 was removed again"):
        operator.apply()
    assert operator.images() == before
    assert not [one for one in operator.get(KINDS) if "new" in one["metadata"]["name"]]
    operator.run("status")


def test_a_rollout_begins_with_the_broken_replica_and_resumes_after_ctrl_c(operator, monkeypatch):
    operator.launch()
    operator.kubelet.crashes = lambda pod: image_of(pod) == "v1" and pod["metadata"]["name"] == "chat-main-0"
    wait_until(lambda: "chat-main-0" not in operator.images(), PATIENCE_S)
    assert "out of memory" in operator.run("status", status=1)

    def interrupt(_seconds):
        raise KeyboardInterrupt

    operator.settings["image"] = "v2"
    with monkeypatch.context() as patch:
        patch.setattr(kubernetes_rollout, "sleep", interrupt)
        assert "`dspark apply` finishes" in operator.run("apply", operator.write(), status=130)
    assert "finish the rollout" in operator.apply()
    assert list(operator.images().values()) == ["v2"] * 2
    assert operator.max_replicas_down("main-0", "main-1") == 1


def test_the_autoscaler_keeps_its_count(operator):
    operator.groups["main"]["replicas"] = 1
    operator.launch()
    operator.host.sh(f"kubectl apply --filename={EXAMPLES}/kubernetes/autoscaler.yaml")
    try:
        wait_until(lambda: len(operator.images()) == 2, PATIENCE_S)  # its minimum, for which it needs no metric
        operator.forget_history()
        assert "nothing to change" in operator.apply()
        operator.settings["image"] = "v2"
        operator.apply()
        assert "2 of 2 pods ready" in operator.run("status")
        assert operator.max_replicas_down("main-0", "main-1") == 1
    finally:
        operator.host.sh("kubectl delete horizontalpodautoscaler chat-main")


def test_a_drain_cannot_evict_two_replicas(operator):
    def evict(name):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        path = f"{control_plane.PODS}/{name}/eviction"
        return operator.host.sh(f"echo '{eviction}' | kubectl create --raw {path} --filename=- 2>&1 || true")

    operator.groups["main"]["ranks"] = 2
    operator.launch()
    first_pods = operator.pod_ids()
    operator.kubelet.crashes = lambda pod: pod["metadata"]["uid"] not in first_pods
    wait_until(lambda: "Success" in evict("chat-main-0-1"), PATIENCE_S)
    assert "disruption budget" in evict("chat-main-1-0")


def test_a_cluster_of_the_previous_release_is_upgraded(operator, tmp_path):
    archive = subprocess.check_output(
        ["git", "archive", RELEASE_0_6_0, "dspark/*.py", "spark", "proto", "workers"], cwd=ROOT
    )
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    operator.groups["wide"] = {"ranks": 2}
    old_dspark = f"cd {tmp_path}; PYTHONPATH=.:spark:proto:workers {sys.executable} -m dspark.cli"
    operator.host.sh(f"{old_dspark} launch {operator.write()}")
    assert not operator.get("poddisruptionbudgets")
    operator.forget_history()
    operator.fields["router"] = {"port": 8000}
    with operator.in_another_home("colleague"):
        with pytest.raises(UserError, match="add `name: chat`"):
            operator.apply()
        file = operator.write()
        file.write_text(f"name: chat\n{file.read_text()}")
        operator.run("apply", file)
    assert all("lifecycle" in pod["spec"]["containers"][0] for pod in operator.get("pods"))
    assert operator.max_replicas_down("main-0", "main-1", "wide-0-0 wide-0-1") == 1
    assert "endpoint: http://chat-router" in operator.run("status")


def test_the_permissions_of_the_previous_release_suffice(operator):
    operator.host.sh(
        "kubectl create role limited --verb='*' --resource=statefulsets,services,configmaps,pods,secrets;"
        "kubectl create rolebinding limited --role=limited --user=limited"
    )
    operator.settings["context"] = "limited"
    output = operator.launch()
    assert "may not list and create PodDisruptionBudgets" in output
    assert "ask for the verbs get, create, patch, delete on leases" in output
    operator.settings["image"] = "v2"
    assert "may not list HorizontalPodAutoscalers" in operator.launch()
    assert list(operator.images().values()) == ["v2"] * 2


@pytest.mark.skipif("LWS_CRD" not in os.environ, reason="needs LWS_CRD")
def test_leader_worker_sets(operator):
    operator.settings["kind"] = "LeaderWorkerSet"
    operator.groups["main"]["ranks"] = 2
    with pytest.raises(UserError, match="kind: StatefulSet"):
        operator.launch()
    operator.host.sh("kubectl create -f $LWS_CRD; timeout 120 sh -c 'until kubectl get lws; do sleep 2; done'")
    for example in ("sixteen-groups.yaml", "autoscaled.yaml"):
        fields = yaml.safe_load((EXAMPLES / example).read_text())
        fields["kubernetes"]["secret"] = "chat"
        del fields["kubernetes"]["models_claim"]
        operator.run("launch", operator.user.write(**fields), "--preflight")

    operator.launch()
    before = operator.pod_ids()
    operator.run("restart", "main")
    assert not before & operator.pod_ids()
    assert "nothing to change" in operator.apply()
    operator.settings["image"] = "broken"
    with pytest.raises(UserError, match=r"(?s)Set/chat-main runs with its old settings again.*3 times.*out of memory"):
        operator.apply()
    assert list(operator.images().values()) == ["v1"] * 4

    operator.settings |= {"image": "v1", "kind": "StatefulSet"}
    assert "changing all objects at once" in operator.launch("--detach")
    assert not operator.get("leaderworkersets")


def test_a_namesake_file_is_noticed_in_the_launching_home_too(operator):
    operator.groups["main"]["replicas"] = 1
    operator.fields["router"] = {"port": 8000}
    operator.run("launch", operator.write(), "--detach")
    namesake = operator.user.home / "elsewhere" / "chat.yaml"
    namesake.parent.mkdir()
    namesake.write_text(operator.write().read_text())
    with pytest.raises(UserError, match="add `name: chat`"):
        operator.run("launch", namesake, "--detach")
    # As if a colleague had stopped the cluster, and launched their own file. This home's record is then outdated.
    operator.host.sh(f"kubectl annotate --overwrite services --all dspark/file={namesake}")
    with pytest.raises(UserError, match="add `name: chat`"):
        operator.run("stop", operator.write())
