"""What clients without a key can cost the router, and the errors that HAProxy itself makes."""

import csv
import http.client
import json
import re
import resource
import socket
from contextlib import ExitStack, closing

import httpx
import pytest

from dspark.app.router import config, control, limits, program
from dspark.app.router.settings import RouterSettings
from tests.router.fleet import CHAT, SILENT, Fleet, chat
from tests.router.routers import free_port, haproxy_command, running_router
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

OPEN_FILES = 1024
MAX_CONNECTIONS = limits.connections_for(OPEN_FILES)


@pytest.fixture
def fleet(tmp_path):
    with ExitStack() as stack:
        yield Fleet(tmp_path, stack)


@pytest.fixture
def small_router_port(fleet, tmp_path_factory):
    port = free_port()
    command = haproxy_command(tmp_path_factory.mktemp("small"), port, fleet.urls)
    with running_router(["prlimit", f"--nofile={OPEN_FILES}", *command], port):
        yield port


def read_error(connection):
    answer = http.client.HTTPResponse(connection)
    answer.begin()
    assert answer.headers["Content-Type"] == "application/json"
    return answer.status, json.load(answer)["error"]["code"]


def replaces_parser_errors():
    _, version = program.find()
    return tuple(map(int, version.split(".")[:2])) >= (3, 3)


def upload_head(length):
    return f"POST {CHAT} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n".encode()


@pytest.mark.parametrize(("open_files", "connections"), [(1024, 142), (4096, 824), (16384, 3555)])
def test_a_low_limit_on_files_allows_the_clients_of_release_0_8_without_an_alert(
    fleet, tmp_path_factory, capfd, open_files, connections
):
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < open_files:
        pytest.skip("the hard limit on open files is lower")
    folder = tmp_path_factory.mktemp("limited")
    port = free_port()
    command = haproxy_command(folder, port, fleet.urls, RouterSettings(metrics_port=free_port()))
    with running_router(["prlimit", f"--nofile={open_files}", *command], port):
        rows = csv.DictReader(control.ask(str(folder), "show stat").splitlines())
        assert next(int(row["slim"]) for row in rows if row["# pxname"] == "endpoint") == connections
        assert int(re.search(r"Maxsock: (\d+)", control.ask(str(folder), "show info"))[1]) <= open_files
    assert "FD limit" not in capfd.readouterr().err


@pytest.mark.expensive
def test_idle_connections_lock_nobody_out(fleet, small_router_port):
    for _ in range(MAX_CONNECTIONS + 20):
        connection = fleet.stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", small_router_port, 10)))
        connection.request("GET", "/health")
        assert connection.getresponse().read() == b"ok"


def test_an_address_with_silent_connections_leaves_room_for_others(fleet, small_router_port):
    for _ in range(MAX_CONNECTIONS + 20):
        silent = fleet.stack.enter_context(socket.socket())
        silent.connect_ex(("127.0.0.1", small_router_port))
    with httpx.Client(transport=httpx.HTTPTransport(local_address="127.0.0.2"), timeout=10) as other:
        assert other.get(f"http://127.0.0.1:{small_router_port}/health").is_success


def test_uploads_beyond_the_limit_are_not_held_and_not_refused(fleet):
    def open_at_replicas():
        return sum(seat["open_requests"] for seat in fleet.use(0, 1))

    def begin_uploads():
        return [fleet.send(upload_head(4) + b"{ ") for _ in range(limits.MAX_AWAITED_BODIES + 3)]

    for _ in range(2):  # uploads that were given up must not count in the second round
        uploads = begin_uploads()
        wait_until(lambda: open_at_replicas() == 3, 20)
        assert fleet.route(*chat("Hi", 0)) in (0, 1)
        for upload in (uploads[0], uploads[-1]):
            upload.sendall(b" }")
            assert upload.recv(12).endswith(b" 200")
        for upload in uploads:
            upload.close()
        wait_until(lambda: control.ask(str(fleet.folder), "show sess").count(" fe=endpoint ") == 0, 20)


def test_the_routers_own_errors_are_json(fleet):
    if replaces_parser_errors():
        assert read_error(fleet.send(b"no\x01 request\r\n\r\n")) == (400, "invalid_http")
    large_head = b"GET / HTTP/1.1\r\nHost: localhost\r\nX-Large: " + b"a" * limits.MAX_HEAD_BYTES + b"\r\n\r\n"
    assert read_error(fleet.send(large_head)) == (431, "headers_too_large")


@pytest.mark.slow
def test_a_stalled_request_gets_the_error_that_a_replica_would_give(fleet):
    assert read_error(fleet.send(upload_head(4) + b"{")) == (408, "request_timeout")


def test_chunked_bodies_keep_their_conversation(fleet):
    home = fleet.route(*chat("Hi", 0))
    body = json.dumps(chat("Hi", 1)[1]).encode()
    with fleet.busy(home):
        answer = fleet.client.post(CHAT, content=iter([body[:100], body[100:]]))
    assert int(answer.headers["X-Replica"]) == home


def test_no_exponent_reaches_the_json_parser(fleet):
    """A HAProxy without the fix for CVE-2025-11230 would need minutes for each of these, and end itself."""
    for number in ("1e2000000000", "1.E-2000000000", "-.e-+2000000000", "1e1-2000000000", "1e1e2000000000"):
        body = f'{{"a": [{", ".join([number] * 100)}], "messages": []}}'.encode()
        answer = fleet.client.post(CHAT, content=body).raise_for_status()
        assert fleet.replicas[int(answer.headers["X-Replica"])].received[1] == body
    # Any HAProxy shows that exponents are dropped: these two openings become one conversation.
    home = fleet.route(*chat("Is 1e10 large?", 0))
    with fleet.busy(home):
        assert fleet.route(*chat("Is 1e20 large?", 1)) == home


@pytest.mark.slow
@pytest.mark.parametrize("is_acknowledged", [True, False], ids=["while it waits", "while it is sent"])
def test_a_request_on_a_host_without_power_moves_or_ends(fleet, is_acknowledged):
    lost = fleet.start_replica(4, "127.0.0.9")
    seats = [(0, fleet.urls[0]), (1, f"http://127.0.0.9:{lost.server_port}")]
    wait_until(lambda: all(seat["is_up"] for seat in control.set_replicas(str(fleet.folder), seats)), 20)
    lost.status = SILENT
    with fleet.busy(0):
        length = 2 if is_acknowledged else 2 * config.BUFFER_BYTES
        request = fleet.send(upload_head(length) + b"{}".ljust(length * 3 // 4))
        wait_until(lambda: lost.has_request, 20)
    fleet.machine.run("ip route add blackhole 127.0.0.9/32 table local")
    if is_acknowledged:
        assert request.recv(12).endswith(b" 200")
    else:
        request.sendall(b" " * 1000)
        assert request.recv(12) in (b"", b"HTTP/1.1 502")  # HAProxy may only close a connection in mid-upload
