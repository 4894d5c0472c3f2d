"""A real gateway with real model servers, on tiny models."""

import gzip
import json
import shutil
import signal
import socket
import subprocess
import sys
from types import SimpleNamespace

import httpx
import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.instances import children, registry, served_models
from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.model_server import ModelServer, server_arguments
from dspark.app.multi_model.options import MultiModelOptions
from dspark.app.multi_model.pool import ModelPool
from dspark.errors import UserError
from dspark.process.memory import host_memory
from dspark_spark.http import EndpointSettings, build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.app.multi_model.families import find_model_server, list_survivors
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.hub.other_programs import put
from tests.spark.http.conftest import ByteChatTokenizer, ScriptedEngine
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system

MESSAGES = {"messages": [{"role": "user", "content": "Why?"}], "max_tokens": 4}
ENDLESS = {"prompt": "a", "max_tokens": 2000, "ignore_eos": True, "stream": True, "n": 64}


def dspark(*words):
    return CliRunner().invoke(app, list(map(str, words)), "", catch_exceptions=False)


def error_code(response):
    return response.json()["error"]["code"]


@pytest.fixture(scope="module")
def server(packed_pair, tmp_path_factory):
    """Start a server in the background, with a piped configuration, and end it with `dspark stop`."""
    folder = tmp_path_factory.mktemp("models")
    shutil.copytree(packed_pair.target, folder / "first")
    config = {
        "models-dir": str(folder),
        "api-key": ["one", "two", "limited"],
        "max-requests-per-key": 3,
        "max-context": 2040,
        "models": {"first": {"max-context": 2020, "threads": 7, "alias": "nickname"}},
    }
    command = [sys.executable, "-m", "dspark.cli", "serve", "-d", "--port=0", "--threads=1", "--config=/dev/stdin"]
    subprocess.run(command, input=json.dumps(config), text=True, check=True)
    instance = registry.running()[-1]
    process = psutil.Process(instance.record.pid)
    url = instance.record.url
    with httpx.Client(base_url=url, headers={"x-api-key": "one"}, trust_env=False, timeout=300) as client:
        yield SimpleNamespace(client=client, folder=folder, process=process, url=url, log=instance.log)
    family = process.children(recursive=True)
    assert dspark("stop", url).exit_code == 0
    assert not list_survivors(family)
    assert "Traceback" not in instance.log.read_text()


def complete(server, model, key="one", **fields):
    body = {"model": model, "prompt": "a", "max_tokens": 4, **fields}
    return server.client.post("/v1/completions", json=body, headers={"x-api-key": key})


def status_of(server, model):
    return server.client.get(f"/v1/models/{model}").json()["status"]


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/v1/chat/completions", MESSAGES, '"model":"nickname"'),
        ("/v1/chat/completions", MESSAGES | {"stream": True}, "data: [DONE]"),
        ("/v1/chat/completions", MESSAGES | {"temperature": 9}, '"param":"temperature"'),
        ("/v1/messages", MESSAGES | {"stream": True}, "event: message_stop"),
        ("/v1/messages", MESSAGES | {"model": "absent"}, '"type":"not_found_error"'),
        ("/v1/messages/count_tokens", MESSAGES, '"input_tokens"'),
        ("/v1/responses", {"input": "Why?", "max_output_tokens": 16}, '"object":"response"'),
        ("/tokenize", {"prompt": "a"}, '"max_model_len":2020'),
        ("/detokenize", {"tokens": [40]}, '"prompt"'),
        ("/detokenize", {"model": None}, "model_required"),
        ("/detokenize", {"model": ["first"]}, "model_required"),
        ("/v1/embeddings", {}, "unsupported_route"),
    ],
)
def test_each_api_answers(server, path, body, expected):
    assert expected in server.client.post(path, json={"model": "nickname", **body}).text


def test_every_route_of_a_single_server_is_there(server):
    documented = server.client.get("/openapi.json").json()["paths"]
    single = build_app(ScriptedEngine(), ByteChatTokenizer(), ServerMetrics(0), EndpointSettings())
    paths = {route.path_format for route in single.routes if route.include_in_schema}
    assert paths - documented.keys() == {"/openapi.json", "/docs"}
    for path in ("/props", "/tokenizer_info", "/ui/state", "/trace", "/version", "/", "/docs"):
        answer = server.client.get(path, params={"model": "first"})
        assert (answer.status_code, answer.charset_encoding) == (200, "utf-8"), path
    assert server.client.get("/v1/models/first").json()["max_model_len"] == 2020
    assert "1 CPU thread)" in server.log.read_text()  # the command line overrides a model's section


def test_a_large_compressed_body_and_the_headers_of_its_answer_pass(server):
    body = json.dumps({"model": "first", "prompt": "a", "padding": "x" * 3_000_000})
    headers = {"content-type": "application/json", "content-encoding": "gzip", "x-request-id": "mine"}
    answer = server.client.post("/tokenize", content=gzip.compress(body.encode()), headers=headers)
    assert answer.headers["x-dspark-ignored-params"] == "padding"
    assert answer.headers["x-request-id"] == "mine"


def test_keys_guard_both_ports_and_share_no_cache(server):
    answers = [complete(server, "first", key, prompt="private " * 40).json() for key in ("one", "one", "two")]
    assert [answer["usage"]["prompt_tokens_details"]["cached_tokens"] > 0 for answer in answers] == [False, True, False]
    assert complete(server, "first", "wrong").status_code == 401
    assert "first" in [model["name"] for model in server.client.get("/ready").json()["engine"]["models"]]
    for path in ("/ready", "/ready?model=first"):
        assert server.client.get(path, headers={"x-api-key": ""}).json() == {"status": "ready"}

    connections = find_model_server(server.process, "first").net_connections()
    (address,) = [connection.laddr for connection in connections if connection.status == psutil.CONN_LISTEN]
    assert address.ip == "127.0.0.1"
    for path in ("/health", "/v1/models"):
        assert server.client.get(f"http://127.0.0.1:{address.port}{path}").status_code == 401


def test_limits_hold_and_a_client_that_leaves_ends_its_answer(server):
    key = {"x-api-key": "limited"}
    request = server.client.build_request("POST", "/v1/completions", json=ENDLESS | {"model": "first"}, headers=key)
    streams = [server.client.send(request, stream=True) for _ in range(3)]
    assert complete(server, "first", "limited").status_code == 429
    assert server.client.get("/props?model=first", headers=key).status_code == 429
    for stream in streams:
        stream.close()
    wait_until(lambda: server.client.get("/ready?model=first").json()["engine"]["load"]["running"] == 0)
    wait_until(lambda: "client left a stream" in server.log.read_text())


def test_a_request_cannot_name_a_path_or_an_ambiguous_model(server):
    for name in (str(server.folder / "first"), "./first", "embedded", "org/Tiny"):
        assert error_code(complete(server, name)) == "model_not_found"
    put(server.folder / "twin.gguf")
    put(server.folder / "twin" / "other.gguf")
    assert error_code(complete(server, "twin")) == "model_ambiguous"
    for link in ("link.gguf", "second-link.gguf"):
        (server.folder / link).symlink_to("twin/other.gguf")
    assert server.client.get("/v1/models/link").is_success  # the next listing then reads the folder again
    for model in ("twin", str(server.folder / "twin" / "other.gguf")):
        with pytest.raises(UserError, match="several models"):
            served_models.find_name(children.ServerAccess(server.url, "one"), model)


def test_run_finds_a_model_by_its_name_or_its_path(server, packed_pair):
    complete(server, "first")
    access = children.ServerAccess(server.url, "one")
    for model in ("nickname", str(server.folder / "first"), None):
        assert served_models.find_name(access, model) == "first"
    assert served_models.find_name(access, str(packed_pair.target)) is None
    assert served_models.find_name(children.ServerAccess(server.url, None), "first") is None
    assert dspark("run", "nickname", "Why?", "--api-key=one", "--max-tokens=4").exit_code == 0


def test_a_model_that_appears_vanishes_and_crashes_leaves_the_other_alone(server, packed_pair):
    assert complete(server, "first").is_success
    folder = shutil.copytree(packed_pair.target, server.folder / "second")
    assert status_of(server, "second")["value"] == "unloaded"
    from_other_site = server.client.get("/props?model=second", headers={"sec-fetch-site": "cross-site"})
    assert error_code(from_other_site) == error_code(server.client.get("/ui/state?model=second")) == "model_not_loaded"
    assert server.client.get("/props?model=second").json()["default_generation_settings"]["n_ctx"] == 2040

    families = list(text_string_to_metric_families(server.client.get("/metrics").text))
    (running,) = [family for family in families if family.name == "dspark:num_requests_running"]
    assert {sample.labels["model_name"] for sample in running.samples} == {"first", "second"}

    shutil.rmtree(folder)
    assert status_of(server, "second")["value"] == "loaded"
    with server.client.stream("POST", "/v1/completions", json=ENDLESS | {"model": "second"}) as stream:
        find_model_server(server.process, "second").kill()
        assert stream.read().endswith(b'"code":"model_failed"}}\n\ndata: [DONE]\n\n')
    wait_until(lambda: error_code(complete(server, "second")) == "model_unavailable")
    assert complete(server, "first").is_success
    assert status_of(server, "first")["loads"] == 1
    rows = wait_until(
        lambda: [line.split()[:2] for line in CliRunner().invoke(app, ["status", server.url]).stdout.splitlines()]
    )
    assert ["first", "loaded"] in rows
    assert ["second", "failed"] in rows


def test_cards_have_the_context_before_a_load_and_list_the_aliases(server, packed_pair):
    shutil.copytree(packed_pair.target, server.folder / "cold")
    assert server.client.get("/v1/models/COLD").json()["max_model_len"] == 2040
    cards = {card["id"]: card for card in server.client.get("/v1/models").json()["data"]}
    assert cards["cold"]["status"]["loads"] == 0
    assert (cards["nickname"]["root"], cards["nickname"]["meta"]["n_ctx"]) == ("first", 2020)


def test_a_model_is_unloaded_on_demand_and_polls_do_not_load_it(server, packed_pair):
    shutil.copytree(packed_pair.target, server.folder / "polled")
    assert error_code(server.client.get("/props?model=polled&autoload=false")) == "model_not_loaded"
    refused = server.client.post("/tokenize?autoload=false", json={"model": "polled", "prompt": "a"})
    assert error_code(refused) == "model_not_loaded"
    assert complete(server, "Polled").json()["model"] == "Polled"
    process = find_model_server(server.process, "polled")
    properties = server.client.get("/props?model=polled").json()

    assert complete(server, "first").is_success
    server.client.get("/props?model=polled")
    assert server.client.get("/v1/models").json()["data"][0]["id"] == "first"  # the most recently used

    with pytest.raises(UserError, match="asks for an API key"):
        dspark("stop", "polled")
    assert "unloaded" in dspark("stop", "polled", "--api-key=one").stdout
    assert not list_survivors([process])
    assert server.client.get("/props?model=polled").json() == properties
    assert server.client.get("/tokenizer_info?model=polled").is_success
    assert "is not loaded" in dspark("stop", server.url, "--model=polled", "--api-key=one").stdout
    assert server.client.post("/models/unload", json={"model": "polled"}).json() == {"success": True}
    assert error_code(server.client.post("/models/unload", json={"model": "absent"})) == "model_not_found"
    with pytest.raises(UserError, match="no running server of several models offers absent"):
        dspark("stop", "--model=absent", "--api-key=one")
    assert (status_of(server, "polled")["value"], status_of(server, "first")["value"]) == ("unloaded", "loaded")


@pytest.mark.expensive
def test_no_drafter_is_downloaded_and_nothing_outlives_a_killed_gateway(hub, packed_pair, tmp_path):  # noqa: F811
    drafters = {"whole": str(packed_pair.drafter), "lacking": "org/Tiny"}
    models = {name: {"target": str(packed_pair.target), "drafter": drafter} for name, drafter in drafters.items()}
    config = put(tmp_path / "config.json", json.dumps({"models": models}))
    with child("serve", "--port=0", "--threads=1", "--models-max=1", f"--config={config}") as gateway:
        url = gateway.wait_for(r"^ready: (\S+)")
        hub.reachable.append(("127.0.0.1", httpx.URL(url).port))
        with httpx.Client(base_url=url, trust_env=False, timeout=300) as client:
            assert client.get("/props?model=whole").is_success
            assert "the drafter org/Tiny" in client.get("/props?model=lacking").json()["error"]["message"]
            assert client.get("/ready?model=whole").json()["engine"]["workers"]
        assert hub.asked == []
        family = psutil.Process(gateway.process.pid).children(recursive=True)
        assert len(family) >= 2
        gateway.process.kill()
        wait_until(lambda: not list_survivors(family))


@pytest.mark.expensive
async def test_the_planner_counts_the_caches_that_loaded_models_have_not_filled_yet(packed_pair, monkeypatch):
    monkeypatch.setattr(host_memory, "free_bytes", lambda steady=False: 5 << 29)
    given = ["--threads=1", "--prefix-cache-gib=1"]

    def start_server(model):
        return ModelServer(model, server_arguments(given, model, None), {}, deadline_s=300)

    pool = ModelPool(MultiModelOptions(models_max=0), start_server)
    try:
        for name in "abc":
            async with pool.use(OfferedModel(name, str(packed_pair.target), packed_pair.target)):
                pass
        assert [name for name, model in pool.models.items() if model.server] == ["b", "c"]
    finally:
        pool.interrupt()
        for ended in [model.server.ended for model in pool.models.values() if model.server]:
            await ended


def is_refused(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


@pytest.mark.expensive
@pytest.mark.parametrize("presses", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_ctrl_c_drains_and_a_second_one_ends_the_streams(packed_pair, presses):
    options = ["--port=0", "--threads=1", "--shutdown-timeout=300", f"--models-dir={packed_pair.target.parent}"]
    with child("serve", *options) as gateway:
        url = gateway.wait_for(r"^ready: (\S+)")
        body = ENDLESS | {"model": "target"}
        if presses == 1:
            body |= {"n": 1, "max_tokens": 500}
        with httpx.stream("POST", f"{url}/v1/completions", json=body, trust_env=False, timeout=300) as stream:
            family = psutil.Process(gateway.process.pid).children(recursive=True)
            for _ in range(presses):
                gateway.process.send_signal(signal.SIGINT)
                wait_until(lambda: is_refused(httpx.URL(url).port))
            events = stream.read().decode()
        assert ('"length"' if presses == 1 else "server_shutdown") in events
        assert gateway.process.wait(60) == 0
        assert not list_survivors(family)
