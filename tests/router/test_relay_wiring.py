"""Which requests the router gives to the relay, here a mock, and how it treats those that come from the relay."""

import json
import stat
import threading
from contextlib import ExitStack
from socketserver import ThreadingUnixStreamServer

import httpx
import pytest

from dspark.app.router import config, control
from dspark.app.router.conversations import INSPECTED_BYTES
from dspark.app.router.settings import RouterSettings
from dspark_spark.requests import load_protocol
from tests.router.fleet import CHAT, Fleet, Replica, chat
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

RELAY = 99
STREAM = {"messages": [], "stream": True}
FROM_RELAY = {config.RELAY_HEADER: "-"}


@pytest.fixture
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("router"), stack, RouterSettings(relay_socket="relay.sock"))


def is_relay_up(fleet):
    return ",UP" in next(row for row in control.ask(str(fleet.folder), "show stat").split("\n") if ",relay," in row)


def start_relay(fleet):
    relay = fleet.stack.enter_context(ThreadingUnixStreamServer(str(fleet.folder / "relay.sock"), Replica))
    vars(relay).update(number=RELAY, status=200, posts=0, released=fleet.released, daemon_threads=True)
    threading.Thread(target=relay.serve_forever, args=(0.01,), daemon=True).start()
    fleet.stack.callback(relay.shutdown)
    wait_until(lambda: fleet.route(CHAT, STREAM) == RELAY, 20)
    return relay


def private_client(fleet):
    transport = httpx.HTTPTransport(uds=str(fleet.folder / config.REPLICAS_SOCKET))
    return fleet.stack.enter_context(httpx.Client(transport=transport, base_url="http://relay", headers=FROM_RELAY))


def test_what_may_stream_goes_through_the_relay_for_as_long_as_it_lives(fleet):
    assert fleet.route(CHAT, STREAM) != RELAY
    relay = start_relay(fleet)
    assert {fleet.route(f"{path}?beta=true", STREAM) for path in config.STREAMING_PATHS} == {RELAY}
    assert fleet.route(CHAT, {"prompt": "a" * 2 * INSPECTED_BYTES, "stream": True}) == RELAY
    assert fleet.route(CHAT, {"prompt": "a" * config.BUFFER_BYTES}) == RELAY
    assert fleet.route(CHAT, {}, {"Content-Encoding": "gzip", config.JOURNAL_HEADER: "2"} | FROM_RELAY) == RELAY
    own_headers = {name.lower().encode() for name in relay.received[0] if name.lower().startswith(config.RELAY_HEADER)}
    assert own_headers == {load_protocol.CALLER_HEADER, load_protocol.OPEN_HEADER}
    assert fleet.route(CHAT, {"stream": False, "prompt": json.dumps(STREAM)}) != RELAY
    assert fleet.route("/tokenize", STREAM) != RELAY
    assert config.SEAT_HEADER not in fleet.client.get("/health").headers

    relay.status = None
    assert RELAY not in {fleet.route(CHAT, STREAM) for _ in range(3)}


@pytest.mark.slow
def test_a_frozen_relay_loses_its_streams_and_is_bypassed(fleet):
    relay = start_relay(fleet)
    stream = fleet.hold(STREAM)
    relay.shutdown()  # its socket stays open
    with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
        stream.read()
    assert not is_relay_up(fleet)
    assert fleet.route(CHAT, STREAM) != RELAY


def test_the_relays_requests_arrive_whole_and_are_not_resent(fleet):
    assert stat.S_IMODE((fleet.folder / config.REPLICAS_SOCKET).stat().st_mode) == 0o600
    client = private_client(fleet)
    for replica in fleet.replicas:
        replica.status = 503
    answer = client.post(CHAT, json=STREAM, headers={"X-Forwarded-For": "192.0.2.1"})
    number = int(answer.headers["X-Replica"])
    assert answer.headers[config.SEAT_HEADER] == config.seat_name(number)
    headers, _ = fleet.replicas[number].received
    assert (headers["X-Forwarded-For"], headers[config.RELAY_HEADER]) == ("192.0.2.1", "-")
    assert sum(replica.posts for replica in fleet.replicas) == 1

    for replica in fleet.replicas:
        replica.status = None
    assert private_client(fleet).post(CHAT, json=STREAM).json()["error"]["code"] == "replica_lost"
    assert sum(replica.posts for replica in fleet.replicas) == 2


def test_a_resumed_request_takes_its_conversation_along(fleet):
    client = private_client(fleet)
    journal = bytes(range(256)) * (2 * INSPECTED_BYTES // 256)
    for question in ("Hi", "long " * INSPECTED_BYTES):
        home = fleet.route(*chat(question, 0))
        content = json.dumps(chat(question, 1)[1]).encode() + journal
        with fleet.busy(home):
            client.post(CHAT, content=content, headers={config.JOURNAL_HEADER: str(len(journal))}).raise_for_status()
        assert fleet.replicas[1 - home].received[1] == content
        with fleet.busy(1 - home):
            assert fleet.route(*chat(question, 2)) == 1 - home
