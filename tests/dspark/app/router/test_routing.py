"""Requests through the router's process: its queue, its keys, its resends and its metrics."""

import json
import socket
import threading
from contextlib import suppress

import httpx
import pytest
from starlette.responses import JSONResponse

from dspark.app.router.fleet import RouterTiming
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.errors import unavailable
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.dspark.app.router.fleet import CHAT, TEXT, Cluster, die
from tests.dspark.app.router.routers import SECRET, free_port, router_in_thread
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

KEYS = {name: {"authorization": f"Bearer {name}-key"} for name in ("alice", "bob")}


def test_every_kind_of_request_waits_in_one_queue_and_an_invalid_one_does_not(cluster):
    cluster.start()
    held = cluster.hold(4)
    messages = [{"role": "user", "content": "a"}]
    waiting = [
        cluster.send(prompt="a"),
        cluster.send(prompt="a", priority=3),
        cluster.send(prompt="a", user="x" * 2_000_000),
        cluster.send("/v1/messages", messages=messages, max_tokens=5),
    ]
    stream = cluster.send(CHAT, messages=messages, stream=True, max_tokens=9999).getresponse()
    assert (stream.status, stream.readline()) == (200, b": waiting for a replica\n")
    assert stream.headers["x-dspark-max-tokens"]
    assert stream.headers["x-request-id"]
    too_long = cluster.client.post(TEXT, json={"prompt": "a" * 999, "stream": True})
    assert (too_long.status_code, too_long.json()["error"]["code"]) == (400, "context_length_exceeded")
    overflow = cluster.client.post("/v1/responses", json={"input": "a" * 999, "stream": True})
    assert "response.failed" in overflow.text
    assert cluster.client.post("/tokenize", json={"prompt": "a"}).is_success
    wait_until(lambda: cluster.status["waiting_requests"] == 5)
    wait_until(lambda: 'dspark:num_requests_waiting{replica="1"} 2.5' in cluster.client.get("/metrics").text)
    assert [len(replica.engine.requests) for replica in cluster.replicas] == [2, 2]

    cluster.send(prompt="a").close()
    cluster.released.set()
    assert all(connection.getresponse().status == 200 for connection in waiting)
    assert all(answer.read().endswith(b"[DONE]\n\n") for answer in (stream, *held))
    wait_until(lambda: not any(backend["open_requests"] for backend in cluster.status["backends"]))


def test_a_conversation_stays_until_its_replica_is_withdrawn_which_finishes_its_streams(cluster):
    cluster.start()
    session = {"x-session-id": "1"}
    (held,) = cluster.hold(headers=session)
    assert [cluster.ask(), cluster.ask(headers=session)] == [1, 0]
    assert cluster.use(1)["backends"][0] == {"backend_id": 0, "is_up": False, "open_requests": 1}
    assert cluster.ask(headers=session) == 1
    cluster.released.set()
    assert held.read().endswith(b"[DONE]\n\n")
    wait_until(lambda: len(cluster.status["backends"]) == 1)

    cluster.use()
    refusal = cluster.client.post(TEXT, json={"prompt": "a", "stream": True})
    assert (refusal.status_code, refusal.json()["error"]["code"]) == (503, "no_replica")


def test_a_request_without_an_answer_is_sent_again_but_ends_only_two_replicas(cluster):
    cluster.start()
    first, second = cluster.replicas
    for fault in (die, unavailable("busy", "server_busy", 1).response()):
        first.fault = fault
        wait_until(lambda: all(backend["is_up"] for backend in cluster.status["backends"]))
        assert cluster.ask() == 1
    assert (len(first.posts), len(second.posts)) == (2, 2)
    first.fault = second.fault = die
    lost = cluster.client.post(TEXT, json={"prompt": "a"})
    assert (lost.status_code, lost.json()["error"]["code"]) == (502, "replica_lost")
    assert (len(first.posts), len(second.posts)) == (3, 3)


@pytest.mark.parametrize("has_other_replica", [True, False])
def test_a_request_without_an_answer_leaves_a_frozen_replica_if_another_is_up(cluster, has_other_replica):
    urls = cluster.urls if has_other_replica else cluster.urls[:1]
    routing = router_in_thread(urls, EndpointSettings(), timing=RouterTiming(report_timeout_s=2))
    cluster.port, _, fleet = cluster.stack.enter_context(routing)
    frozen = cluster.replicas[0]
    frozen.is_frozen = True
    requests = [cluster.send(prompt="a", stream=is_stream) for is_stream in (False, False, True, True)]
    wait_until(lambda: fleet.scheduler.count_ready_replicas() < len(urls))
    frozen.is_frozen = has_other_replica
    for request in requests:
        assert b'"text":"%d"' % has_other_replica in request.getresponse().read()


def test_keys_and_limits_hold_at_the_router_and_replicas_get_the_cache_scope(tmp_path, stack):
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("alice-key\nbob-key\n")
    cluster = Cluster(tmp_path, stack, slots=8, api_key_file=keys, max_requests_per_key=1)
    cluster.start(f"--api-key-file={keys}", "--max-requests-per-key=3")
    unsent_body = cluster.connect(b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-length: 999\r\n\r\n")
    assert unsent_body.recv(12) == b"HTTP/1.1 401"
    assert cluster.client.get("/metrics").status_code == 401
    assert [answer.status for answer in cluster.hold(4, headers=KEYS["alice"])] == [200, 200, 200, 429]
    cluster.ask(headers=KEYS["bob"] | {"x-forwarded-for": "192.0.2.1", "x-dspark-relay-check": "1"})
    requests = [request for replica in cluster.replicas for request in replica.engine.requests]
    assert len(requests) == 4
    assert len({request.cache_salt for request in requests}) == 2
    direct = f"http://127.0.0.1:{cluster.replicas[0].port}{TEXT}"
    assert cluster.client.post(direct, json={"prompt": "a"}).status_code == 401


def test_metrics_cover_all_replicas_and_the_log_has_no_secret(cluster):
    metrics_port = free_port()
    cluster.start(f"--metrics-port={metrics_port}", "--access-log")
    cluster.client.post(f"{TEXT}?key=hush", json={"prompt": "hush"}, headers={"authorization": "hush"})
    page = cluster.client.get("/metrics").text
    assert 'dspark:generation_tokens_total{replica="0"} 2.0' in page
    assert 'dspark:generation_tokens_total{replica="1"} 0.0' in page
    assert "dspark:generation_tokens_total 2.0" in cluster.client.get("/metrics?replica=0").text
    assert cluster.client.get("/metrics?replica=2").status_code == 404
    own_page = cluster.client.get(f"http://127.0.0.1:{metrics_port}/metrics").text
    assert "dspark:router_replicas_ready 2.0" in page
    assert 'dspark:router_responses_total{code="4xx"} 1.0' in own_page
    assert "generation_tokens" not in own_page
    assert cluster.client.get(f"http://127.0.0.1:{metrics_port}/v1/models").status_code == 404
    wait_until(lambda: 'path="/v1/completions" replica=0 status=200' in cluster.log)
    assert "hush" not in cluster.log


def record_traffic(stack, port):
    """Start a forwarder to a loopback port. Return its own port, and the bytes that it has passed on."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    recorded = bytearray()

    def copy(source, sink):
        with suppress(OSError), source:
            while data := source.recv(1 << 16):
                recorded.extend(data)
                sink.sendall(data)

    def accept():
        with suppress(OSError):
            while True:
                ends = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for source, sink in (ends, ends[::-1]):
                    threading.Thread(target=copy, args=(source, sink), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1], recorded


@pytest.mark.parametrize("scheme", ["dspark", "http"])
def test_a_forwarder_sees_no_prompt_or_key_unless_the_replica_is_foreign(cluster, scheme):
    port, recorded = record_traffic(cluster.stack, cluster.replicas[0].port)
    cluster.urls = [f"{scheme}://127.0.0.1:{port}"]
    cluster.start()
    answer = cluster.client.post(TEXT, json={"prompt": "a private prompt", "stream": True}, headers=KEYS["alice"])
    assert answer.text.endswith("[DONE]\n\n")
    for text in (b"a private prompt", b"alice-key", b"[DONE]"):
        assert (text in recorded) == (scheme == "http")
    assert SECRET.encode() not in recorded


def test_a_replica_with_another_secret_gets_nothing_and_the_log_says_why(cluster):
    cluster.start(**{SECRET_VARIABLE: "another secret"})
    assert cluster.client.post(TEXT, json={"prompt": "a"}).status_code == 503
    wait_until(lambda: f"it has another {SECRET_VARIABLE}" in cluster.log)
    assert not any(replica.posts for replica in cluster.replicas)
    direct = f"http://127.0.0.1:{cluster.replicas[0].port}{TEXT}"
    assert json.loads(httpx.post(direct, json={"prompt": "a"}, trust_env=False).text)["choices"]


@pytest.mark.parametrize("fact", ["weights_digest", "tokenizer_digest"])
def test_a_replica_of_another_model_gets_no_requests_while_another_serves(tmp_path, stack, fact):
    cluster = Cluster(tmp_path, stack, cluster_target="/models/chat")
    for replica, digest in zip(cluster.replicas, "ab", strict=True):
        replica.facts = {fact: digest}
    cluster.start()
    assert [cluster.ask() for _ in range(4)] == [0] * 4
    wait_until(lambda: f"{cluster.urls[1]} gets no requests: its {fact.partition('_')[0]}" in cluster.log)
    assert "/models/chat" not in cluster.client.get("/ready").text
    cluster.use(1)
    assert cluster.ask() == 1


def test_json_names_its_charset_even_if_a_replica_does_not(cluster):
    with router_in_thread(cluster.urls[:1], EndpointSettings()) as (port, _, _):
        url = f"http://127.0.0.1:{port}"
        answers = [cluster.client.post(url + TEXT, json=body) for body in ({"prompt": "a"}, {}, [])]
        cluster.replicas[0].fault = JSONResponse({"text": "\u00e9"})
        answers += [cluster.client.post(url + TEXT, json={"prompt": "a"}), cluster.client.get(f"{url}/v1/models")]
    assert [answer.status_code for answer in answers] == [200, 400, 400, 200, 200]
    assert {answer.headers["content-type"] for answer in answers} == {"application/json; charset=utf-8"}
