"""What usual clients and proxies send without being asked: every one of these requests must be answered."""

import gzip
import json
import zlib
from collections.abc import Callable
from typing import Any

import pytest

from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointServer, EndpointSettings

CHAT = "/v1/chat/completions"
USER = {"role": "user", "content": "hi"}
JSON = {"content-type": "application/json"}

ANSWER_OF_THE_CLIENT = {
    "content": "yes",
    "refusal": None,
    "role": "assistant",
    "annotations": None,
    "audio": None,
    "function_call": None,
    "tool_calls": None,
}
"""`message.model_dump()` of the official client, put back into the history."""

NO_PENALTIES = {"presence_penalty": 0, "frequency_penalty": 0, "top_p": 1}

USUAL = {
    "LibreChat": {"temperature": 1, "user": "65f1", "stream": True, **NO_PENALTIES},
    "litellm leaves null out": {"messages": [USER, {"role": "assistant"}, USER]},
    "greedy by top_p too": {"temperature": 0, "top_p": 0},
    "top_p 0 alone": {"top_p": 0.0},
    "unsigned seed": {"seed": 2**64 - 1},
    "a whole number written as a float": {"max_tokens": 16.0, "seed": 5.0, "top_k": 40.0},
    "a turn that said nothing": {"messages": [USER, {"role": "assistant", "content": None}, USER]},
    "the client's own message": {"messages": [USER, ANSWER_OF_THE_CLIENT, USER]},
    "more than the context": {"max_tokens": 32_000},
    "no tools, chosen freely": {"tools": [], "tool_choice": "auto", "function_call": "auto"},
}


@pytest.mark.parametrize("fields", USUAL.values(), ids=USUAL)
def test_usual_values_are_taken(endpoint: Any, fields: dict[str, object]) -> None:
    response = endpoint.chat(**fields)
    assert response.status_code == 200, response.text
    assert "x-dspark-ignored-params" not in response.headers


def test_defaults_of_langchains_completions(endpoint: Any) -> None:
    defaults = {"temperature": 0.7, "max_tokens": 256, "n": 1, "logprobs": None, "seed": None, **NO_PENALTIES}
    assert endpoint.complete(prompt=["hi"], **defaults).status_code == 200


def test_an_unsigned_seed_is_the_same_64_bits(endpoint: Any) -> None:
    for seed in (2**63 - 1, 2**63, 2**64 - 1):
        endpoint.chat(seed=seed)
    assert [one.params.seed for one in endpoint.engine.requests] == [2**63 - 1, -(2**63), -1]


@pytest.mark.parametrize("coding", ["gzip", "deflate", "identity"])
def test_packed_bodies(endpoint: Any, coding: str) -> None:
    pack: dict[str, Callable[[bytes], bytes]] = {"gzip": gzip.compress, "deflate": zlib.compress, "identity": bytes}
    body = pack[coding](json.dumps({"messages": [USER]}).encode())
    response = endpoint.http.post(CHAT, content=body, headers=JSON | {"content-encoding": coding})
    assert response.status_code == 200, response.text


def test_a_body_from_a_file_with_a_byte_order_mark(endpoint: Any) -> None:
    body = json.dumps({"messages": [USER]}).encode("utf-8-sig")
    assert endpoint.http.post(CHAT, content=body, headers=JSON).status_code == 200


def test_packed_bodies_that_cannot_be_used(serve_with: Callable[..., Any]) -> None:
    """A small body may unpack to a large one: the limit is on what comes out."""
    large = json.dumps({"messages": [USER], "user": "x" * 10_000}).encode()
    with serve_with(EndpointSettings(max_body_bytes=4096)) as endpoint:
        for body, coding, status in (
            (gzip.compress(large), "gzip", 413),
            (gzip.compress(b"{}")[:-3], "gzip", 400),
            (b"{}", "gzip", 400),
            (b"{}", "br", 415),
        ):
            response = endpoint.http.post(CHAT, content=body, headers=JSON | {"content-encoding": coding})
            assert response.status_code == status, response.text


@pytest.mark.parametrize("path", [f"{CHAT}/", f"/{CHAT}", "/v1//chat/completions"])
def test_slashes_too_many_do_not_matter(endpoint: Any, path: str) -> None:
    response = endpoint.http.post(f"{endpoint.url}{path}", json={"messages": [USER]})
    assert (response.status_code, response.history) == (200, [])


def test_slashes_open_no_path_that_wants_a_key(serve_with: Callable[..., Any], tmp_path: Any) -> None:
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("secret-key\n")
    with serve_with(EndpointSettings(HttpOptions(api_key_file=keys))) as endpoint:
        assert endpoint.get("/health/").status_code == 200
        for path in ("/v1/models/", "//v1/models", "/health/../v1/models", "//metrics"):
            assert endpoint.http.get(f"{endpoint.url}{path}").status_code in (401, 404)


def test_idle_connections_outlast_those_of_proxies() -> None:
    """Who closes first must be the proxy: it cannot know of a server's close when it sends the next request."""
    assert EndpointServer(lambda *_: None, "127.0.0.1", 0).config.timeout_keep_alive > 600
