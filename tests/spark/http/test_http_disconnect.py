"""A client that leaves: its generation is cancelled, in both modes, and nothing else is touched."""

import json
import socket
import threading
from http.client import HTTPResponse
from typing import Any
from urllib.parse import urlsplit

import httpx
import pytest

from tests.support.processes import wait_until

EOS = 257


def open_request(url: str, body: object) -> socket.socket:
    """Send a completion request on a bare socket, which the test closes when it likes."""
    parts = urlsplit(url)
    data = json.dumps(body).encode()
    head = (
        f"POST /v1/completions HTTP/1.1\r\nHost: {parts.netloc}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
    )
    connection = socket.create_connection((parts.hostname, parts.port), timeout=30)
    connection.sendall(head.encode() + data)
    return connection


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("script", [[30.0], [b"a", 30.0]], ids=["prefill", "decode"])
def test_leaving_cancels(endpoint: Any, stream: bool, script: list[object]) -> None:
    endpoint.engine.script = script
    before = endpoint.sample('dspark:request_success_total{finished_reason="abort"}')
    connection = open_request(endpoint.url, {"prompt": "x", "stream": stream})
    wait_until(lambda: endpoint.engine.running == 1)
    connection.close()
    wait_until(lambda: endpoint.engine.running == 0)
    assert endpoint.engine.aborted == [endpoint.engine.requests[0].request_id]
    after = endpoint.sample('dspark:request_success_total{finished_reason="abort"}')
    assert after == before + 1


def test_leaving_cancels_every_choice(endpoint: Any) -> None:
    endpoint.engine.script = [30.0]
    connection = open_request(endpoint.url, {"prompt": ["x", "y", "z"]})
    wait_until(lambda: endpoint.engine.running == 3)
    connection.close()
    wait_until(lambda: endpoint.engine.running == 0)


def test_leaving_a_stream_through_a_client(endpoint: Any) -> None:
    endpoint.engine.script = [b"a", 30.0]
    body = {"prompt": "x", "stream": True}
    with httpx.stream("POST", f"{endpoint.url}/v1/completions", json=body) as response:
        assert next(response.iter_text()).startswith("data: ")
    wait_until(lambda: endpoint.engine.running == 0)


def test_other_requests_go_on(endpoint: Any) -> None:
    gone = threading.Event()
    endpoint.engine.scripts = {"stay": [b"a", gone, b"b", (EOS,)], "go": [30.0]}
    leaving = open_request(endpoint.url, {"prompt": "go"})
    staying = open_request(endpoint.url, {"prompt": "stay"})
    wait_until(lambda: endpoint.engine.running == 2)
    leaving.close()
    wait_until(lambda: endpoint.engine.running == 1)
    gone.set()
    with HTTPResponse(staying) as response:
        response.begin()
        assert b'"text":"ab"' in response.read()
    staying.close()
    assert len(endpoint.engine.aborted) == 1


def test_finished_answers_are_not_counted_as_aborted(endpoint: Any) -> None:
    assert endpoint.complete().status_code == 200
    assert endpoint.complete(stream=True).status_code == 200
    assert endpoint.engine.aborted == []
