"""The router's pod: the manifest's command, with a mock DNS server and mock replicas of vLLM."""

import socket
import struct
import sys
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, UDPServer

import httpx
import pytest
import yaml

from dspark.app.launcher.kubernetes import manifests, workloads
from dspark.app.router import control
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.router.routers import private_network, running_router
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

MAIN = "chat-main-ready.serving.svc.example.test"
OTHER = "chat-other-ready.serving.svc.example.test"
RESOLV_CONF = "search serving.svc.example.test svc.example.test example.test\nnameserver 127.0.0.1\n"
CLUSTER = {
    "backend": "kubernetes",
    "kubernetes": {"image": "ours", "namespace": "serving"},
    "target": "/models/target",
    "groups": {"main": {"replicas": 2, "engine": "vllm"}, "other": {"port": 8001, "engine": "vllm"}},
    "private_network": True,
    "no_api_key": True,
    "router": {"port": 9000},
}
TYPE_A = 1
SERVFAIL = 2
NXDOMAIN = 3


class Dns(BaseRequestHandler):
    """Answers from `server.records`. As in Kubernetes, a name without a ready pod does not exist."""

    def handle(self):
        query, connection = self.request
        self.server.query_count += 1
        labels = []
        offset = 12
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        addresses = self.server.records.get(".".join(labels), [])
        error = self.server.error or (0 if addresses else NXDOMAIN)
        if error or query[offset + 2] != TYPE_A:
            addresses = []
        header = query[:2] + struct.pack("!5H", 0x8580 | error, 1, len(addresses), 0, 0)
        answers = [struct.pack("!3HIH", 0xC00C, TYPE_A, 1, 5, 4) + socket.inet_aton(one) for one in addresses]
        connection.sendto(b"".join([header, query[12 : offset + 5], *answers]), self.client_address)


class Replica(BaseHTTPRequestHandler):
    """Plays a replica at every loopback address, and names that in a header."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("X-Replica", self.connection.getsockname()[0])
        self.send_header("Content-Length", 0)
        self.end_headers()

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def log_message(self, *_):
        pass


class RouterPod:
    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        stack.enter_context(private_network())
        self.records = {MAIN: ["127.0.1.1", "127.0.1.2"]}
        self.dns = self.serve(UDPServer(("127.0.0.1", 53), Dns), records=self.records, error=0, query_count=0)
        for port in (8000, 8001):
            self.serve(ThreadingHTTPServer(("0.0.0.0", port), Replica))

        (folder / "resolv.conf").write_text(RESOLV_CONF)
        (folder / "chat.yaml").write_text(yaml.safe_dump(CLUSTER))
        self.container = workloads.among(manifests.objects(read(folder / "chat.yaml")))[-1].container
        mounted = ["unshare", "--mount", "sh", "-ec", f'mount --bind {folder}/resolv.conf /etc/resolv.conf; exec "$@"']
        command = [*mounted, "sh", sys.executable, *self.container["command"][1:]]
        url, _ = stack.enter_context(running_router(command, 9000))
        self.client = stack.enter_context(httpx.Client(base_url=url, timeout=60, trust_env=False))

    def serve(self, server, **attributes):
        vars(self.stack.enter_context(server)).update(attributes)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.stack.callback(server.shutdown)
        return server

    def count_replicas(self):
        return sum(backend["is_up"] for backend in control.read_status(str(self.folder))["backends"])

    def route(self, session):
        answer = self.client.post("/v1/completions", json={}, headers={"X-Session-Id": session})
        return answer.raise_for_status().headers["X-Replica"]


@pytest.fixture
def pod(tmp_path, monkeypatch):
    monkeypatch.setattr(manifests, "ROUTER_FOLDER", str(tmp_path))
    with ExitStack() as stack:
        yield RouterPod(tmp_path, stack)


def test_the_router_follows_the_ready_pods_and_keeps_them_while_dns_fails(pod):
    wait_until(lambda: pod.count_replicas() == 2, 60)
    assert pod.route("any") in pod.records[MAIN]
    pod.records |= {MAIN: [], OTHER: [f"127.0.2.{number + 1}" for number in range(20)]}
    wait_until(lambda: pod.count_replicas() == 20, 60)
    assert pod.route("any") in pod.records[OTHER]

    pod.dns.error = SERVFAIL
    query_count = pod.dns.query_count
    wait_until(lambda: pod.dns.query_count > query_count + 12, 60)
    assert pod.count_replicas() == 20
