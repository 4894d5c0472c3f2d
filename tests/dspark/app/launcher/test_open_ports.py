"""Without the key, no port of a launched cluster answers more than its health."""

import subprocess
from contextlib import suppress
from urllib.parse import urlsplit

import httpx
import psutil
import pytest

from dspark.app.launcher import generated_keys, state
from dspark.errors import UserError
from dspark.process.access import api_keys, secret_files
from dspark_spark import page_files
from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.dspark.app.router.routers import private_network
from tests.support.processes import wait_until

ADDRESS = "10.9.0.1"
METRICS_PORT = 8404
HEALTH_PATHS = {"/health", "/ready"}
STATIC_PATHS = {"/docs", "/openapi.json", *page_files.FILES}
"""The files that a browser needs before its user can enter the key."""
UNLISTED_PATHS = {"/metrics/targets", "/trace", "/invocations", "/api/tags", "/no-such-route"}


def list_listening_addresses(launcher):
    processes = [launcher, *launcher.children(recursive=True)]
    connections = [connection for process in processes for connection in process.net_connections("tcp")]
    return {connection.laddr for connection in connections if connection.status == psutil.CONN_LISTEN}


def ask_without_key(client, address, paths):
    """Return the answer for each method and path, or nothing if the port does not speak HTTP."""
    url = httpx.URL(scheme="http", host=address.ip, port=address.port)
    with suppress(httpx.TransportError):
        client.get(url, timeout=5)
        methods = ("GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS")
        return {(method, path): client.request(method, url.join(path)) for path in paths for method in methods}
    return {}


def is_refusal_or_health(path, answer):
    if answer.status_code in (401, 501):  # 501: a worker takes only GET
        return True
    if path not in HEALTH_PATHS:
        return False
    return answer.request.method == "HEAD" or answer.json() in ({"status": "ok"}, {"status": "ready"})


@pytest.mark.system
def test_every_port_of_a_cluster_asks_for_the_key(user, monkeypatch):
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    with private_network(), httpx.Client(timeout=PATIENCE_S, trust_env=False) as client:
        subprocess.run(["ip", "address", "add", f"{ADDRESS}/24", "dev", "lo"], check=True)
        router = {"port": 8000, "metrics_port": METRICS_PORT}
        launcher = user.launch(
            network="10.9.0.0/24", router=router, groups={"main": {"ranks": 2}}, workers={"pool": {}}
        )
        user.await_pool(1)
        documented_paths = client.get(f"http://{ADDRESS}:8000/openapi.json").json()["paths"]
        paths = {*documented_paths, *HEALTH_PATHS, *STATIC_PATHS, *UNLISTED_PATHS}
        assert {"/metrics", "/version", "/v1/chat/completions"} <= paths

        answers = {
            address.port: ask_without_key(client, address, paths) for address in list_listening_addresses(launcher)
        }
        answered = {
            (port, method, path, answer.status_code, answer.text)
            for port, answer_by_request in answers.items()
            for (method, path), answer in answer_by_request.items()
            if path not in STATIC_PATHS and not is_refusal_or_health(path, answer)
        }
        assert answered == set()
        http_ports = {METRICS_PORT, *(urlsplit(replica["url"]).port for replica in user.record()["replicas"].values())}
        assert {port for port in answers if answers[port]} == http_ports
        assert len(answers) > len(http_ports)  # the worker's link was asked too

        # The cluster has survived that, and one key lets Prometheus scrape all of it.
        key = generated_keys.original("test", generated_keys.API_KEY).read_text().strip()
        client.headers["Authorization"] = f"Bearer {key}"

        def list_all_targets():
            answer = client.get(f"http://{ADDRESS}:{METRICS_PORT}/metrics/targets")
            return answer.is_success and len(answer.json()) == 3 and answer.json()

        assert client.get(f"http://{ADDRESS}:8000/ready").json()["engine"]["workers"]
        for group in wait_until(list_all_targets, PATIENCE_S):
            assert "dspark:" in client.get(f"http://{group['targets'][0]}/metrics").raise_for_status().text
        wait_until(lambda: user.run("status").exit_code == 0, PATIENCE_S)
        assert user.run("status", f"http://{ADDRESS}:8000").exit_code == 0
        user.run("stop")


@pytest.mark.system
def test_a_cluster_knows_its_replicas_if_the_key_file_has_only_hashes(user, tmp_path):
    key_file = tmp_path / "hashed-keys"
    secret_files.replace(key_file, f"sha256:{api_keys.digest(b'hush').hex()}\n")
    with private_network():
        user.launch(secrets={"api_key_file": str(key_file)}, router={"port": 8000}, groups={"main": {}})
        assert user.replica()["engine"]["weights_digest"]
        url = "http://127.0.0.1:8000"
        assert httpx.get(f"{url}/ready", trust_env=False, timeout=PATIENCE_S).json() == {"status": "ready"}
        assert user.run("status", url).exit_code == 0

        state.ClusterFolder("test").status_token_file.unlink()  # as on another machine
        with pytest.raises(UserError, match="is ready, and shows more only with an API key"):
            user.run("status", url)
        assert user.run("status", url, "--api-key=hush").exit_code == 0
        user.run("stop")
