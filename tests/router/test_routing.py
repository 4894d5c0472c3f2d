"""The routing policy, with the real HAProxy in front of mock replicas that answer with their number."""

import json
import stat
import sys
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from dspark.app.router import config, control, program
from dspark.errors import UserError
from tests.launcher.conftest import until
from tests.router.routers import free_port, haproxy_command, private_network, running_router

pytestmark = pytest.mark.system

SYSTEM = {"role": "system", "content": "You are a careful assistant. " * 200}
CHAT = "/v1/chat/completions"


class Replica(BaseHTTPRequestHandler):
    """Answers with its number in a header. The body of a request with `X-Hold` waits for the test."""

    def do_GET(self):
        self.answer(200)

    def do_POST(self):
        self.server.received = (self.headers, self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.status is not None:  # otherwise it dies before its first byte
            self.answer(self.server.status)

    def answer(self, status):
        with suppress(OSError):
            self.send_response(status)
            self.send_header("X-Replica", self.server.number)
            self.send_header("Content-Length", 2)
            self.end_headers()
            if "X-Hold" in self.headers:
                self.server.released.wait()
            self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


class Fleet:
    """Three replicas, of which the router starts with the first two."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.machine = stack.enter_context(private_network())
        self.released = threading.Event()
        self.replicas = [self.start_replica(number) for number in range(3)]
        self.urls = [f"http://127.0.0.1:{replica.server_port}" for replica in self.replicas]
        port = free_port()
        self.url = stack.enter_context(running_router(haproxy_command(folder, port, self.urls[:2]), port))
        self.client = stack.enter_context(httpx.Client(base_url=self.url, timeout=60, trust_env=False))
        stack.callback(self.released.set)

    def start_replica(self, number):
        replica = self.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Replica))
        replica.number = number
        replica.status = 200
        replica.released = self.released
        threading.Thread(target=replica.serve_forever, args=(0.01,), daemon=True).start()
        self.stack.callback(replica.shutdown)
        return replica

    def route(self, path, body, headers=None):
        content = json.dumps(body).replace("/", "\\/")  # with all the escapes that clients use
        return int(self.client.post(path, content=content, headers=headers).raise_for_status().headers["X-Replica"])

    def hold(self, body):
        return self.stack.enter_context(self.client.stream("POST", CHAT, json=body, headers={"X-Hold": "1"}))

    def use(self, *numbers):
        return control.set_replicas(str(self.folder), [(number, self.urls[number]) for number in numbers])


@pytest.fixture
def fleet(tmp_path):
    folder = tmp_path / ("longer than a socket's address " * 4)
    folder.mkdir()
    with ExitStack() as stack:
        yield Fleet(folder, stack)


def turns(opening, turn):
    later = [{"role": "assistant", "content": "An answer."}, {"role": "user", "content": "Go on."}]
    return [{"content": opening, "role": "user"}, *later * turn]


def chat(question, turn):
    return CHAT, {"messages": [SYSTEM, *turns(question, turn)]}


def anthropic_agent(question, turn):
    """The cache marker moves to the newest message, and the first part is the same in every conversation."""
    marker = {} if turn else {"cache_control": {"type": "ephemeral"}}
    parts = [{"type": "text", "text": "<reminder/>"}, {"type": "text", "text": question} | marker]
    return "/v1/messages?beta=true", {"system": SYSTEM["content"], "messages": turns(parts, turn)}


def responses(question, turn):
    return "/v1/responses", {"instructions": SYSTEM["content"], "input": turns(question, turn) if turn else question}


def responses_agent(question, turn):
    calls = [{"type": "function_call", "name": "ls"}, {"type": "function_call_output", "output": "a"}]
    opening = [SYSTEM, *turns("<environment/>", 0), *turns([{"type": "input_text", "text": question}], 0)]
    return "/v1/responses", {"input": [*opening, *calls * turn]}


def large_image(question, turn):
    image = {"type": "image_url", "image_url": {"url": question + "A" * config.BUFFER_BYTES}}
    return chat([image, {"type": "text", "text": "What is this?"}], turn)


def test_conversations_are_spread_evenly_and_stay_on_their_replicas(fleet):
    for request in (chat, anthropic_agent, responses, responses_agent, large_image):
        # With an odd number of conversations, round robin would move each of them at every turn.
        questions = [f'{request.__name__} {number}: is "é" 😀 or 字/C:\\users?\n' for number in range(5)]
        first, *later = ([fleet.route(*request(question, turn)) for question in questions] for turn in range(4))
        assert sorted(Counter(first).values()) == [2, 3], request.__name__
        assert later == [first] * 3, request.__name__


def test_equal_openings_of_different_keys_are_different_conversations(fleet):
    keys = [{"Authorization": "Bearer a"}, {"Authorization": "Bearer b"}, {"x-api-key": "c"}]
    first, second = ([fleet.route(*chat("Hi", turn), key) for key in keys] for turn in range(2))
    assert set(first) == {0, 1}
    assert second == first


def test_a_session_header_keeps_plain_completions_together(fleet):
    body = {"prompt": "a"}
    assert len({fleet.route("/v1/completions", body) for _ in range(4)}) == 2
    assert len({fleet.route("/v1/completions", body, {"X-Session-Id": "mine"}) for _ in range(4)}) == 1


@pytest.mark.parametrize(("turn", "max_share"), [(0, 10), (1, 14)], ids=["first turns", "few-shot examples"])
def test_equal_requests_do_not_pile_up_on_one_replica(fleet, turn, max_share):
    _, body = chat("The same.", turn)
    shares = Counter(fleet.hold(body).headers["X-Replica"] for _ in range(20))
    assert max(shares.values()) <= max_share


def test_a_replica_that_leaves_finishes_its_streams_and_gets_no_later_turn(fleet):
    stream = fleet.hold(chat("Hi", 0)[1])
    leaving = int(stream.headers["X-Replica"])
    until(lambda: fleet.use(2)[-1]["is_up"])
    assert fleet.use(2)[0] == {"seat": leaving, "is_up": False, "open_requests": 1}
    assert fleet.route(*chat("Hi", 1)) == 2
    fleet.released.set()
    assert stream.read() == b"ok"


@pytest.mark.parametrize("fault", ["refuses", "dies", "is busy"])
def test_a_request_without_a_byte_of_its_answer_moves_to_another_replica(fleet, fault):
    faulty = fleet.replicas[fleet.route(*chat("Hi", 0))]
    faulty.status = 503 if fault == "is busy" else None
    if fault == "refuses":
        faulty.shutdown()
        faulty.server_close()
    assert fleet.route(*chat("Hi", 1)) == 1 - faulty.number


def test_without_a_replica_the_error_is_json(fleet):
    fleet.use()
    answer = fleet.client.post(CHAT, json={})
    assert answer.status_code == 503
    assert answer.json()["error"]["code"] == "no_replica"


def test_metrics_come_from_the_named_replica_or_not_at_all(fleet):
    assert [fleet.client.get(f"/metrics?replica={seat}").headers["X-Replica"] for seat in "1100"] == list("1100")
    assert {fleet.client.get(path).status_code for path in ("/metrics", "/metrics?replica=2")} == {404}


def test_bodies_and_keys_arrive_unchanged_and_a_client_cannot_choose_its_address(fleet):
    fleet.use(0)
    fleet.machine.run("ip address add 10.77.0.9/32 dev lo")
    remote = fleet.stack.enter_context(httpx.Client(transport=httpx.HTTPTransport(local_address="10.77.0.9")))
    sent_headers = {
        "x-api-key": "k",
        "X-Forwarded-For": "192.0.2.1",
        "Host": f"rebound.test:{httpx.URL(fleet.url).port}",
    }
    for client, address in ((fleet.client, None), (remote, ["10.77.0.9"])):
        for body in (json.dumps({"cache_salt": "s", "messages": [7]}).encode(), b'{"messages": [\xff', b"[" * 9999):
            client.post(fleet.url + CHAT, content=body, headers=sent_headers).raise_for_status()
            headers, received_body = fleet.replicas[0].received
            assert received_body == body
            assert headers["x-api-key"] == "k"
            assert headers.get_all("X-Forwarded-For") == address


def test_only_its_owner_can_control_the_router(fleet):
    assert stat.S_IMODE((fleet.folder / config.CONTROL_SOCKET).stat().st_mode) == 0o600
    listeners = fleet.machine.run("ss --listening --tcp --udp --processes").splitlines()
    assert len([line for line in listeners if "haproxy" in line]) == 1


@pytest.mark.parametrize("banner", [None, "HA-Proxy version 2.2.9"])
def test_a_missing_or_old_router_is_named_with_its_remedy(tmp_path, monkeypatch, banner):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(program, "_SYSTEM_FOLDERS", ())
    if banner:
        (tmp_path / "haproxy").write_text(f"#!/bin/sh\necho {banner}\n")
        (tmp_path / "haproxy").chmod(0o755)
    with pytest.raises(UserError, match="apt install haproxy"):
        program.find()


def test_a_router_on_every_ipv6_address_takes_no_ipv4_client(fleet, tmp_path):
    port = free_port()
    command = [sys.executable, "-m", *program.arguments(str(tmp_path), "::", port, {0: fleet.urls[0]})]
    with running_router(command, port, host="[::1]"), pytest.raises(httpx.ConnectError):
        fleet.client.get(f"http://127.0.0.1:{port}/health")
