"""Who is served and how much: keys, hosts, requests per caller, large heads and slow clients."""

import hashlib
import http.client
import json
import logging
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from dspark.errors import UserError
from dspark.process.access.api_keys import read_api_keys
from dspark.startup.settings import HttpOptions
from dspark_spark.engine.api import Delta
from dspark_spark.http import EndpointSettings
from dspark_spark.http.connection import ConnectionLimits
from dspark_spark.http.limits import RateLimit
from tests.support.processes import wait_until

TEXT = "/v1/completions"
ALPHA, BETA, GAMMA, DELTA = (letter * 32 for letter in "abcd")
BODY = b'{"prompt": "x", "stream": true}'
POST = (
    b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\n"
    b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(BODY)
)


def bearer(key):
    return {"authorization": f"Bearer {key}"}


def connect(endpoint, sent=b""):
    connection = socket.create_connection(("127.0.0.1", int(endpoint.url.rpartition(":")[2])), timeout=30)
    connection.sendall(sent)
    return connection


def refusal(connection):
    answer = http.client.HTTPResponse(connection)
    answer.begin()
    assert answer.headers.get_content_charset() == "utf-8"
    return answer.status, json.loads(answer.read())["error"]["code"]


@pytest.mark.parametrize("header_count", [0, 2])
def test_a_request_without_exactly_one_host_header_is_refused(endpoint, header_count):
    headers = b"Host: localhost\r\n" * header_count
    with connect(endpoint, b"GET /health HTTP/1.1\r\n" + headers + b"\r\n") as connection:
        assert refusal(connection) == (400, "invalid_http")


@pytest.fixture
def keys(tmp_path):
    path = tmp_path / "keys"
    path.touch(0o600)
    path.write_text(
        f"\ufeffsha256:{hashlib.sha256(ALPHA.encode()).hexdigest().upper()}  # Ada\r\n{BETA}\r\n{GAMMA}\r\n"
    )
    return path


def test_keys_may_be_hashes_and_the_file_is_followed(serve_with, keys):
    hashed = read_api_keys(keys)[0]
    with serve_with(EndpointSettings(HttpOptions(api_key_file=keys))) as endpoint:

        def admitted():
            tried = (ALPHA, BETA, DELTA, hashed)
            return [key for key in tried if endpoint.get("/v1/models", headers=bearer(key)).is_success]

        assert admitted() == [ALPHA, BETA]
        keys.write_text(f"{BETA}\n{DELTA}\n")
        assert admitted() == [BETA, DELTA]
        keys.write_text(f"{ALPHA}\nsha256:12\n")
        with pytest.raises(UserError, match="line 2: write 64 hex digits"):
            read_api_keys(keys)
        assert admitted() == [ALPHA]
        keys.write_text("# all revoked\n")
        assert admitted() == []


def test_host_allow_list(serve_with):
    with serve_with(EndpointSettings(HttpOptions(allowed_host=["llm.test:8000", "*.lab.test", "::1"]))) as endpoint:
        for host in ("llm.test", "LLM.test.:1", "a.lab.test", "[::1]:8000"):
            assert endpoint.get("/v1/models", headers={"host": host}).status_code == 200
        for host in ("other.test", "llm.test.other.test", "lab.test", ""):
            assert endpoint.get("/v1/models", headers={"host": host}).json()["error"]["code"] == "host_not_allowed"
        assert endpoint.get("/health").status_code == 200


def test_requests_at_once_per_key_and_in_all(serve_with, keys):
    with serve_with(
        EndpointSettings(HttpOptions(api_key_file=keys, max_requests=2, max_requests_per_key=1))
    ) as endpoint:
        endpoint.engine.scripts = {"x": [threading.Event()]}

        def ask(key):
            answer = endpoint.post(TEXT, {"prompt": "hi"}, headers=bearer(key))
            return answer.status_code, answer.headers.get("retry-after")

        with ExitStack() as held:
            held.enter_context(endpoint.http.stream("POST", TEXT, json=json.loads(BODY), headers=bearer(ALPHA)))
            assert [ask(ALPHA), ask(GAMMA)] == [(429, "1"), (200, None)]
            held.enter_context(endpoint.http.stream("POST", TEXT, json=json.loads(BODY), headers=bearer(BETA)))
            assert ask(GAMMA) == (503, "1")
            assert endpoint.get("/metrics", headers=bearer(ALPHA)).status_code == 200
        wait_until(lambda: ask(ALPHA) == (200, None))


def test_without_keys_the_rate_is_that_of_an_address(serve_with):
    with serve_with(EndpointSettings(HttpOptions(requests_per_minute=1))) as endpoint:
        assert endpoint.chat().status_code == 200
        assert endpoint.chat().json()["error"]["code"] == "rate_limit_exceeded"


def test_buckets_refill_and_are_forgotten():
    now = 0.0
    rate = RateLimit(2, lambda: now)
    assert [rate.take(caller) for caller in "aaab"] == [0, 0, 30, 0]
    now = 45.0
    assert [rate.take("a"), rate.take("a")] == [0, 15]
    now = 61.0
    assert rate.take("a") == 0
    assert list(rate.buckets) == ["a"]


def test_large_heads_and_broken_http(endpoint):
    for _ in range(3):  # each request of a connection has the whole room, and its body takes none
        assert endpoint.post(TEXT, {"prompt": "x", "user": "u" * 99_000}, headers={"x": "a" * 60_000}).is_success
    with connect(endpoint, b"GET / HTTP/1.1\r\nX: ".ljust(64 * 1024 + 1, b"a")) as connection:
        assert refusal(connection) == (431, "headers_too_large")
    with connect(endpoint, b"hello\r\n\r\n") as connection:
        assert refusal(connection) == (400, "invalid_http")


def test_slow_clients_are_cut_off_and_slow_answers_are_not(serve_with, caplog):
    with serve_with(EndpointSettings(), ConnectionLimits(1.0)) as endpoint, ExitStack() as held:
        go_on = threading.Event()
        endpoint.engine.script = [go_on, b"ok", (257,)]
        endpoint.engine.scripts = {"x": [*[Delta("a" * 2**20)] * 16, threading.Event()]}
        patient = held.enter_context(endpoint.http.stream("POST", TEXT, json={"prompt": "hi", "stream": True}))
        sent = (b"", POST[:30], POST + BODY[:5], POST + BODY)
        silent, head, body, _never_reads = (held.enter_context(connect(endpoint, one)) for one in sent)
        assert silent.recv(1) == b""
        assert refusal(head) == refusal(body) == (408, "request_timeout")
        wait_until(lambda: len(endpoint.engine.aborted) == 1, 30)
        go_on.set()
        assert patient.read().endswith(b"[DONE]\n\n")
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.system
@pytest.mark.parametrize("closing_header", [b"", b"Connection: close\r\n"], ids=["keep-alive", "close"])
def test_a_client_that_keeps_reading_gets_all_and_counts_until_then(serve_with, closing_header):
    """For three time-outs it reads so little that the kernel takes nothing more from the server."""
    body = b'{"prompt": "x"}'
    head = POST.partition(b"Content-Length")[0] + closing_header + b"Content-Length: %d\r\n\r\n" % len(body)
    with serve_with(EndpointSettings(HttpOptions(max_requests=1)), ConnectionLimits(1.0)) as endpoint:
        endpoint.engine.scripts = {"x": [Delta("a" * 2**24), (257,)]}
        with connect(endpoint) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**16)
            connection.sendall(head + body)
            answer = http.client.HTTPResponse(connection)
            answer.begin()
            received = b""
            for _ in range(30):
                received += answer.read(2**15)
                time.sleep(0.1)
            assert endpoint.complete().status_code == 503
            assert len(json.loads(received + answer.read())["choices"][0]["text"]) == 2**24


def test_an_idle_connection_makes_room_and_a_busy_one_does_not(serve_with):
    with serve_with(EndpointSettings(), ConnectionLimits(max_connections=1)) as endpoint:
        endpoint.engine.script = [threading.Event()]
        with connect(endpoint) as idle, connect(endpoint, POST + BODY):
            assert idle.recv(1) == b""
            wait_until(lambda: endpoint.engine.running == 1, 30)
            with connect(endpoint) as third:
                assert refusal(third) == (503, "too_many_connections")


@pytest.mark.parametrize("protocol", [b"h2c", b"websocket", b"TLS/1.2"])
@pytest.mark.parametrize("piece_bytes", [7, 1 << 20])
def test_an_offer_to_upgrade_is_passed_over(endpoint, caplog, protocol, piece_bytes):
    offer = b"Upgrade: %s\r\nConnection: Upgrade, HTTP2-Settings\r\nContent-Type: application/json\r\n" % protocol
    post = b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\n" + offer
    padded = BODY + b" " * min(piece_bytes, 100_000)  # a body may be larger than a head
    sent = post + b"Content-Length: %d\r\n\r\n%s" % (len(padded), padded)
    sent += b"GET /health HTTP/1.1\r\nHost: localhost\r\n" + offer + b"\r\n"
    sent += post + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(BODY), BODY)
    sent += post + b"Connection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
    with connect(endpoint) as connection, connection.makefile("rb") as answers:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for start in range(0, len(sent), piece_bytes):
            connection.sendall(sent[start : start + piece_bytes])
        received = answers.read()
    assert (received.count(b"HTTP/1.1 200"), received.count(b"[DONE]"), caplog.text) == (4, 3, "")
