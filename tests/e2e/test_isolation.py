"""One request cannot harm another, on any route of a real server whose memory is capped."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import psutil
import pytest

from dspark import system
from dspark_spark.requests import preparation
from tests.e2e.embeddings.models import write_bert
from tests.support import hostile_bodies
from tests.support.hostile_bodies import Client, EndlessStream
from tests.support.processes import child, wait_until

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")]

SPARE_MEMORY_BYTES = 512 * 2**20
"""What each process may take during a test. That includes the stacks of its threads, which are never touched."""
GATEWAY_ROUTE = "/models/unload"
"""The only POST route that a gateway answers itself."""
HISTORY = {"messages": hostile_bodies.long_history(4000), "max_tokens": 1}
"""A chat whose rendering takes minutes."""
PACED_ENGINE = """
import sys, time

if "serve" in sys.orig_argv:
    from dspark_spark.engine.runner import EngineRunner

    step = EngineRunner.step

    def paced_step(engine):
        if len(engine.core.scheduler.running) == 1:
            time.sleep(0.01)
        return step(engine)

    EngineRunner.step = paced_step
"""
"""A sitecustomize.py that gives a lone stream the pace of a real model. The tiny one would take a whole core."""


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    hostile_bodies.write_model(folder / "tiny")
    return folder


def cap_memory(process):
    for member in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            _, hard_limit = member.rlimit(psutil.RLIMIT_DATA)
            if hard_limit == psutil.RLIM_INFINITY:  # renderers and image decoders cap themselves
                member.rlimit(psutil.RLIMIT_DATA, (member.memory_info().data + SPARE_MEMORY_BYTES, hard_limit))


@contextmanager
def capped_server(*arguments, **fields):
    with child("serve", "--port=0", "--threads=1", *map(str, arguments)) as server:
        client = Client(server.wait_for(r"ready: (http://[\d.:]+)"), **fields)
        client.ask("/tokenize", {"prompt": "a"})  # a gateway loads its model now
        process = psutil.Process(server.process.pid)
        cap_memory(process)
        yield SimpleNamespace(client=client, process=process)
        assert server.process.poll() is None
        assert not any("Traceback" in line for line in server.lines), "\n".join(server.lines[-200:])


@pytest.fixture(scope="module", params=["one model", "gateway"])
def shared_server(request, models, tmp_path_factory):
    folder = tmp_path_factory.mktemp("paced")
    (folder / "sitecustomize.py").write_text(PACED_ENGINE)
    options = [f"--max-context={hostile_bodies.CONTEXT}", "--num-speculative-tokens=0", "--max-requests=1100"]
    if request.param == "gateway":
        started = capped_server("--models-dir", models, *options, model="tiny")
    else:
        started = capped_server(models / "tiny", *options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        with started as server:
            yield server


@pytest.fixture
def server(shared_server):
    """The server under a new cap, since the threads and cached prefixes of earlier tests stay."""
    cap_memory(shared_server.process)
    return shared_server


def list_bodies(route, *, is_first_route, is_forwarded):
    """Yield the bodies for a route. What all routes do in the same code is tried on the first one only.

    That is the parser's search for an error, and whatever a gateway's child does with the fields.
    """
    yield from (body for body in route.list_generic_bodies() if is_first_route or not body.is_slow_to_refuse)
    if is_first_route or not is_forwarded:
        yield from route.list_field_bodies(fill_bytes=300_000)
        yield from route.list_chat_bodies()


def send_hostile_bodies(client):
    routes = client.list_post_routes()
    paths = [route.path for route in routes]
    assert "/tokenize" in paths
    for route in routes:
        if route.path == GATEWAY_ROUTE:  # a valid request would wait for the stream
            route.example["model"] = "another"
        is_forwarded = GATEWAY_ROUTE in paths and route.path != GATEWAY_ROUTE
        for body in list_bodies(route, is_first_route=route is routes[0], is_forwarded=is_forwarded):
            status, answer = client.ask(route.path, body.data, body.encoding)
            allowed = (400, 404, 413) if body.must_be_refused else (200, 400, 404)
            assert status in allowed, (route.path, body.name, answer[:300])
            assert status == 200 or json.loads(answer)["error"]["message"]
        whole = route.with_field("x", b'"%b"' % (b"a " * 500_000))
        client.send(route.path, whole).close()
        with closing(client.connect()) as connection:  # this client leaves halfway through its body
            headers = {"content-type": "application/json", "content-length": len(whole)}
            connection.request("POST", route.path, whole[:500_000], headers)


def list_renderers(process):
    renderers = []
    for member in process.children(recursive=True):
        with suppress(psutil.Error):
            renderers += [member] if "render_process" in " ".join(member.cmdline()) else []
    return renderers


@pytest.mark.timeout(900)
def test_no_body_on_any_route_harms_a_stream(server):
    client = server.client
    with closing(EndlessStream(client)) as stream:
        wait_until(lambda: stream.token_ids)
        send_hostile_bodies(client)
        token_count = len(stream.token_ids)
        wait_until(lambda: len(stream.token_ids) > token_count or not stream.is_alive())
        assert (stream.is_alive(), stream.errors) == (True, [])
    alone = json.loads(client.ask("/v1/completions", hostile_bodies.ENDLESS | {"max_tokens": 500})[1])
    assert stream.token_ids[:500] == alone["choices"][0]["token_ids"][: len(stream.token_ids)]
    wait_until(lambda: client.read_metric("num_requests_running") + client.read_metric("num_requests_waiting") == 0)


@pytest.mark.usefixtures("with_llama_cpp")
def test_no_body_harms_an_embedding_server(tmp_path):
    with capped_server(write_bert(tmp_path / "bert.gguf")) as server:
        before = server.client.ask("/v1/embeddings", {"input": "a"})
        send_hostile_bodies(server.client)
        assert before[0] == 200
        assert server.client.ask("/v1/embeddings", {"input": "a"}) == before


def test_long_renderings_hold_up_no_short_chat_and_end_with_their_clients(server):
    client = server.client
    paths = ["/v1/chat/completions", "/v1/messages", "/v1/messages/count_tokens", "/tokenize"] * 2
    connections = [client.send(path, HISTORY) for path in paths]
    connections.append(client.send("/v1/responses", {"input": HISTORY["messages"]}))
    wait_until(lambda: len(list_renderers(server.process)) == preparation.THREADS_PER_POOL)
    renderers = list_renderers(server.process)
    assert client.ask("/v1/chat/completions", {"messages": HISTORY["messages"][:1], "max_tokens": 1})[0] == 200
    for connection in reversed(connections):
        connection.close()
    wait_until(lambda: not any(renderer.is_running() for renderer in renderers))
    assert client.ask("/tokenize", {"messages": hostile_bodies.long_history(300)})[0] == 200


@pytest.mark.expensive_except("one model")
def test_more_streams_than_the_default_limit_all_finish(server):
    system.raise_max_open_files(4096)
    assert hostile_bodies.count_finished_streams(server.client, 1050, max_tokens=1) == 1050


def test_batches_of_many_clients_all_finish(server):
    body = {"prompt": [str(number) for number in range(48)], "max_tokens": 2, "ignore_eos": True}
    with ThreadPoolExecutor(16) as clients:
        answers = list(clients.map(lambda _: server.client.ask("/v1/completions", body), range(16)))
    assert [status for status, _ in answers] == [200] * 16
    assert {json.loads(answer)["usage"]["completion_tokens"] for _, answer in answers} == {96}
