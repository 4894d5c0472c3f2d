"""A vLLM group asks for the API key on every route, although vLLM's own check covers only some.

Its /health fails while its engine hangs, although vLLM's own does not.
"""

import asyncio
import itertools
import os
import pkgutil

import pytest
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, WebSocketRoute
from starlette.testclient import TestClient, WebSocketDenialResponse

from dspark.app.launcher import vllm_role
from dspark.process.access import api_keys
from dspark_vllm import PUBLIC_METRICS_VARIABLE, engine_watch
from tests.support.processes import wait_until

FIRST_KEY = "a" * 32
SECOND_KEY = "b" * 32
PATHS = ("/v1/models", "/invocations", "/tokenize", "/metrics", "/version", "/health_generate", "/health/x", "/")


async def answer_like_vllm(scope, receive, send):
    has_key = dict(scope["headers"]).get(b"authorization") == f"Bearer {os.environ['VLLM_API_KEY']}".encode()
    status = 401 if scope["path"].startswith("/v1") and not has_key else 200
    await PlainTextResponse("", status)(scope, receive, send)


@pytest.fixture
def start(monkeypatch):
    """Run the role up to its `exec`, and return a client of a stand-in for vLLM."""
    monkeypatch.setattr(os, "environ", {})

    def start_role(*options, vllm=answer_like_vllm):
        words = []
        monkeypatch.setattr(os, "execv", lambda program, arguments: words.extend(arguments))
        vllm_role.main(["model", *map(str, options)])
        app = Starlette(routes=[WebSocketRoute("/socket", lambda socket: socket.accept()), Mount("", vllm)])
        app.add_middleware(CORSMiddleware, allow_origins=["*"], allow_methods=["*"])
        for word, name in itertools.pairwise(words):
            if word == "--middleware":
                app.add_middleware(pkgutil.resolve_name(name))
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
    assert list_statuses(start(vllm=PlainTextResponse(""))) == {200}
    os.environ["VLLM_API_KEY"] = FIRST_KEY
    client = start()
    assert list_statuses(client) == {401}
    assert list_statuses(client, FIRST_KEY) == {200}


@pytest.mark.parametrize("has_keys", [False, True])
def test_the_health_fails_while_the_engine_hangs(start, key_file, monkeypatch, has_keys):
    monkeypatch.setattr(engine_watch, "ENGINE_TRIAL_INTERVAL_S", 0)
    trials = []

    async def hang_in_trials(scope, receive, send):
        if scope["path"] == "/health_generate":
            trials.append(asyncio.Event())
            await trials[-1].wait()
        await PlainTextResponse("")(scope, receive, send)

    with start(*(["--api-key-file", key_file] if has_keys else []), vllm=hang_in_trials) as client:
        assert wait_until(lambda: client.get("/health").is_success and trials)
        assert [client.get(f"/health?max_stall_s={limit}").status_code for limit in (0, 3600, "x")] == [503, 200, 200]
        assert len(trials) == 1
        client.portal.call(trials[0].set)
        assert wait_until(lambda: client.get("/health?max_stall_s=0").is_success)


def test_public_metrics_opens_nothing_else(start, key_file):
    os.environ[PUBLIC_METRICS_VARIABLE] = "1"
    client = start("--api-key-file", key_file)
    assert [path for path in PATHS if client.get(path).is_success] == ["/metrics"]


@pytest.mark.parametrize(("options", "variables"), [(["--grpc"], {}), ([], {"VLLM_USE_RUST_FRONTEND": "auto"})])
def test_a_front_end_that_takes_no_middleware_is_refused(start, key_file, options, variables):
    os.environ.update(variables)
    with pytest.raises(SystemExit, match="no_api_key: true"):
        start("--api-key-file", key_file, *options)
