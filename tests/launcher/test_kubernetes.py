"""A real Kubernetes API server inside a network namespace; skipped where not installed.

LWS_CRD names the file of the LeaderWorkerSet's CustomResourceDefinition.
"""

import json
import os

import pytest
import yaml

from dspark.errors import UserError
from tests.launcher.conftest import EXAMPLES
from tests.launcher.hosts import need

pytestmark = pytest.mark.slow


@pytest.mark.skipif("LWS_CRD" not in os.environ, reason="needs LWS_CRD")
def test_kubernetes(user, network, monkeypatch):
    need("etcd", "kube-apiserver", "kubectl", "openssl")
    home, host = user.home, network.add("a")
    monkeypatch.setenv("KUBECONFIG", str(home / "kubeconfig"))
    monkeypatch.setenv("KUBECACHEDIR", str(home / "cache"))
    host.sh(f"cd {home}; openssl genrsa -out accounts.key; echo token,test,1,system:masters > tokens")
    host.serve("etcd --data-dir /run/etcd", 2379)
    host.serve(
        f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir={home} --advertise-address=10.77.0.1 "
        f"--service-account-key-file={home}/accounts.key --service-account-signing-key-file={home}/accounts.key "
        f"--service-account-issuer=test --token-auth-file={home}/tokens --disable-admission-plugins=ServiceAccount",
        6443,
    )
    host.sh(
        f"kubectl config set-cluster c --server=https://10.77.0.1:6443 --certificate-authority={home}/apiserver.crt;"
        "kubectl config set-credentials u --token=token; kubectl config set-context c --cluster=c --user=u "
        "--namespace=serving; kubectl config use-context c;"
        "timeout 300 sh -c 'until kubectl get --raw /readyz; do sleep 2; done'; kubectl create namespace serving"
    )

    def run(*words):
        return host.submit(user.run, *words).result()

    fields = yaml.safe_load((EXAMPLES / "sixteen-groups.yaml").read_text())
    del fields["kubernetes"]["models_claim"]
    with pytest.raises(UserError, match="kind: StatefulSet"):
        run("launch", user.write(**fields))
    host.sh("kubectl create -f $LWS_CRD; timeout 120 sh -c 'until kubectl get leaderworkersets; do sleep 2; done'")
    with pytest.raises(UserError, match='secrets "fleet" not found'):
        run("launch", user.write(**fields))
    host.sh("kubectl create secret generic fleet")
    for kind, sets in (("LeaderWorkerSet", 2), ("StatefulSet", 17)):
        fields["kubernetes"]["kind"] = kind
        assert run("launch", user.write(**fields), "--detach").exit_code == 0
        assert run("restart", "main" if sets == 2 else "pool").exit_code == 0
        made = json.loads(host.sh("kubectl get statefulsets,leaderworkersets -o json"))["items"]
        assert (len(made), sum("restartedAt" in str(one["spec"]) for one in made)) == (sets, 1)
    # No controller runs, so the test makes a pod of a template.
    pod = made[0]["spec"]["template"] | {"apiVersion": "v1", "kind": "Pod"}
    pod["metadata"]["name"] = "fleet-main-0-0"
    (home / "pod.json").write_text(json.dumps(pod))
    host.sh(f"kubectl create -f {home}/pod.json")
    assert all(said in run("status").stdout for said in ("0 of 48 pods ready", "fleet-main-0-0"))
    assert run("logs", "main").exit_code == run("stop").exit_code == 0
    assert host.sh("kubectl get statefulsets,services,configmaps,pods -o name") == ""
