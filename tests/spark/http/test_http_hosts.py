"""A loopback server without a key refuses DNS rebinding, and nothing else. No name is looked up."""

import socket

import pytest

from dspark.app.serving.endpoints import endpoint_settings
from dspark.startup.settings import HttpOptions
from dspark_spark.requests.defaults import SamplingDefaults

PAGE = {"host": "site.example:PORT", "origin": "http://site.example:PORT"}


def ask(endpoint, headers):
    port = endpoint.url.rpartition(":")[2]
    return endpoint.get("/v1/models", headers={name: value.replace("PORT", port) for name, value in headers.items()})


@pytest.mark.parametrize(
    "headers",
    [
        PAGE,
        PAGE | {"origin": "null"},
        PAGE | {"host": "localhost.example"},
        PAGE | {"x-forwarded-for": "127.0.0.1"},  # which the page's script can add
        {"host": "site.example", "user-agent": "Mozilla/5.0 (X11) Gecko/20100101 Firefox/140.0"},
        {"host": "site.example", "referer": "http://site.example/"},
    ],
)
def test_a_foreign_page_is_refused(endpoint, headers):
    answer = ask(endpoint, headers)
    assert (answer.status_code, "--allowed-host" in answer.text) == (421, True)


def test_local_pages_programs_and_proxies_are_served(endpoint):
    names = ("LOCALHOST.", "[::1]", "0.0.0.0", "chat.localhost", "host.docker.internal", socket.gethostname())
    for headers in (
        *(PAGE | {"host": f"{name}:PORT"} for name in names),
        {"host": "site.example", "sec-fetch-mode": "cors", "user-agent": "node"},
        {"host": "site.example", "user-agent": "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4"},
        PAGE | {"origin": "https://site.example"},
        PAGE | {"via": "1.1 Caddy"},
        PAGE | {"host": "site.example", "x-forwarded-host": "site.example"},
        PAGE | {"connection": "close", "x-real-ip": "127.0.0.1"},
    ):
        assert ask(endpoint, headers).status_code == 200, headers


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({}, 421),
        ({"host": "::1"}, 421),
        ({"host": "0.0.0.0"}, 200),
        ({"api_key": ["key"]}, 200),
        ({"allowed_host": ["site.example"]}, 200),
        ({"allowed_origins": ["http://site.example:*"]}, 200),
    ],
)
def test_the_options_decide(serve_with, options, status):
    with serve_with(endpoint_settings(HttpOptions(**options), SamplingDefaults(), {})) as endpoint:
        assert ask(endpoint, PAGE | {"x-api-key": "key"}).status_code == status
