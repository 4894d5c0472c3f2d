"""The routing policy, with the real HAProxy in front of mock replicas that answer with their number."""

import json
import stat
import sys
from collections import Counter
from contextlib import ExitStack

import httpx
import pytest

from dspark.app.router import config, program
from dspark.errors import UserError
from tests.launcher.conftest import PATIENCE_S
from tests.router.fleet import CHAT, SYSTEM, Fleet, chat, turns
from tests.router.routers import free_port, running_router
from tests.support.processes import wait_until

pytestmark = pytest.mark.system


@pytest.fixture
def fleet(tmp_path):
    folder = tmp_path / ("longer than a socket's address " * 4)
    folder.mkdir()
    with ExitStack() as stack:
        yield Fleet(folder, stack)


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


def after_many_tools(question, turn):
    tools = [{"name": f"tool{number}", "description": "It does a thing. " * 60} for number in range(150)]
    return CHAT, {"tools": tools} | chat(question, turn)[1]


def route_beside(fleet, busy_number, *request):
    with fleet.busy(busy_number):
        number = fleet.route(*request)
    wait_until(lambda: not any(seat["open_requests"] for seat in fleet.use(0, 1)), 20)
    return number


@pytest.mark.expensive_except("kinds0")
@pytest.mark.parametrize(
    "kinds", [(chat, anthropic_agent, responses, responses_agent), (large_image, after_many_tools)]
)
def test_conversations_begin_on_the_idle_replica_and_stay_there(fleet, kinds):
    for request in kinds:
        questions = [f'{request.__name__} {number}: is "é" 😀 or 字/C:\\users?\n' for number in range(2)]
        for turn in range(3):
            for home, question in enumerate(questions):
                busy_number = home if turn else 1 - home
                assert route_beside(fleet, busy_number, *request(question, turn)) == home, (request.__name__, turn)


def test_equal_openings_of_different_keys_are_different_conversations(fleet):
    homes = [({"Authorization": "Bearer a"}, 0), ({"Authorization": "Bearer b"}, 1), ({"x-api-key": "c"}, 0)]
    for key, home in homes:
        assert route_beside(fleet, 1 - home, *chat("Hi", 0), key) == home
    for key, home in homes:
        assert route_beside(fleet, home, *chat("Hi", 1), key) == home


def test_a_session_header_keeps_plain_completions_together(fleet):
    request = ("/v1/completions", {"prompt": "a"})
    assert [route_beside(fleet, busy, *request) for busy in (0, 1)] == [1, 0]
    assert [route_beside(fleet, busy, *request, {"X-Session-Id": "mine"}) for busy in (0, 1)] == [1, 1]


@pytest.mark.parametrize(("turn", "max_share"), [(0, 10), (1, 14)], ids=["first turns", "few-shot examples"])
def test_equal_requests_do_not_pile_up_on_one_replica(fleet, turn, max_share):
    _, body = chat("The same.", turn)
    shares = Counter(fleet.hold(body).headers["X-Replica"] for _ in range(20))
    assert max(shares.values()) <= max_share


def test_a_replica_that_leaves_finishes_its_streams_and_gets_no_later_turn(fleet):
    stream = fleet.hold(chat("Hi", 0)[1])
    leaving = int(stream.headers["X-Replica"])
    wait_until(lambda: fleet.use(2)[-1]["is_up"], PATIENCE_S)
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


def test_a_deadly_request_ends_only_two_replicas(fleet):
    fleet.use_all()
    for replica in fleet.replicas:
        replica.status = None
    answer = httpx.post(fleet.url + CHAT, json=chat("Hi", 1)[1], trust_env=False)
    assert (answer.status_code, answer.json()["error"]["code"]) == (502, "replica_lost")
    assert sum(replica.posts for replica in fleet.replicas) == 2


def test_refused_connections_do_not_use_up_the_one_resend(fleet):
    fleet.use_all()
    fleet.replicas[0].status = None
    with fleet.busy(3):
        for replica in fleet.replicas[1:3]:
            replica.shutdown()
            replica.server_close()
        assert fleet.route(*chat("Hi", 0)) == 3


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
