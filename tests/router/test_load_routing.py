"""Routing by load, with the real router and relay in front of real endpoints whose engines follow a script."""

import asyncio
import csv
import http.client
import json
import select
import socket
import subprocess
import sys
import threading
from collections import Counter
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from dspark.app.router.settings import DEFAULT_SETTINGS, RouterSettings
from dspark_spark.http.slot_ledger import SlotLedger
from dspark_spark.requests.load_protocol import CHECKED_HEADER, UNREPORTED_WEIGHT

from dspark.app.router import config, control, limits, routing, takeover
from dspark_spark.http import EndpointSettings, build_app, router_offers
from dspark_spark.http.limits import RequestLimits
from dspark_spark.monitoring.metrics import Metrics
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.router.fleet import replace_router
from tests.router.routers import await_relay, free_port, haproxy_command, private_network, running_router
from tests.spark.http.conftest import EOS, ByteChatTokenizer, ScriptedEngine, serve_in_thread
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

PATIENCE_S = 60
SESSION = {"X-Session-Id": "one conversation"}


class Cluster:
    """A replica for each number of slots, or one that reports none for None. A request runs until the test ends it."""

    def __init__(self, folder, stack, slots, seated=None, router=DEFAULT_SETTINGS, wrap_command=list, **settings):
        self.folder = folder
        self.stack = stack
        stack.enter_context(private_network())
        self.slots = slots
        self.engines = []
        self.metrics = []
        self.ledgers = []
        self.servers = []
        self.urls = []
        self.ends = {}
        for count in slots:
            tokenizer = ByteChatTokenizer()
            self.engines.append(ScriptedEngine(tokenizer))
            endpoint = EndpointSettings(**{"slots": count} | settings)
            self.metrics.append(Metrics(num_speculative_tokens=3))
            app = build_app(self.engines[-1], tokenizer, self.metrics[-1], endpoint)
            self.ledgers.append(app.state.slot_ledger)
            port, server = stack.enter_context(serve_in_thread(app))
            self.servers.append(server)
            self.urls.append(f"http://127.0.0.1:{port}")
        self.port = free_port()
        command = wrap_command(haproxy_command(folder, self.port, self.urls[:seated], router))
        stack.enter_context(running_router(command, self.port))
        if router.has_relay:
            await_relay(folder)
        stack.callback(lambda: [end.set() for end in self.ends.values()])
        self.await_limits(*(count or 1 for count in slots[:seated]))

    def seat(self, *numbers):
        control.set_replicas(str(self.folder), [(number, self.urls[number]) for number in numbers])

    def read_statistics(self, server):
        rows = csv.DictReader(control.ask(str(self.folder), "show stat").splitlines())
        return next(row for row in rows if (row["# pxname"], row["svname"]) == ("slots", server))

    def count_held(self):
        """Return how many requests wait in front of each engine."""
        return [ledger.count_held() for ledger in self.ledgers]

    def await_limits(self, *maxconns):
        def has_limit(seat, limit):
            server = self.read_statistics(f"slot{seat + 1}")
            is_reported = int(server["weight"]) != UNREPORTED_WEIGHT
            return int(server["slim"]) == limit and is_reported == (self.slots[seat] is not None)

        assert wait_until(lambda: all(has_limit(*pair) for pair in enumerate(maxconns)), PATIENCE_S)

    def send(self, name, headers=None, address=None, **fields):
        """Send a request whose prompt is `name`, and return its connection."""
        self.ends[name] = threading.Event()
        for engine in self.engines:
            engine.scripts[name] = [b"a", self.ends[name], (EOS,)]
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        if isinstance(address, str):
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(address)
        elif address:
            connection.port = address
        self.stack.enter_context(closing(connection))
        body = json.dumps({"prompt": name} | fields)
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"} | (headers or {}))
        return connection

    def find(self, name):
        """Return the number of the replica whose engine has got a request, or None."""
        decode = ByteChatTokenizer().decode_bytes
        for number, engine in enumerate(self.engines):
            if any(decode(request.prompt_ids) == name.encode() for request in engine.requests):
                return number
        return None

    def await_start(self, name):
        assert wait_until(lambda: self.find(name) is not None, PATIENCE_S), name
        return self.find(name)

    def run(self, name, *arguments, **fields):
        self.send(name, *arguments, **fields)
        return self.await_start(name)

    def queue(self, name, *arguments, **fields):
        """Send a request, and return its connection once it is in the router's queue."""
        length = int(self.read_statistics("BACKEND")["qcur"])
        connection = self.send(name, *arguments, **fields)
        assert wait_until(lambda: int(self.read_statistics("BACKEND")["qcur"]) == length + 1, PATIENCE_S), name
        return connection

    def refusal(self, name, *arguments, **fields):
        answer = self.send(name, *arguments, **fields).getresponse()
        return answer.status, json.load(answer)["error"]["code"]

    def begin_conversation(self):
        """Complete a first turn, and return its replica."""
        first = self.send("turn 1", SESSION)
        self.ends["turn 1"].set()
        first.getresponse().read()
        assert wait_until(lambda: self.read_statistics("BACKEND")["scur"] == "0", PATIENCE_S)
        return self.find("turn 1")


@pytest.fixture
def start(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(router_offers, "ROUTER_SILENCE_S", PATIENCE_S)  # a busy machine delays health checks
    with ExitStack() as stack:
        yield lambda *slots, **settings: Cluster(tmp_path_factory.mktemp("router"), stack, slots, **settings)


def test_a_larger_replica_gets_more_and_the_first_free_slot_takes_the_queue_in_order(start):
    cluster = start(2, 6, 1, seated=2)
    homes = {name: cluster.run(name, stream=True) for name in "abcd"}
    assert Counter(homes.values()) == {0: 1, 1: 3}
    homes |= {name: cluster.run(name) for name in "efgh"}
    assert Counter(homes.values()) == {0: 2, 1: 6}

    stream = cluster.queue("i", stream=True)
    cluster.queue("gone").close()
    assert wait_until(lambda: cluster.read_statistics("BACKEND")["qcur"] == "1", PATIENCE_S)
    whole = cluster.queue("j")
    cluster.queue("k")
    assert wait_until(lambda: [one.count_waiting_outside() for one in cluster.metrics] == [1.5, 1.5, 0], PATIENCE_S)
    assert cluster.metrics[0].describe_load()["waiting"] == 2
    cluster.ends["c"].set()
    assert cluster.await_start("i") == homes["c"]
    cluster.seat(0, 1, 2)
    assert cluster.await_start("j") == 2
    cluster.await_limits(2, 6, 1)
    assert cluster.find("k") is None

    for name, connection in (("i", stream), ("j", whole)):
        cluster.ends[name].set()
        answer = connection.getresponse()
        assert (answer.status, b'"text":"a"' in answer.read()) == (200, True)
    cluster.await_start("k")
    assert cluster.find("gone") is None


def test_further_choices_and_requests_that_bypass_the_router_take_slots(start):
    cluster = start(4, 4)
    crowded = cluster.run("batch", n=4)
    cluster.await_limits(*(1 if number == crowded else 4 for number in range(2)))
    assert {cluster.run(name) for name in "abc"} == {1 - crowded}
    cluster.ends["batch"].set()
    cluster.await_limits(4, 4)

    cluster.run("direct", address=int(cluster.urls[crowded].rpartition(":")[2]), n=4)
    assert wait_until(lambda: cluster.read_statistics(f"slot{crowded + 1}")["weight"] == "0", PATIENCE_S)
    assert cluster.run("d") == 1 - crowded


def test_a_full_cluster_answers_errors_and_other_routes_at_once(start):
    cluster = start(1, api_key=["one", "two", "three"], max_requests=4, max_requests_per_key=2)
    one, two, three = ({"x-api-key": key} for key in ("one", "two", "three"))
    cluster.run("a", one)
    cluster.queue("b", one, stream=True)
    for stream in (False, True):
        assert cluster.refusal("no key", stream=stream) == (401, "invalid_api_key")
        assert cluster.refusal("invalid", two, stream=stream, temperature=-1)[0] == 400
        assert cluster.refusal("too many", one, stream=stream) == (429, "rate_limit_exceeded")
    for method, path, body in (("GET", "/v1/models", None), ("POST", "/tokenize", '{"prompt": "a"}')):
        with closing(http.client.HTTPConnection("127.0.0.1", cluster.port, timeout=PATIENCE_S)) as connection:
            connection.request(method, path, body, two | {"Content-Type": "application/json"})
            assert connection.getresponse().status == 200
    cluster.queue("c", two)
    cluster.queue("d", two)
    for stream in (False, True):
        assert cluster.refusal("busy", three, stream=stream) == (503, "server_busy")


def test_a_waiting_request_counts_once_against_the_rate_and_the_limit_on_requests(start):
    cluster = start(1, api_key=["one", "two"], requests_per_minute=2, max_requests=3)
    one, two = ({"x-api-key": key} for key in ("one", "two"))
    cluster.run("a", one)
    cluster.queue("b", one)
    assert cluster.refusal("too soon", one) == (429, "rate_limit_exceeded")
    cluster.queue("c", two)
    assert cluster.refusal("busy", two) == (503, "server_busy")
    cluster.ends["a"].set()
    cluster.await_start("b")


@pytest.mark.parametrize(
    ("limit", "refusal"),
    [
        ({"max_requests_per_key": 2}, (429, "rate_limit_exceeded")),
        ({"requests_per_minute": 2}, (429, "rate_limit_exceeded")),
        ({"max_requests": 3}, (503, "server_busy")),
    ],
    ids=["requests of a key", "rate", "requests in all"],
)
def test_the_limits_count_requests_that_are_still_on_their_way_to_the_queue(start, monkeypatch, limit, refusal):
    cluster = start(1, 1, api_key=["one", "two"], **limit)
    one, two = ({"x-api-key": key} for key in ("one", "two"))
    cluster.run("a", two)
    cluster.run("b", two)
    delayed = []
    may_go_on = threading.Event()
    cluster.stack.callback(may_go_on.set)
    check_limits = RequestLimits.__call__

    async def delay(self, scope, receive, send):
        if b"x-delay" in dict(scope.get("headers", ())) and not may_go_on.is_set():
            delayed.append(scope)
            await asyncio.to_thread(may_go_on.wait, PATIENCE_S)
        await check_limits(self, scope, receive, send)

    monkeypatch.setattr(RequestLimits, "__call__", delay)
    for name in "cdef":
        cluster.send(name, one | {"X-Delay": "1"}, stream=name in "cd")
    assert wait_until(lambda: len(delayed) == 4, PATIENCE_S)
    for stream in (False, True):
        assert cluster.refusal("one too many", one, stream=stream) == refusal


@pytest.mark.parametrize("limit", ["max_requests_per_key", "requests_per_minute"])
@pytest.mark.parametrize("stream", [False, True])
def test_a_request_that_has_passed_its_keys_limit_runs_on_a_replica_where_that_is_reached(
    start, monkeypatch, limit, stream
):
    monkeypatch.setenv(SECRET_VARIABLE, "secret")
    cluster = start(2, 1, seated=1, api_key=["one", "two", "three"], router_secret="secret", **{limit: 1})
    one, two, three = ({"x-api-key": key} for key in ("one", "two", "three"))
    cluster.run("a", one)
    cluster.run("b", two)
    cluster.seat(0, 1)
    cluster.await_limits(2, 1)
    cluster.run("c", three)
    cluster.queue("d", one, stream=stream)  # the replica with fewer requests checks it
    cluster.ends["b"].set()
    assert cluster.await_start("d") == 0
    guess = one | {CHECKED_HEADER.decode(): "guess"}
    assert cluster.refusal("direct", guess, int(cluster.urls[0].rpartition(":")[2])) == (429, "rate_limit_exceeded")


def test_priorities_reach_the_engine_and_moved_streams_lead_the_queue(start, monkeypatch):
    monkeypatch.setattr(router_offers, "RESEND_HOLD_S", 0)
    cluster = start(1, router_secret="secret")
    cluster.run("background", priority=1)
    cluster.await_limits(2)
    cluster.run("ordinary")  # the engine preempts for it
    cluster.queue("young")
    cluster.run("urgent", priority=-1)
    cluster.run("more background", priority=1)
    cluster.ends["urgent"].set()

    # Without the secret, the replica takes this for an ordinary request.
    cluster.queue("moved", {routing.JOURNAL_HEADER: "0"}, str(cluster.folder / config.RESEND_SOCKET))
    cluster.ends["ordinary"].set()
    cluster.await_start("moved")
    assert cluster.find("young") is None


@pytest.mark.parametrize("prefill_s", [0, 3600], ids=["short prompt", "long prompt"])
def test_a_turn_waits_for_its_cache_only_as_long_as_its_prompt_takes(start, monkeypatch, prefill_s):
    estimates = []
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda _, tokens: estimates.append(tokens) or prefill_s)
    cluster = start(1, 1)
    home = cluster.begin_conversation()
    names = {cluster.run(name): name for name in "ab"}
    turn = cluster.send("turn 2", SESSION)
    assert wait_until(lambda: estimates, PATIENCE_S)
    cluster.ends[names[1 - home]].set()
    if prefill_s:
        assert cluster.run("c") == 1 - home
        assert select.select([turn.sock], [], [], 0)[0] == []
        cluster.ends[names[home]].set()
    assert cluster.await_start("turn 2") == (home if prefill_s else 1 - home)


def test_a_resend_takes_any_free_slot_but_that_of_the_replica_which_has_failed_it(start):
    cluster = start(1, 1, 1)
    names = {cluster.run(name): name for name in "abc"}
    private = str(cluster.folder / config.RESEND_SOCKET)
    for number in (0, 2):
        cluster.ends[names[number]].set()
    assert wait_until(lambda: cluster.read_statistics("BACKEND")["scur"] == "1", PATIENCE_S)
    assert cluster.run("first", {routing.AVOID_HEADER: "seat1"}, private) == 2
    cluster.send("second", {routing.AVOID_HEADER: "seat1"}, private)
    # The replica that has checked it may still count that offer, and then looks busier than the other.
    chosen = wait_until(lambda: [n for n in (1, 2) if cluster.read_statistics(f"slot{n + 1}")["qcur"] == "1"])[0]
    cluster.ends[names[1] if chosen == 1 else "first"].set()
    assert cluster.await_start("second") == chosen


def test_a_request_that_a_broken_replica_takes_from_the_queue_runs_on_another(start):
    cluster = start(1, 1)
    names = {cluster.run(name): name for name in "ab"}
    waiting = cluster.queue("c")
    cluster.engines[0].alive = False
    cluster.ends[names[0]].set()
    assert wait_until(lambda: cluster.read_statistics("slot1")["status"].startswith("DOWN"), PATIENCE_S)
    cluster.ends[names[1]].set()
    assert cluster.await_start("c") == 1
    cluster.ends["c"].set()
    assert waiting.getresponse().status == 200


@pytest.mark.parametrize("stream", [False, True])
def test_a_request_takes_the_first_free_slot_although_held_turns_fill_the_replicas(start, monkeypatch, stream):
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda *_: 3600)
    cluster = start(1, 1)
    sessions = {name: {"X-Session-Id": name} for name in "ab"}
    # The router learns a conversation's replica from the headers of an answer.
    answers = [cluster.send(name, session, stream=True).getresponse() for name, session in sessions.items()]
    assert [answer.status for answer in answers] == [200, 200]
    names = {cluster.await_start(name): name for name in sessions}
    for name, session in sessions.items():
        cluster.send(f"{name} again", session)
    assert wait_until(lambda: cluster.count_held() == [1, 1], PATIENCE_S)
    for name in sessions:
        cluster.ends[name].set()
        cluster.await_start(f"{name} again")
    assert wait_until(lambda: {cluster.read_statistics(f"slot{n}")["weight"] for n in (1, 2)} == {"0"}, PATIENCE_S)

    cluster.send("new", stream=stream)
    assert wait_until(lambda: sum(cluster.count_held()) == 1, PATIENCE_S)
    other = cluster.count_held().index(0)
    cluster.ends[f"{names[other]} again"].set()
    assert cluster.await_start("new") == other


def test_a_dequeued_request_leaves_a_replica_that_others_have_filled(start):
    cluster = start(1, 1)
    names = {cluster.run(name): name for name in "ab"}
    cluster.queue("c")
    cluster.run("direct", address=int(cluster.urls[0].rpartition(":")[2]))
    cluster.queue("d")
    cluster.ends[names[0]].set()
    assert wait_until(lambda: cluster.count_held() == [1, 0], PATIENCE_S)
    cluster.ends[names[1]].set()
    assert cluster.await_start("d") == 1
    cluster.ends["d"].set()
    assert cluster.await_start("c") == 1


def test_a_turn_moves_when_a_steady_queue_overtakes_it_on_another_replica(start, monkeypatch):
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda *_: 0)
    cluster = start(1, 1)
    home = cluster.begin_conversation()
    running = {cluster.run(name): name for name in "ab"}[1 - home]
    cluster.send("turn 2", SESSION)
    assert wait_until(lambda: cluster.count_held()[home], PATIENCE_S)
    younger = [f"new {number}" for number in range(5)]
    for name in younger:
        cluster.queue(name)
    for name in younger[:3]:  # one more than there are replicas
        cluster.ends[running].set()
        cluster.await_start(name)
        running = name
    assert wait_until(lambda: cluster.read_statistics("BACKEND")["qcur"] == "3", PATIENCE_S)
    cluster.ends[running].set()
    assert cluster.await_start("turn 2") == 1 - home


def test_low_priorities_go_where_a_slot_is_empty(start, monkeypatch):
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda *_: 0)
    monkeypatch.setattr(router_offers, "_NEXT_STATE_S", PATIENCE_S)
    cluster = start(1, 4, seated=1)
    cluster.begin_conversation()
    cluster.run("background", priority=1)
    cluster.seat(0, 1)
    cluster.await_limits(2, 4)
    assert [cluster.run(name, priority=priority) for name, priority in zip("abcd", (0, 0, 0, 1), strict=True)] == [
        1
    ] * 4
    cluster.ends["a"].set()
    cluster.run("direct", address=int(cluster.urls[0].rpartition(":")[2]))
    cluster.await_limits(1, 5)
    assert cluster.run("turn 2", SESSION, priority=1) == 1


@pytest.mark.parametrize("is_later_turn", [False, True], ids=["in the router", "held by its replica"])
def test_a_waiting_stream_gets_the_headers_that_it_would_have_got_at_once(start, is_later_turn):
    cluster = start(1, allowed_origins=["https://app.example"], router_secret="secret")
    headers = {"Origin": "https://app.example"} | (SESSION if is_later_turn else {})
    fields = {"stream": True, "max_tokens": 10**6, "unknown": 1}
    cluster.begin_conversation()
    running = cluster.send("a", headers, **fields).getresponse()
    waiting = cluster.send("b", headers, **fields).getresponse()
    assert (waiting.status, waiting.readline()) == (200, b": waiting for a replica\n")
    assert cluster.find("b") is None
    assert cluster.read_statistics("BACKEND")["qcur"] == ("0" if is_later_turn else "1")
    assert {"access-control-allow-origin", "x-dspark-max-tokens", "x-request-id"} < set(waiting.headers)
    unique = {"date": "", "x-request-id": ""}
    assert dict(waiting.headers) | unique == dict(running.headers) | unique

    cluster.ends["a"].set()
    cluster.ends["b"].set()
    body = waiting.read()
    assert body.count(b'"text":"a"') == 1
    assert body.endswith(b"data: [DONE]\n\n")


def test_a_stream_that_is_refused_after_its_wait_ends_with_an_error_event(start):
    cluster = start(1)
    cluster.run("a")
    waiting = cluster.send("b", stream=True).getresponse()
    cluster.engines[0].max_context = 1
    cluster.ends["a"].set()
    *_, error, done, _ = waiting.read().split(b"\n\n")
    assert json.loads(error.removeprefix(b"data: "))["error"]["code"] == "context_length_exceeded"
    assert (waiting.status, done) == (200, b"data: [DONE]")


def test_a_stream_that_has_waited_too_long_enters_the_queue_of_a_replica(start):
    impatient = "from dspark.app.router import program, routing; routing.QUEUE_TIMEOUT_S = 1; program.main()"
    cluster = start(1, wrap_command=lambda command: [command[0], "-c", impatient, *command[3:]])
    cluster.run("a")
    waiting = cluster.send("b", stream=True)
    cluster.await_start("b")
    cluster.ends["b"].set()
    assert b'"text":"a"' in waiting.getresponse().read()


def test_the_last_replicas_get_the_queue_before_they_are_withdrawn(start):
    cluster = start(1, 1)
    cluster.run("a")
    cluster.run("b")
    waiting = {name: cluster.queue(name, stream=name in "cd") for name in "cdef"}
    cluster.seat()
    for end in cluster.ends.values():
        end.set()
    for connection in waiting.values():
        assert b'"text":"a"' in connection.getresponse().read()
    assert Counter(map(cluster.find, waiting)) == {0: 2, 1: 2}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("heir_slots", [1, None], ids=["by load", "an heir that reports no slots"])
def test_a_turn_that_waits_at_a_withdrawn_replica_moves_to_another(start, monkeypatch, stream, heir_slots):
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda *_: 3600)
    cluster = start(1, heir_slots, seated=1)
    cluster.begin_conversation()
    cluster.run("a")
    turn = cluster.send("turn 2", SESSION, stream=stream)
    assert wait_until(lambda: cluster.ledgers[0].count_held(), PATIENCE_S)
    cluster.seat(1)
    assert cluster.await_start("turn 2") == 1
    cluster.ends["turn 2"].set()
    assert b'"text":"a"' in turn.getresponse().read()


def test_a_dequeued_request_leaves_a_withdrawn_replica_that_asks_for_keys(start):
    cluster = start(1, 1, api_key=["one"], allowed_host=["127.0.0.1"])
    key = {"x-api-key": "one"}
    names = {cluster.run(name, key): name for name in "ab"}
    cluster.queue("c", key)
    cluster.run("direct", key, int(cluster.urls[0].rpartition(":")[2]))
    cluster.ends[names[0]].set()
    assert wait_until(lambda: cluster.count_held() == [1, 0], PATIENCE_S)
    cluster.seat(1)
    assert wait_until(lambda: cluster.count_held()[0] == 0, PATIENCE_S)
    cluster.ends[names[1]].set()
    assert cluster.await_start("c") == 1


@pytest.mark.parametrize("change", ["all are withdrawn", "the other is down", "it changes its seat"])
def test_a_turn_stays_with_its_replica_unless_another_takes_over(start, monkeypatch, change):
    monkeypatch.setattr(SlotLedger, "estimate_prefill_s", lambda *_: 3600)
    cluster = start(1, 1)
    home = cluster.begin_conversation()
    other = 1 - home
    names = {cluster.run(name): name for name in "ab"}
    turn = cluster.send("turn 2", SESSION)
    assert wait_until(lambda: cluster.count_held()[home], PATIENCE_S)
    if change == "all are withdrawn":
        cluster.seat()
    elif change == "the other is down":
        cluster.engines[other].alive = False
        assert wait_until(lambda: cluster.read_statistics(f"slot{other + 1}")["status"].startswith("DOWN"), PATIENCE_S)
        cluster.seat(other)
    else:
        control.set_replicas(str(cluster.folder), [(2, cluster.urls[home]), (other, cluster.urls[other])])
    assert cluster.count_held()[home] == 1
    cluster.ends[names[home]].set()
    cluster.ends["turn 2"].set()
    assert turn.getresponse().status == 200
    assert cluster.find("turn 2") == home


def test_a_turn_enters_the_engine_when_its_replica_closes_its_port(start):
    cluster = start(1)
    cluster.begin_conversation()
    cluster.run("a")
    cluster.send("turn 2", SESSION, stream=True)
    assert wait_until(lambda: cluster.count_held() == [1], PATIENCE_S)
    cluster.servers[0].should_exit = True
    cluster.await_start("turn 2")  # from there, the relay moves a stream to any other replica


def test_a_replaced_router_gives_its_queue_to_the_replicas_so_that_no_younger_request_overtakes_it(start, monkeypatch):
    cluster = start(1, 1)
    cluster.run("a")
    cluster.run("b")
    waiting = {name: cluster.queue(name, stream=name in "cd") for name in "cdef"}
    fleet = SimpleNamespace(folder=cluster.folder, port=cluster.port, urls=cluster.urls, stack=cluster.stack)
    replace_router(fleet)
    monkeypatch.setattr(router_offers, "ROUTER_SILENCE_S", 0)  # a replica may hold them in front of its engine
    assert Counter(map(cluster.await_start, waiting)) == {0: 2, 1: 2}  # although no slot has become free
    waiting["young"] = cluster.send("young")
    for end in cluster.ends.values():
        end.set()
    for connection in waiting.values():
        assert b'"text":"a"' in connection.getresponse().read()


def test_a_router_that_has_released_its_queue_queues_nothing_more(start):
    cluster = start(1)
    cluster.run("first")
    names = [f"request {number}" for number in range(250)]  # more than HAProxy takes out of its queue at once
    for name in names:
        cluster.send(name)
    assert wait_until(lambda: int(cluster.read_statistics("BACKEND")["qcur"]) == len(names), PATIENCE_S)
    subprocess.run([sys.executable, "-m", takeover.MODULE, cluster.folder], check=True)
    assert cluster.read_statistics("BACKEND")["qcur"] == "0"
    assert wait_until(lambda: cluster.read_statistics("slot1")["scur"] == str(1 + len(names)), PATIENCE_S)
    cluster.run("late")
    cluster.run("late stream", stream=True)


def test_a_router_that_stops_without_a_replica_ends_its_queue_with_errors(start):
    cluster = start(1)
    running = cluster.send("a")
    cluster.await_start("a")
    whole = cluster.queue("b")
    stream = cluster.queue("c", stream=True).getresponse()
    control.ask(str(cluster.folder), "set server slots/slot1 state maint;set server replicas/seat1 state maint")
    takeover.release_queue(str(cluster.folder), takeover.running_pid(str(cluster.folder)))
    answer = whole.getresponse()
    assert (answer.status, json.load(answer)["error"]["code"]) == (503, "no_replica")
    *_, error, done, _ = stream.read().split(b"\n\n")
    assert json.loads(error.removeprefix(b"data: "))["error"]["code"] == "no_replica"
    assert done == b"data: [DONE]"
    cluster.ends["a"].set()
    assert running.getresponse().status == 200


def test_without_the_relay_a_stream_waits_where_it_gets_heartbeats(start, monkeypatch):
    monkeypatch.setattr(router_offers, "SILENT_HOLD_S", 0)
    cluster = start(1, router=RouterSettings(has_relay=False))
    cluster.begin_conversation()
    cluster.run("a")
    cluster.queue("whole")
    cluster.run("new", stream=True)
    cluster.run("turn 2", SESSION, stream=True)


def test_with_few_open_files_requests_beyond_the_queue_wait_at_a_replica(start):
    open_files = 1024
    places = limits.queue_places_for(open_files)
    cluster = start(1, wrap_command=lambda command: ["prlimit", f"--nofile={open_files}", *command])
    cluster.run("first")
    names = [f"request {number}" for number in range(120)]  # one address gets seven eighths of the connections
    connections = [cluster.send(name) for name in names]
    assert wait_until(lambda: len(cluster.engines[0].requests) == 1 + len(names) - places, PATIENCE_S)
    # Those that find the replica filled by the others, and no queue yet, wait in front of its engine.
    assert wait_until(lambda: int(cluster.read_statistics("BACKEND")["qcur"]) + cluster.count_held()[0] == places)
    for end in cluster.ends.values():
        end.set()
    assert {connection.getresponse().status for connection in connections} == {200}


def test_with_few_open_files_a_replica_in_a_late_seat_gets_requests_without_the_queue(start):
    open_files = 1024
    cluster = start(1, 1, seated=1, wrap_command=lambda command: ["prlimit", f"--nofile={open_files}", *command])
    cluster.run("a")
    late_seat = limits.reporting_seats_for(open_files)
    seats = [(0, cluster.urls[0]), (late_seat, cluster.urls[1])]
    assert wait_until(lambda: all(seat["is_up"] for seat in control.set_replicas(str(cluster.folder), seats)))
    assert cluster.read_statistics(f"slot{late_seat + 1}")["addr"] in cluster.urls[1]
    assert cluster.run("b") == 1
    assert {cluster.run(name) for name in "cd"} == {0, 1}
    cluster.seat(0)
    assert cluster.read_statistics(f"slot{late_seat + 1}")["status"].startswith("MAINT")


def test_a_free_seat_is_probed_only_until_its_last_replica_falls_silent(start):
    cluster = start(1, 1)
    cluster.seat(0)
    assert cluster.read_statistics("slot2")["agent_status"]
    control.ask(str(cluster.folder), f"set server slots/slot2 agent-port {free_port()}")

    def is_probed():
        cluster.seat(0)
        return cluster.read_statistics("slot2")["agent_status"]

    assert wait_until(lambda: not is_probed(), PATIENCE_S)
    cluster.seat(0, 1)
    cluster.await_limits(1, 1)


def test_beside_a_replica_that_reports_no_slots_nothing_waits_in_the_router(start):
    cluster = start(2, None, seated=1)
    cluster.run("a")
    cluster.run("b")
    cluster.seat(0, 1)
    assert [cluster.run(name) for name in "cd"] == [1, 1]
    assert Counter(cluster.run(name) for name in "efgh") == {0: 2, 1: 2}
