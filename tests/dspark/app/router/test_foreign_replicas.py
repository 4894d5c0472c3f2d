"""The router in front of servers that are not dspark's: what HTTP/1.1 allows them, and vLLM's engine that hangs."""

import http.server
import socket
import threading

import pytest

from dspark.app.router import reports
from dspark.app.router.fleet import RouterTiming
from dspark_spark.http import EndpointSettings
from tests.dspark.app.router.routers import router_in_thread
from tests.support.processes import wait_until

JSON = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n"
OK = JSON + b"content-length: 2\r\n\r\n{}"
EVENTS = b"data: {}\n\ndata: [DONE]\n\n"
STREAM = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
STREAM += b"%x\r\n%s\r\n0\r\n\r\n" % (len(EVENTS), EVENTS)


def format_status(status, body=b"{}"):
    return b"HTTP/1.1 %d Mock\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body)


class Mock:
    """A replica that answers a POST with what `answer` returns for its handler, and a GET by `get_answers`."""

    def __init__(self, stack, answer=lambda handler: OK):
        self.posts = []
        self.get_answers = {}
        mock = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            is_reused = False

            def do_GET(self):
                self.is_reused = True
                self.wfile.write(mock.get_answers.get(self.path, OK))

            def do_POST(self):
                self.rfile.read(int(self.headers["content-length"]))
                mock.posts.append(self.headers)
                self.wfile.write(answer(self))

            def log_message(self, *arguments):
                pass

        server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        stack.callback(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"


def closing_after(data):
    def answer(handler):
        handler.close_connection = True
        return data

    return answer


def route(stack, *mocks, **timing):
    urls = [mock.url for mock in mocks]
    port, _, fleet = stack.enter_context(router_in_thread(urls, EndpointSettings(), timing=RouterTiming(**timing)))
    return port, fleet


def post(port, headers="connection: close\r\ncontent-length: 2", body="{}", version="1.1"):
    """Return the head and the raw body of the router's answer."""
    with socket.create_connection(("127.0.0.1", port), 120) as connection, connection.makefile("rb") as answer:
        connection.sendall(f"POST /x HTTP/{version}\r\nhost: localhost\r\n{headers}\r\n\r\n{body}".encode())
        return answer.read().split(b"\r\n\r\n", 1)


@pytest.mark.parametrize(
    "answer",
    [
        lambda handler: b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nx-hop: 1\r\n\r\n" + OK,
        closing_after(JSON + b"\r\n{}"),
        lambda handler: JSON + b"connection: X-Hop\r\nx-hop: 1\r\ncontent-length: 2\r\n\r\n{}",
        lambda handler: JSON + b"transfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nx-hop: 1\r\n\r\n",
    ],
    ids=["interim answers", "no length", "a field of the connection", "a trailer"],
)
def test_the_client_gets_just_the_final_answer(stack, answer):
    mock = Mock(stack, answer)
    head, body = post(route(stack, mock)[0], "content-length: 2", version="1.0")
    assert (head[:12], body, len(mock.posts)) == (b"HTTP/1.1 200", b"{}", 1)
    assert b"x-hop" not in head


def test_an_answer_that_is_shorter_than_its_length_is_a_loss(stack):
    head, _ = post(route(stack, Mock(stack, closing_after(OK[:-1])))[0])
    assert head.startswith(b"HTTP/1.1 502")


def test_a_replica_gets_neither_the_fields_of_the_connection_nor_trailers(stack):
    mock = Mock(stack)
    headers = "connection: close\r\nconnection: a, X-Hop\r\nx-hop: 1\r\nx-kept: 1\r\ntransfer-encoding: chunked"
    post(route(stack, mock)[0], headers, "2\r\n{}\r\n0\r\nx-late: 1\r\n\r\n")
    assert [name in mock.posts[0] for name in ("x-kept", "x-hop", "x-late")] == [True, False, False]


def test_a_client_of_http_1_0_gets_a_stream_without_chunks(stack):
    head, body = post(route(stack, Mock(stack, lambda handler: STREAM))[0], "content-length: 2", version="1.0")
    assert (b"chunked" in head, body) == (False, EVENTS)


def test_a_request_that_meets_the_close_of_an_idle_connection_loses_no_replica(stack):
    mock = Mock(stack, lambda handler: closing_after(b"")(handler) if handler.is_reused else OK)
    port, fleet = route(stack, mock, report_interval_s=3600)  # a suspended replica would stay out
    head, _ = post(port)
    assert (head[:12], len(mock.posts), fleet.is_up) == (b"HTTP/1.1 200", 2, True)


def test_a_request_that_ends_its_replicas_in_silence_spares_the_third(stack):
    def crash(handler):
        handler.server.shutdown()
        handler.server.socket.close()
        return closing_after(b"")(handler)

    mocks = [Mock(stack, crash) for _ in range(3)]
    head, _ = post(route(stack, *mocks, report_interval_s=3600)[0])
    assert (head[:12], sorted(len(mock.posts) for mock in mocks)) == (b"HTTP/1.1 502", [0, 1, 1])


@pytest.mark.parametrize("is_guarded", [False, True])
def test_a_vllm_whose_engine_hangs_loses_its_requests_to_another(stack, monkeypatch, is_guarded):
    monkeypatch.setattr(reports, "ENGINE_TRIAL_INTERVAL_S", 0)
    released = threading.Event()
    hung = Mock(stack, lambda handler: released.wait(120) and b"")
    healthy = Mock(stack)
    stack.callback(released.set)
    if is_guarded:
        hung.get_answers["/health_generate"] = format_status(401)
    port, fleet = route(stack, hung, healthy, report_interval_s=0.01)
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), 120))
    connection.sendall(b"POST /x HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n{}")
    assert wait_until(lambda: hung.posts)
    trial_route = "/health?max_stall_s=12" if is_guarded else "/health_generate"
    hung.get_answers[trial_route] = format_status(503)
    assert connection.recv(12) == b"HTTP/1.1 200"
    assert (len(healthy.posts), fleet.scheduler.count_ready_replicas()) == (1, 1)
    del hung.get_answers[trial_route]
    assert wait_until(lambda: fleet.scheduler.count_ready_replicas() == 2)


def test_a_request_that_stalls_one_engine_after_another_is_still_answered(stack, monkeypatch):
    monkeypatch.setattr(reports, "ENGINE_TRIAL_INTERVAL_S", 0)

    def take_a_long_step(handler):
        mock = next(mock for mock in mocks if mock.url.endswith(f":{handler.server.server_port}"))
        other = mocks[1 - mocks.index(mock)]
        assert wait_until(lambda: not other.get_answers and fleet.scheduler.count_ready_replicas() == 2)
        mock.get_answers["/health_generate"] = format_status(503)
        assert wait_until(lambda: not fleet.scheduler.replicas[mock.url].is_up)
        mock.get_answers.clear()
        return OK if mock is mocks[1] else b""

    mocks = [Mock(stack, take_a_long_step) for _ in range(2)]
    port, fleet = route(stack, *mocks, report_interval_s=0.01)
    head, _ = post(port)
    assert (head[:12], [len(mock.posts) for mock in mocks]) == (b"HTTP/1.1 200", [1, 1])


@pytest.mark.parametrize(
    "trial_answers",
    [
        [format_status(503, b'{"reason": "sleeping"}'), OK],
        [format_status(404), OK],
        [format_status(503), format_status(503)],
    ],
    ids=["asleep", "a release without trials", "all are slow"],
)
def test_a_vllm_stays_if_nothing_is_gained_without_it(stack, trial_answers):
    mocks = [Mock(stack), Mock(stack)]
    for mock, answer in zip(mocks, trial_answers, strict=True):
        mock.get_answers["/health_generate"] = answer
    _, fleet = route(stack, *mocks, report_interval_s=3600)
    assert fleet.scheduler.count_ready_replicas() == 2
    assert fleet.scheduler.replicas[mocks[0].url].report.is_stalled == (trial_answers[1] != OK)
