"""Where the real router sends what the real relay resends. The replicas are mocks that write a journal."""

import threading
from contextlib import ExitStack, suppress

import psutil
import pytest

from dspark.app.router import config, takeover
from dspark_spark.requests.router_protocol import END, JOURNAL_HEADER, format_entry
from tests.router.fleet import CHAT, DyingReplica, Fleet, Replica, chat, replace_router
from tests.router.real_replicas import find_relay

pytestmark = pytest.mark.system

STREAM = {"stream": True}
FIRST_FRAME = b"data: first\n\n"
LAST_FRAME = b"data: last\n\n"


class JournalingReplica(Replica):
    """Begins a stream and breaks it off when the test releases it, or ends a stream that is resumed."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.read_body()
        self.close_connection = True
        if self.server.status != 200:
            self.answer(self.server.status)
            return
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header(JOURNAL_HEADER.decode(), "1")
        self.end_headers()
        if config.JOURNAL_HEADER in self.headers:
            self.write_chunk(LAST_FRAME + format_entry(END))
        else:
            self.write_chunk(FIRST_FRAME + format_entry(b"[0]"))
            self.server.released.wait()

    def write_chunk(self, data):
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))


class EarlyRefusingReplica(Replica):
    """Is busy before it has read a body, and releases the test when the router has hung up."""

    def do_POST(self):
        self.answer(503)
        with suppress(OSError):
            self.rfile.read()
        self.server.released.set()


@pytest.fixture
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("router"), stack)


def test_a_stream_that_its_conversations_replica_refuses_goes_to_the_least_loaded_other(fleet):
    fleet.use_all()
    home = fleet.route(*chat("Hi", 0))
    fleet.replicas[home].status = 503
    first, idle, last = sorted({0, 1, 2, 3} - {home})
    with fleet.busy(first), fleet.busy(last):
        assert fleet.route(CHAT, chat("Hi", 1)[1] | STREAM) == idle
    assert fleet.replicas[home].posts == 2
    fleet.replicas[home].status = 200
    with fleet.busy(idle):
        assert fleet.route(*chat("Hi", 2)) == idle


def test_a_stream_is_not_resent_to_a_dying_replica_whose_port_is_still_open(fleet):
    home = fleet.route(*chat("Hi", 0))
    fleet.replicas[home].RequestHandlerClass = DyingReplica
    assert fleet.route(CHAT, chat("Hi", 1)[1] | STREAM) == 1 - home

    fleet.replicas[1 - home].RequestHandlerClass = DyingReplica
    for body in (STREAM, {}):
        answer = fleet.client.post(CHAT, json=body)
        assert answer.status_code == 502
        assert config.SEAT_HEADER not in answer.headers


def test_a_large_stream_that_is_refused_during_its_upload_goes_to_another_replica(fleet):
    session = {"X-Session-Id": "images"}
    home = fleet.route(*chat("Hi", 0), session)
    fleet.replicas[home].RequestHandlerClass = EarlyRefusingReplica
    pieces = [b'{"stream": true, "image": "' + b"a" * 3 * config.BUFFER_BYTES, b'"}']

    def upload():
        yield pieces[0]
        assert fleet.released.wait(20)
        yield pieces[1]

    assert fleet.client.post(CHAT, content=upload(), headers=session).status_code == 200
    assert fleet.replicas[1 - home].received[1] == b"".join(pieces)


@pytest.mark.parametrize("status", [409, 503])
def test_a_stream_finds_the_one_replica_that_takes_it_although_that_has_the_most_load(fleet, status):
    fleet.use_all()
    for replica in fleet.replicas:
        replica.RequestHandlerClass = JournalingReplica
    fleet.use(0)
    stream = fleet.hold(STREAM)
    fleet.use_all()
    fleet.replicas[0].status = 502  # it is still ending, and has the least load
    for number in (1, 3):
        fleet.replicas[number].status = status
    fleet.replicas[2].released = threading.Event()
    fleet.stack.callback(fleet.replicas[2].released.set)
    with fleet.busy(2), fleet.busy(2):
        fleet.released.set()
        assert stream.read() == FIRST_FRAME + LAST_FRAME


def test_a_path_with_further_slashes_moves_and_follows_its_conversation_like_the_plain_one(fleet):
    home = fleet.route(*chat("Hi", 0))
    for path in ("/v1//chat/completions", "/v1/chat//completions/"):
        with fleet.busy(home):
            assert fleet.route(path, chat("Hi", 1)[1] | STREAM) == home
        assert config.RELAY_HEADER in fleet.replicas[home].received[0]


@pytest.mark.slow
def test_a_request_that_reaches_a_frozen_relay_is_answered_without_it(fleet):
    relay = find_relay(psutil.Process(takeover.running_pid(str(fleet.folder))))
    relay.suspend()
    number = fleet.route(CHAT, STREAM)
    assert config.RELAY_HEADER not in fleet.replicas[number].received[0]


@pytest.mark.slow
def test_a_stream_of_a_router_that_was_taken_over_moves_through_the_new_one(fleet):
    for replica in fleet.replicas:
        replica.RequestHandlerClass = JournalingReplica
    stream = fleet.hold(STREAM)
    replace_router(fleet)
    fleet.released.set()
    assert stream.read() == FIRST_FRAME + LAST_FRAME
