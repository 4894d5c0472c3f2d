"""Without a key, /health and /ready of a server, a router or a placeholder answer only their status."""

import socket

import httpx
import pytest
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from dspark.process.access import api_keys, status_token
from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointSettings
from dspark_spark.http.app import guarded_app
from dspark_spark.http.placeholder import PlaceholderServer
from dspark_spark.requests import router_protocol

SECRET = "the router's secret"
HASHED_KEY = HttpOptions(api_key=[f"sha256:{api_keys.digest(b'hush').hex()}"])
KEY = {"x-api-key": "hush"}
TOKEN = {status_token.HEADER: status_token.derive(SECRET)}
FORWARDED = {router_protocol.SECRET_HEADER.decode(): SECRET}
QUEUE = {router_protocol.QUEUE_HEADER.decode(): "router 0"}


@pytest.fixture(autouse=True)
def router_secret(monkeypatch):
    monkeypatch.setenv(router_protocol.SECRET_VARIABLE, SECRET)


def serve(body, status=200, http=HASHED_KEY):
    def answer(request):
        return JSONResponse(body, status, {"retry-after": "3", "x-host": "laptop"})

    routes = [Route(path, answer, methods=["GET", "POST"]) for path in ("/health", "/ready", "/version")]
    return TestClient(guarded_app(routes, EndpointSettings(http, router_secret=SECRET)), "http://127.0.0.1")


@pytest.mark.parametrize("path", ["/health", "/ready", "/ready/", "/ready?model=a"])
@pytest.mark.parametrize(
    ("body", "status", "word"),
    [
        ({"status": "ready", "engine": {"host": "laptop"}}, 200, "ready"),
        ({"error": {"message": "laptop is lost"}}, 503, "unavailable"),
    ],
)
def test_only_a_key_or_a_part_of_dspark_gets_more_than_the_status(path, body, status, word):
    client = serve(body, status)
    wrong_secret = dict.fromkeys(FORWARDED, "wrong")
    wrong_token = {status_token.HEADER: status_token.derive("wrong")}
    for headers in ({}, {"x-api-key": "wrong"}, wrong_token, FORWARDED, QUEUE, QUEUE | wrong_secret):
        answer = client.get(path, headers=headers)
        assert (answer.status_code, answer.json()) == (status, {"status": word})
        assert answer.headers["retry-after"] == "3"
        assert "x-host" not in answer.headers
    for headers in (KEY, TOKEN, FORWARDED | TOKEN, FORWARDED | QUEUE):
        assert client.get(path, headers=headers).json() == body
    assert serve(body, status, HttpOptions()).get(path).json() == body


def test_the_status_token_opens_nothing_else():
    client = serve({})
    for headers in (TOKEN, FORWARDED | QUEUE):
        assert client.get("/version", headers=headers).status_code == 401
        assert client.post("/ready", headers=headers).status_code == 401


def test_a_placeholder_tells_its_reason_only_to_a_client_with_a_key():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        placeholder = PlaceholderServer([listener], HASHED_KEY, restarts=True)
        placeholder.start("laptop is lost")
        try:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
                answers = [client.get(path) for path in ("/health", "/ready", "/", "/v1/models")]
                assert "laptop" in client.get("/v1/models", headers=KEY).text
                assert "laptop" in client.get("/ready", headers=TOKEN).json()["engine"]["outage"]
        finally:
            placeholder.stop()
    assert [answer.status_code for answer in answers] == [200, 503, 503, 401]
    assert answers[0].json() == {"status": "restarting"}
    assert not [answer for answer in answers if "laptop" in answer.text]
