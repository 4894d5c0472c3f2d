"""A real Kubernetes control plane on a `Host`, and a stand-in for the kubelet. No container ever runs."""

import json
import ssl
import threading
import time
from collections import defaultdict

import httpx

from dspark.app.launcher.kubernetes import manifests
from tests.dspark.app.launcher.hosts import need

SERVER = "https://10.77.0.1:6443"
PODS = "/api/v1/namespaces/serving/pods"
SERVICES = "/api/v1/namespaces/serving/services"
STATEFUL_SETS = "/apis/apps/v1/namespaces/serving/statefulsets"
SET_NAME = "leaderworkerset.sigs.k8s.io/name"
LEADER_WORKER_SETS = "/apis/leaderworkerset.x-k8s.io/v1/namespaces/serving/leaderworkersets"
CONTROLLERS = "statefulset,deployment,replicaset,garbagecollector,disruption,endpointslice,horizontalpodautoscaling"
TRANSITION_S = 0.7
"""How long a pod takes to start, and to drain."""


def start(host):
    """Start the control plane, and write $KUBECONFIG with the contexts `admin` and `limited`."""
    need("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
    home = host.home
    (home / "tokens").write_text("admin,admin,1,system:masters\nlimited,limited,2\n")
    host.sh(f"openssl genrsa -out {home}/accounts.key")
    host.serve("etcd --data-dir /run/etcd", 2379)
    host.serve(
        f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir={home} --advertise-address=10.77.0.1 "
        f"--service-account-key-file={home}/accounts.key --service-account-signing-key-file={home}/accounts.key "
        f"--service-account-issuer=test --token-auth-file={home}/tokens --disable-admission-plugins=ServiceAccount "
        "--authorization-mode=RBAC",
        6443,
    )
    host.sh(f"kubectl config set-cluster test --server={SERVER} --certificate-authority={home}/apiserver.crt")
    for name in ("admin", "limited"):
        host.sh(f"kubectl config set-credentials {name} --token={name}")
        host.sh(f"kubectl config set-context {name} --cluster=test --user={name} --namespace=serving")
    host.sh("kubectl config use-context admin; timeout 300 sh -c 'until kubectl get --raw /readyz; do sleep 2; done'")
    host.sh("kubectl create namespace serving")
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}}
    host.sh(f"echo '{json.dumps(node)}' | kubectl create --filename=-")
    host.serve(
        f"kube-controller-manager --kubeconfig={home}/kubeconfig --leader-elect=false --secure-port=0 "
        f"--controllers={CONTROLLERS}"
    )


def serves(pod):
    is_ready = any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", ()))
    return is_ready and not is_deleted(pod)


def image_of(pod):
    return pod["spec"]["containers"][0]["image"]


class Kubelet:
    """Binds pods to a node, reports them ready, and removes the deleted ones. It also runs the `LeaderWorkerSets`.

    A pod crashes for as long as `crashes(pod)` holds. `history` has the names of the serving pods at each look.
    """

    def __init__(self, host):
        self.crashes = lambda pod: image_of(pod) == "broken"
        self.history = []
        self._first_seen = defaultdict(time.monotonic)
        self._stopped = threading.Event()
        trusted = ssl.create_default_context(cafile=host.home / "apiserver.crt")
        trusted.verify_flags &= ~ssl.VERIFY_X509_STRICT
        headers = {"Authorization": "Bearer admin"}
        self._api = httpx.Client(base_url=SERVER, verify=trusted, headers=headers, trust_env=False, timeout=120)
        self._leader_worker_sets = LeaderWorkerSets(self._api)
        self._running = host.submit(self._run)

    def close(self):
        self._stopped.set()
        self._running.result()
        self._api.close()

    def _run(self):
        while not self._stopped.wait(0.2):
            pods = {pod["metadata"]["name"]: pod for pod in self._api.get(PODS).json()["items"]}
            self.history.append({name for name, pod in pods.items() if serves(pod)})
            for name, pod in pods.items():
                self._advance(name, pod)
            self._leader_worker_sets.reconcile(pods)

    def _advance(self, name, pod):
        uid = pod["metadata"]["uid"]
        is_due = time.monotonic() - self._first_seen[uid, is_deleted(pod)] > TRANSITION_S
        if "nodeName" not in pod["spec"]:
            self._api.post(f"{PODS}/{name}/binding", json={"metadata": {"name": name}, "target": {"name": "node"}})
        elif is_due and is_deleted(pod):
            self._api.request("DELETE", f"{PODS}/{name}", json={"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        elif is_due and (self.crashes(pod) or not serves(pod)):
            self._api.put(f"{PODS}/{name}/status", json=pod | {"status": pod["status"] | self._status(pod)})

    def _status(self, pod):
        container = {"name": "dspark", "ready": True, "restartCount": 0, "state": {"running": {}}}
        if self.crashes(pod):
            container |= {
                "ready": False,
                "restartCount": pod["status"].get("containerStatuses", [container])[0]["restartCount"] + 1,
                "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"exitCode": 2, "message": "dspark: out of memory"}},
            }
        high, low = divmod(list(self._first_seen).index((pod["metadata"]["uid"], False)), 250)
        return {
            "phase": "Running",
            "podIP": f"10.88.{high}.{low + 1}",
            "conditions": [{"type": "Ready", "status": str(container["ready"])}],
            "containerStatuses": [container],
        }


class LeaderWorkerSets:
    """A stand-in for their controller, with the policy RecreateGroupOnPodRestart.

    Like the real one, it makes a Service, a StatefulSet with a copy of the set's labels, and one for each replica's
    other ranks. But those StatefulSets stay empty, and it creates the pods itself, since no webhook labels them here.
    """

    def __init__(self, api):
        self._api = api

    def reconcile(self, pods):
        if (answer := self._api.get(LEADER_WORKER_SETS)).is_success:
            for leader_worker_set in answer.json()["items"]:
                if not is_deleted(leader_worker_set):
                    self._reconcile_set(leader_worker_set, pods)

    def _reconcile_set(self, leader_worker_set, pods):
        """Create missing pods, recreate failed replicas, and replace one outdated replica if all are ready."""
        set_name = leader_worker_set["metadata"]["name"]
        templates = leader_worker_set["spec"]["leaderWorkerTemplate"]
        leader_names = [f"{set_name}-{index}" for index in range(leader_worker_set["spec"]["replicas"])]
        suffixes = ["", *(f"-{rank}" for rank in range(1, templates["size"]))]
        names = [leader_name + suffix for leader_name in leader_names for suffix in suffixes]
        may_replace = all(name in pods and serves(pods[name]) for name in names)
        for index, leader_name in reversed(list(enumerate(leader_names))):
            leader = pods.get(leader_name)
            ranks = [pods[leader_name + suffix] for suffix in suffixes if leader_name + suffix in pods]
            if not ranks:
                self._create_replica(leader_worker_set, index)
            elif leader and not is_deleted(leader):
                annotations = templates["leaderTemplate"]["metadata"].get("annotations")
                is_outdated = leader["metadata"].get("annotations") != annotations
                has_failed = any(is_deleted(pod) or has_restarted(pod) for pod in ranks)
                if has_failed or (may_replace and is_outdated):
                    options = {"propagationPolicy": "Foreground", "preconditions": {"uid": leader["metadata"]["uid"]}}
                    self._api.request("DELETE", f"{PODS}/{leader_name}", json=options)
                    may_replace = False

    def _create_replica(self, leader_worker_set, index):
        set_name = leader_worker_set["metadata"]["name"]
        templates = leader_worker_set["spec"]["leaderWorkerTemplate"]
        own_labels = {SET_NAME: set_name}
        service = {"metadata": owned_by(leader_worker_set, set_name, own_labels), "spec": {"clusterIP": "None"}}
        self._api.post(SERVICES, json=service)
        self._create_empty_set(leader_worker_set, set_name, leader_worker_set["metadata"]["labels"] | own_labels)
        leader = self._create_pod(leader_worker_set, templates["leaderTemplate"], f"{set_name}-{index}", index, 0)
        self._create_empty_set(leader, f"{set_name}-{index}", own_labels)
        for rank in range(1, templates["size"]):
            self._create_pod(leader, templates["workerTemplate"], f"{set_name}-{index}-{rank}", index, rank)

    def _create_empty_set(self, owner, name, labels):
        selector = {"empty": name}
        template = {"metadata": {"labels": selector}, "spec": {"containers": [{"name": "none", "image": "none"}]}}
        spec = {"replicas": 0, "selector": {"matchLabels": selector}, "template": template}
        self._api.post(STATEFUL_SETS, json={"metadata": owned_by(owner, name, labels), "spec": spec})

    def _create_pod(self, owner, template, name, index, rank):
        indices = {manifests.GROUP_INDEX: str(index), manifests.WORKER_INDEX: str(rank)}
        metadata = template["metadata"] | owned_by(owner, name, template["metadata"]["labels"] | indices)
        return self._api.post(PODS, json={"metadata": metadata, "spec": template["spec"]}).raise_for_status().json()


def owned_by(owner, name, labels):
    """Return the metadata of an object that a controller makes for `owner`."""
    reference = {key: owner[key] for key in ("apiVersion", "kind")}
    reference |= {key: owner["metadata"][key] for key in ("name", "uid")}
    reference |= {"controller": True, "blockOwnerDeletion": True}
    return {"name": name, "labels": labels, "ownerReferences": [reference]}


def is_deleted(one):
    return "deletionTimestamp" in one["metadata"]


def has_restarted(pod):
    return any(container["restartCount"] for container in pod["status"].get("containerStatuses", ()))
