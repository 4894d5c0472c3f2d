"""The router's pod: the real HAProxy, run by the manifest's commands, with a mock DNS server and mock replicas."""

import socket
import struct
import subprocess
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
from tests.launcher.conftest import read
from tests.router.routers import private_network, running_router
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

MAIN = "chat-main-ready.serving.svc.example.test"
OTHER = "chat-other-ready.serving.svc.example.test"
RESOLV_CONF = "search serving.svc.example.test svc.example.test example.test\nnameserver 127.0.0.1\n"
CLUSTER = {
    "backend": "kubernetes",
    "kubernetes": {"image": "ours", "namespace": "serving"},
    "target": "/models/target",
    "groups": {"main": {"replicas": 2}, "other": {"port": 8001}},
    "router": {"port": 9000},
}
TYPE_A = 1
SERVFAIL = 2
NXDOMAIN = 3


class Dns(BaseRequestHandler):
    """Answers from `server.records`. As in Kubernetes, a name without a ready pod does not exist."""

    def handle(self):
        query, connection = self.request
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
    """Plays a replica at every loopback address, and names that in a header. The body of /stream waits for the test."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("X-Replica", self.connection.getsockname()[0])
        self.send_header("Content-Length", 2 if self.path == "/stream" else 0)
        self.end_headers()
        if self.path == "/stream":
            self.server.released.wait()
            self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


class RouterPod:
    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        stack.enter_context(private_network())
        self.records = {MAIN: ["127.0.1.1", "127.0.1.2"]}
        self.released = threading.Event()
        self.dns = self.serve(UDPServer(("127.0.0.1", 53), Dns), records=self.records, error=0)
        for port in (8000, 8001):
            self.serve(ThreadingHTTPServer(("0.0.0.0", port), Replica), released=self.released)

        (folder / "resolv.conf").write_text(RESOLV_CONF)
        (folder / "chat.yaml").write_text(yaml.safe_dump(CLUSTER))
        self.container = workloads.among(manifests.objects(read(folder / "chat.yaml")))[-1].container
        mounted = ["unshare", "--mount", "sh", "-ec", f'mount --bind {folder}/resolv.conf /etc/resolv.conf; exec "$@"']
        command = [*mounted, "sh", sys.executable, *self.container["command"][1:]]
        url = stack.enter_context(running_router(command, 9000))
        self.client = stack.enter_context(httpx.Client(base_url=url, timeout=60, trust_env=False))
        stack.callback(self.released.set)

    def serve(self, server, **attributes):
        vars(self.stack.enter_context(server)).update(attributes)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.stack.callback(server.shutdown)
        return server

    def replicas(self):
        pairs = control.read_servers(str(self.folder)).values()
        assert all(server["addr"] == slot["addr"] for server, slot in pairs)
        return sorted(server["addr"] for server, _ in pairs if server["status"].startswith("UP"))

    def route(self, session):
        return self.client.get("/", headers={"X-Session-Id": session}).raise_for_status().headers["X-Replica"]

    def open_stream(self, session):
        return self.stack.enter_context(self.client.stream("GET", "/stream", headers={"X-Session-Id": session}))


@pytest.fixture
def pod(tmp_path, monkeypatch):
    monkeypatch.setattr(manifests, "ROUTER_FOLDER", str(tmp_path))
    monkeypatch.setattr(manifests, "ENDPOINT_DELAY_S", 0)
    with ExitStack() as stack:
        yield RouterPod(tmp_path, stack)


def test_the_router_follows_the_ready_pods(pod):
    wait_until(lambda: pod.replicas() == ["127.0.1.1:8000", "127.0.1.2:8000"], 60)
    stream = pod.open_stream("leaves")
    leaving = stream.headers["X-Replica"]
    staying = pod.route("stays")
    assert staying != leaving

    pod.records |= {MAIN: [staying], OTHER: ["127.0.2.1"]}
    wait_until(lambda: pod.replicas() == [f"{staying}:8000", "127.0.2.1:8001"], 60)
    assert pod.route("leaves") != leaving
    assert {pod.route("stays") for _ in range(4)} == {staying}
    pod.released.set()
    assert stream.read() == b"ok"


def test_the_prestop_hook_lets_streams_finish(pod):
    def is_closed():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", 9000)) != 0

    stream = pod.open_stream("any")
    hook = pod.stack.enter_context(subprocess.Popen(pod.container["lifecycle"]["preStop"]["exec"]["command"]))
    pod.stack.callback(hook.kill)
    wait_until(is_closed, 60)
    assert hook.poll() is None
    pod.released.set()
    assert stream.read() == b"ok"


@pytest.mark.slow
def test_a_group_grows_beyond_a_plain_dns_answer_and_shrinks_to_nothing(pod):
    for count in (40, 0, 1):
        pod.records[MAIN] = [f"127.0.3.{number + 1}" for number in range(count)]
        wait_until(lambda: pod.replicas() == sorted(f"{address}:8000" for address in pod.records[MAIN]), 60)


@pytest.mark.slow
def test_the_replicas_stay_while_dns_fails(pod):
    pod.dns.error = SERVFAIL
    outage = threading.Timer(40, pod.released.set)  # by default, HAProxy drops them after 30 s
    outage.start()
    while not pod.released.wait(1):
        assert pod.route("any") in pod.records[MAIN]
