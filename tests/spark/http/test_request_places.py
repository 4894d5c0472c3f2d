"""A client that has its whole answer can ask again at once, even if the server still cleans up after that request."""

import asyncio

import pytest

from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointSettings, limits

LENGTH = [(b"content-length", b"4")]


@pytest.mark.parametrize(
    ("headers", "more_body", "expected_statuses"),
    [
        pytest.param([], False, [429, 200], id="the last message"),
        pytest.param(LENGTH, True, [429, 200], id="the last byte of a forwarded answer"),
        pytest.param([], True, [429, 429], id="a stream that goes on"),
    ],
)
def test_a_place_is_free_once_the_answer_is_complete(headers, more_body, expected_statuses, monkeypatch):
    monkeypatch.setattr(limits, "access_record", lambda scope: {"key": "alpha"})
    monkeypatch.setattr(limits, "find_journal", lambda scope: None)
    statuses = []

    async def ask(path):
        async def send(message):
            if path == "/again" and message["type"] == "http.response.start":
                statuses.append(message["status"])

        await middleware({"type": "http", "method": "POST", "path": path}, None, send)

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for is_unfinished in (True, more_body):
            await send({"type": "http.response.body", "body": b"ab", "more_body": is_unfinished})
            if scope["path"] == "/first":
                await ask("/again")

    middleware = limits.RequestLimits(app, EndpointSettings(HttpOptions(max_requests_per_key=1)))
    asyncio.run(ask("/first"))
    assert statuses == expected_statuses
    assert not middleware._running_by_caller


def test_a_request_gets_the_place_of_a_stream_that_its_client_has_just_closed(monkeypatch):
    monkeypatch.setattr(limits, "access_record", lambda scope: {"key": "alpha"})
    monkeypatch.setattr(limits, "find_journal", lambda scope: None)
    monkeypatch.setattr(limits, "_CONCURRENCY_WAIT_S", 60)
    served_paths = []

    async def app(scope, receive, send):
        served_paths.append(scope["path"])
        await asyncio.sleep(0.02)

    async def send(message):
        pass

    async def ask_twice():
        scopes = [{"type": "http", "method": "POST", "path": path} for path in ("/first", "/again")]
        await asyncio.gather(*(middleware(scope, None, send) for scope in scopes))

    middleware = limits.RequestLimits(app, EndpointSettings(HttpOptions(max_requests_per_key=1)))
    asyncio.run(ask_twice())
    assert served_paths == ["/first", "/again"]
