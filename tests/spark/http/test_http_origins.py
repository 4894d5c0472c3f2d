"""Browsers may call the endpoint from the pages that the operator allows, and from no others."""

import socket

import httpx
import pytest

from dspark.errors import UserError
from dspark.process.access.origins import origin_pattern
from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointSettings
from dspark_spark.http.placeholder import PlaceholderServer
from tests.spark.http.conftest import running_endpoint

PAGE = "http://localhost:3000"
ALLOWED = "access-control-allow-origin"
ASKS = {"origin": PAGE, "access-control-request-method": "POST"}
KEYED = {"origin": PAGE, "authorization": "Bearer k"}


@pytest.fixture(scope="module")
def shared_endpoint():
    settings = EndpointSettings(HttpOptions(allowed_origins=[f'["{PAGE}"]'], api_key=["k"], allowed_host=["127.0.0.1"]))
    with running_endpoint(settings) as endpoint:
        yield endpoint


@pytest.mark.parametrize(
    ("value", "allowed", "others"),
    [
        (PAGE, PAGE, f"{PAGE}1 http://localhost https://localhost:3000 null"),
        ("HTTPS://Chat.test:443/", "https://chat.test", "https://chatxtest https://chat.test.evil.test"),
        ("http://localhost:*", f"{PAGE} http://localhost", "http://localhost.test http://localhost:1.test"),
        ("https://*.lab.test", "https://a.lab.test https://a.b.lab.test", "https://lab.test https://xlab.test"),
        ("moz-extension://*, null", "moz-extension://1-a null", "http://a nullx"),
        ('["http://[::1]:81", "app://a"]', "http://[::1]:81 app://a", "http://1:81"),
        ("*", f"{PAGE} null", ""),
    ],
)
def test_which_origins_a_value_allows(value, allowed, others):
    pattern = origin_pattern([value])
    assert [one for one in (*allowed.split(), *others.split(), "") if pattern.fullmatch(one)] == allowed.split()


@pytest.mark.parametrize("value", ["", "localhost:3000", f"{PAGE}/chat", "http://a*", f"[{PAGE}]", "[1]", "[" * 9999])
def test_what_is_no_origin_is_refused_with_an_example(value):
    with pytest.raises(UserError, match=f"--allowed-origins .*{PAGE}"):
        origin_pattern([value])


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses", "/v1/messages", "/v1/models"])
def test_a_preflight_needs_no_key(endpoint, path):
    asked = {"access-control-request-headers": "authorization,x-a", "access-control-request-private-network": "true"}
    answer = endpoint.http.options(path, headers=ASKS | asked)
    allows = [answer.headers[f"access-control-allow-{name}"] for name in ("origin", "headers", "private-network")]
    assert (answer.status_code, allows) == (204, [PAGE, "authorization,x-a", "true"])
    assert "x-request-id" in answer.headers


@pytest.mark.parametrize(
    ("headers", "status", "code"),
    [
        (ASKS | {"origin": "http://other.test"}, 403, "origin_not_allowed"),
        (ASKS | {"host": "other.test"}, 421, "host_not_allowed"),
        ({"origin": PAGE}, 401, "invalid_api_key"),
    ],
)
def test_other_questions_are_refused(endpoint, headers, status, code):
    answer = endpoint.http.options("/v1/models", headers=headers)
    assert (answer.status_code, answer.json()["error"]["code"]) == (status, code)
    assert (ALLOWED in answer.headers) == (headers["origin"] == PAGE)


def test_the_page_can_read_answers_streams_and_errors(endpoint, monkeypatch):
    def ask(headers, **fields):
        return endpoint.post("/v1/completions", {"prompt": "hi"} | fields, headers=headers)

    other, answers = ask(KEYED | {"origin": "null"}), [ask(KEYED), ask(KEYED, stream=True), ask({"origin": PAGE})]
    monkeypatch.setattr(endpoint.engine, "is_alive", None)
    answers.append(ask(KEYED))
    assert [answer.status_code for answer in answers] == [200, 200, 401, 500]
    for answer in answers:
        assert (answer.headers[ALLOWED], answer.headers["access-control-expose-headers"]) == (PAGE, "*")
    assert (other.status_code, ALLOWED in other.headers, other.headers["vary"]) == (200, False, "Origin")


@pytest.mark.parametrize("values", [None, ["[]"]])
def test_closed_by_default(values):
    with running_endpoint(EndpointSettings(HttpOptions(allowed_origins=values))) as endpoint:
        answer = endpoint.http.options("/v1/models", headers=ASKS)
    assert (answer.status_code, ALLOWED in answer.headers) == (405, False)


def test_the_page_learns_that_the_group_is_down():
    with socket.create_server(("127.0.0.1", 0)) as listener, httpx.Client(trust_env=False, timeout=60) as http:
        stand_in, url = (
            PlaceholderServer([listener], HttpOptions(allowed_origins=[PAGE]), restarts=True),
            f"http://127.0.0.1:{listener.getsockname()[1]}/",
        )
        stand_in.start("a rank is lost")
        try:
            answers = [http.options(url, headers=ASKS), http.post(url, headers=KEYED)]
        finally:
            stand_in.stop()
    assert [(answer.status_code, answer.headers[ALLOWED]) for answer in answers] == [(204, PAGE), (503, PAGE)]
