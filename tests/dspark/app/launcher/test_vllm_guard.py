"""A vLLM group asks for the API key on every route, although vLLM's own check covers only some."""

import os

import pytest
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, WebSocketRoute
from starlette.testclient import TestClient, WebSocketDenialResponse

from dspark.app.launcher import vllm_role
from dspark.process.access import api_keys
from dspark_vllm import PUBLIC_METRICS_VARIABLE, key_guard

FIRST_KEY = "a" * 32
SECOND_KEY = "b" * 32
PATHS = ("/v1/models", "/invocations", "/tokenize", "/metrics", "/version", "/health_generate", "/health/x", "/")


async def answer_like_vllm(scope, receive, send):
    has_key = dict(scope["headers"]).get(b"authorization") == f"Bearer {os.environ['VLLM_API_KEY']}".encode()
    status = 401 if scope["path"].startswith("/v1") and not has_key else 200
    await PlainTextResponse("", status)(scope, receive, send)


@pytest.fixture
def start(monkeypatch):
    """Run the role up to its `exec`, and return a client of a stand-in for vLLM, or None if it has no guard."""
    monkeypatch.setattr(os, "environ", {})

    def start_role(*options):
        words = []
        monkeypatch.setattr(os, "execv", lambda program, arguments: words.extend(arguments))
        vllm_role.main(["model", *map(str, options)])
        if "--middleware" not in words:
            return None
        module, name = words[words.index("--middleware") + 1].rsplit(".", 1)
        assert module == key_guard.__name__
        app = Starlette(routes=[WebSocketRoute("/socket", lambda socket: socket.accept()), Mount("", answer_like_vllm)])
        app.add_middleware(CORSMiddleware, allow_origins=["*"], allow_methods=["*"])
        app.add_middleware(getattr(key_guard, name))
        return TestClient(app)

    return start_role


@pytest.fixture
def key_file(tmp_path):
    file = tmp_path / "keys"
    file.touch(0o600)
    file.write_text(f"{FIRST_KEY}\nsha256:{api_keys.digest(SECOND_KEY.encode()).hex()}\n")
    return file


def list_statuses(client, key=None):
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    methods = ("GET", "POST", "OPTIONS")
    return {client.request(method, path, headers=headers).status_code for path in PATHS for method in methods}


def test_only_the_health_is_open(start, key_file):
    with start("--api-key-file", key_file) as client:
        assert client.get("/health").status_code == 200
        assert list_statuses(client) == list_statuses(client, os.environ["VLLM_API_KEY"]) == {401}
        with pytest.raises(WebSocketDenialResponse), client.websocket_connect("/socket"):
            pass
        preflight = {"Origin": "http://page", "Access-Control-Request-Method": "POST"}
        assert client.options("/v1/models", headers=preflight).headers["access-control-allow-origin"] == "*"


def test_all_keys_of_the_file_count_until_they_are_revoked(start, key_file):
    client = start("--api-key-file", key_file)
    assert list_statuses(client, FIRST_KEY) == list_statuses(client, SECOND_KEY) == {200}
    key_file.write_text(SECOND_KEY)
    assert list_statuses(client, FIRST_KEY) == {401}


def test_vllm_s_variable_guards_all_routes_too(start):
    assert start() is None
    os.environ["VLLM_API_KEY"] = FIRST_KEY
    client = start()
    assert list_statuses(client) == {401}
    assert list_statuses(client, FIRST_KEY) == {200}


def test_public_metrics_opens_nothing_else(start, key_file):
    os.environ[PUBLIC_METRICS_VARIABLE] = "1"
    client = start("--api-key-file", key_file)
    assert [path for path in PATHS if client.get(path).is_success] == ["/metrics"]


@pytest.mark.parametrize(("options", "variables"), [(["--grpc"], {}), ([], {"VLLM_USE_RUST_FRONTEND": "auto"})])
def test_a_front_end_that_takes_no_middleware_is_refused(start, key_file, options, variables):
    os.environ.update(variables)
    with pytest.raises(SystemExit, match="no_api_key: true"):
        start("--api-key-file", key_file, *options)
