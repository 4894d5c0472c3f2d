"""The endpoint and the scheduler of an embedding server, with a model whose passes the test controls."""

import asyncio
import base64
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import httpx
import numpy as np
import pytest

from dspark.errors import HungError
from dspark.process.health import progress
from dspark_spark.engine import embedding_engine
from dspark_spark.engine.embedding_engine import Embedder, EmbeddingEngine
from dspark_spark.http import EndpointServer
from dspark_spark.http.admission import LANGUAGE_MODEL_PATHS
from dspark_spark.http.embeddings.routes import build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.processes import wait_until_async
from tests.support.settings import endpoint_settings

CONTEXT = 16
TOKENIZER = SimpleNamespace(vocab_size=256, max_token_bytes=4, encode=lambda text, add_special: list(text.encode()))


class Model:
    """Gives an input the vector (first id, length, 12). A pass waits for `may_run`, and then raises any `error`."""

    def __init__(self):
        self.passes = []
        self.may_run = threading.Event()
        self.may_run.set()
        self.error = None
        self.last_value = 12

    def embed(self, inputs):
        self.passes.append([one.ids[0] for one in inputs])
        self.may_run.wait()
        if self.error:
            raise self.error
        return np.array([[one.ids[0], len(one), self.last_value] for one in inputs], np.float32)


@asynccontextmanager
async def serving(drain_s=30, **settings):
    model = Model()
    metrics = ServerMetrics(0)
    embedder = Embedder(
        embed=model.embed, dimensions=3, max_context=CONTEXT, pass_tokens=4, max_pass_inputs=3, weight_bytes=1
    )
    engine = EmbeddingEngine(embedder, "tiny", {}, metrics)
    engine.start()
    server = EndpointServer(
        build_app(engine, TOKENIZER, metrics, endpoint_settings(**settings)), "127.0.0.1", 0, drain_s=drain_s
    )
    running = asyncio.create_task(server.serve())
    await wait_until_async(lambda: server.started)
    try:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.port}", trust_env=False, timeout=60) as client:

            def ask(given, **fields):
                body = {"input": given, "add_special_tokens": False, **fields}
                return asyncio.create_task(client.post("/v1/embeddings", json=body))

            yield SimpleNamespace(model=model, engine=engine, server=server, client=client, ask=ask, metrics=metrics)
    finally:
        model.may_run.set()
        server.should_exit = True
        await running
        assert engine.stop(30)


def count_requests(rig):
    load = rig.metrics.describe_load()
    return load["running"] + load["waiting"]


async def begin_blocked(rig, given):
    rig.model.may_run.clear()
    request = rig.ask(given)
    await wait_until_async(lambda: rig.model.passes)
    return request


async def test_every_form_of_input_and_output():
    async with serving() as rig:
        for given in ("\3abc", ["\3abc"], [3, 1, 1, 1], [[3, 1, 1, 1]]):
            assert (await rig.ask(given, user="me")).json() == {
                "object": "list",
                "data": [{"object": "embedding", "index": 0, "embedding": pytest.approx([3 / 13, 4 / 13, 12 / 13])}],
                "model": "tiny",
                "usage": {"prompt_tokens": 4, "total_tokens": 4},
            }
        answer = await rig.ask(["\3abc", [0], [4, 0, 0]], dimensions=2, encoding_format="base64", priority=1)
        vectors = [np.frombuffer(base64.b64decode(one["embedding"]), "<f4") for one in answer.json()["data"]]
        np.testing.assert_allclose(vectors, [[0.6, 0.8], [0, 1], [0.8, 0.6]], rtol=1e-6)
        assert answer.headers["x-dspark-ignored-params"] == "priority"
        assert (await rig.ask([0], dimensions=1)).json()["data"][0]["embedding"] == [0]
        metrics = (await rig.client.get("/metrics")).text
        assert "dspark:prompt_tokens_total 25.0" in metrics
        assert 'dspark:request_success_total{finished_reason="stop"} 6.0' in metrics


async def test_harmless_fields_change_nothing_and_normalisation_is_obeyed():
    async def embed(**fields):
        return (await rig.ask("\3abc", **fields)).raise_for_status().json()["data"][0]["embedding"]

    harmless = {"dimensions": 0, "modality": "text", "embedding_type": "float", "drop_params": True, "task": None}
    async with serving() as rig:
        assert await embed(**harmless) == pytest.approx([3 / 13, 4 / 13, 12 / 13])
        for fields in ({"normalize": False}, {"normalized": False}, {"use_activation": False}, {"embd_normalize": -1}):
            assert await embed(**fields) == [3, 4, 12]
        rig.engine.is_normalized = False
        assert await embed() == [3, 4, 12]
        assert await embed(normalize=True) == pytest.approx([3 / 13, 4 / 13, 12 / 13])


CLIENT_FIELDS = {
    "openai 3.80, langchain-openai 1.8, LlamaIndex 0.14": {"encoding_format": "base64"},
    "LiteLLM 1.117, Open WebUI 0.12": {},
}
"""The fields that these clients were seen to send beside `model` and `input`."""


@pytest.mark.parametrize("fields", CLIENT_FIELDS.values(), ids=CLIENT_FIELDS)
async def test_the_default_requests_of_clients_are_answered(fields):
    async with serving() as rig:
        answer = await rig.client.post("/v1/embeddings", json={"model": "tiny", "input": ["a", "b"], **fields})
    assert [item["index"] for item in answer.raise_for_status().json()["data"]] == [0, 1]


async def test_a_wrong_request_is_refused_by_its_field_before_any_pass():
    refusals = [
        ({"input": ["a", "b" * 17]}, "input[1]", "is 16 tokens. However, input[1] has 17 tokens"),
        ({"input": ["a", "b" * 65]}, "input[1]", "is 16 tokens. However, input[1] has 65 bytes"),
        ({"input": [1] * 17, "add_special_tokens": False}, "input", "17 tokens"),
        ({"input": [[1]]}, "input[0]", "check_embedding_ctx_length=False"),
        ({"input_type": "query"}, "input_type", "prefix"),
        ({"truncation_side": "Right"}, "truncation_side", '"right"'),
        ({"input": ["a", [1, 256]]}, "input[1][1]", "no token id"),
        ({"input": [-1]}, "input[0]", "no token id"),
        ({"input": ["a", []]}, "input[1]", "no tokens"),
        ({"input": ["a", None]}, "input[1]", "give a text"),
        ({"input": [True]}, "input[0]", "give a text"),
        ({"input": []}, "input", "non-empty"),
        ({"input": None}, "input", "give a string"),
        ({"input": ["a"] * 2049}, "input", "at most 2048"),
        ({"dimensions": 4}, "dimensions", "at most 3"),
        ({"dimensions": -1}, "dimensions", "positive"),
        ({"embedding_type": "ubinary"}, "embedding_type", '"float"'),
        ({"late_chunking": True}, "late_chunking", "false"),
        ({"not_invented_yet": False}, "not_invented_yet", "remove it"),
        ({"normalize": True, "normalized": False}, "normalize", "contradict"),
        ({"encoding_format": "int8"}, "encoding_format", "base64"),
        ({"truncate_prompt_tokens": 0}, "truncate_prompt_tokens", "at least 1"),
        ({"model": "other"}, "model", "does not exist"),
    ]
    async with serving() as rig:
        for fields, param, said in refusals:
            answer = await rig.client.post("/v1/embeddings", json={"input": "a", **fields})
            assert answer.is_client_error
            assert answer.json()["error"]["param"] == param
            assert said in answer.json()["error"]["message"]
        for path in LANGUAGE_MODEL_PATHS:
            error = (await rig.client.post(path, json={})).json()["error"]
            assert f"{path} needs a language model, and 'tiny' is an embedding model" in error["message"]
        assert rig.model.passes == []
        assert (await rig.ask("b" * CONTEXT)).is_success


async def test_keys_limits_and_origins_hold():
    settings = {"api_key": ["hush"], "requests_per_minute": 1, "allowed_origins": ["https://app.example"]}
    async with serving(**settings) as rig:
        assert (await rig.ask("a")).status_code == 401
        rig.client.headers.update({"authorization": "Bearer hush", "origin": "https://app.example"})
        assert (await rig.ask("a")).headers["access-control-allow-origin"] == "https://app.example"
        assert (await rig.ask("a")).status_code == 429


async def test_a_large_request_blocks_neither_health_nor_a_small_request(monkeypatch):
    monkeypatch.setattr(embedding_engine, "MAX_ACTIVE_INPUTS", 100)
    async with serving() as rig:
        large = await begin_blocked(rig, [[number] for number in range(100)])
        assert (await rig.client.get("/health")).is_success
        held = rig.ask([[150]] * 70)
        small = rig.ask([200])
        await wait_until_async(lambda: count_requests(rig) == 3)
        rig.model.may_run.set()
        assert (await small).is_success
        firsts = [one["embedding"][0] / one["embedding"][1] for one in (await large).json()["data"]]
        assert firsts == pytest.approx(list(range(100)))
        assert rig.model.passes[:2] == [[0, 1, 2], [3, 200, 4]]
        assert len((await held).json()["data"]) == 70
        assert [first for inputs in rig.model.passes for first in inputs][-70:] == [150] * 70


async def test_a_request_waits_for_no_bulk_request_of_a_larger_size_class(monkeypatch):
    monkeypatch.setattr(embedding_engine, "MAX_ACTIVE_INPUTS", 100)
    async with serving() as rig:
        large = await begin_blocked(rig, [[1]] * 100)
        medium = rig.ask([[2]] * 20)
        await wait_until_async(lambda: count_requests(rig) == 2)
        rig.model.may_run.set()
        assert (await large).is_success
        assert (await medium).is_success
        assert 2 not in [first for inputs in rig.model.passes for first in inputs][50:]


async def test_a_pass_is_filled_up_to_its_tokens_and_a_longer_input_has_its_own():
    async with serving() as rig:
        await rig.ask([[1, 1], [2, 2], [3], [4] * 9, [5]])
        assert rig.model.passes == [[1, 2], [3], [4], [5]]


async def test_the_inputs_of_a_client_that_has_left_are_dropped():
    async with serving() as rig:
        (await begin_blocked(rig, [[1]] * 100)).cancel()
        await wait_until_async(lambda: count_requests(rig) == 0)
        rig.model.may_run.set()
        await rig.ask([2])
        assert rig.model.passes == [[1, 1, 1], [2]]
        assert 'finished_reason="abort"} 1.0' in (await rig.client.get("/metrics")).text


@pytest.mark.parametrize(("drain_s", "status"), [(30, 200), (0.05, 503)])
async def test_a_shutdown_lets_a_request_finish_or_tells_it_why_not(drain_s, status):
    async with serving(drain_s) as rig:
        request = await begin_blocked(rig, [[1]] * 10)
        rig.server.should_exit = True
        await wait_until_async(lambda: not rig.server.servers[0].is_serving())
        if status == 200:
            rig.model.may_run.set()
        assert (await request).status_code == status
        assert ("server_shutdown" in (await request).text) == (status == 503)


async def test_only_a_failed_device_ends_the_engine():
    async with serving() as rig:
        rig.model.last_value = np.nan
        assert "input[0] is not finite" in (await rig.ask("a")).text
        rig.model.error = MemoryError("full")
        assert "out of memory" in (await rig.ask("a")).text
        assert (await rig.client.get("/health")).is_success
        rig.model.error = RuntimeError("the device is lost")
        assert (await rig.ask("a")).status_code == 500
        assert (await rig.client.get("/health")).status_code == 503


async def test_a_hung_pass_ends_its_requests_but_an_idle_engine_is_not_hung(monkeypatch):
    monkeypatch.setattr(progress, "TICK_S", 0.01)
    monkeypatch.setattr(progress, "read_deadline_s", lambda: 0.1)
    async with serving() as rig:
        await asyncio.sleep(0.3)
        assert rig.engine.is_alive()
        assert (await (await begin_blocked(rig, "a"))).status_code == 500
        assert isinstance(rig.engine.failure, HungError)


def test_a_long_input_after_short_ones_gets_the_time_that_its_attention_takes(monkeypatch):
    """The times are those of a layer of all-MiniLM-L6-v2 in Q8_0, measured on one core for up to 2,000 tokens."""
    clock = SimpleNamespace(now_s=0.0)
    shares_of_limit = []

    def embed(inputs):
        duration_s = sum(len(ids) * (400e-6 + 0.3e-6 * len(ids)) for ids in inputs)
        clock.now_s += duration_s
        shares_of_limit.append(duration_s / (progress.EXPECTED_TIME_FACTOR * engine._watchdog.expected_s))

    monkeypatch.setattr(embedding_engine, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    embedder = Embedder(
        embed=embed, dimensions=3, max_context=32_768, pass_tokens=512, max_pass_inputs=32, weight_bytes=10**9
    )
    engine = EmbeddingEngine(embedder, "tiny", {}, ServerMetrics(0))
    engine._compute([np.zeros(16, np.int32)] * 32)
    engine._compute([np.zeros(32_768, np.int32)])
    assert shares_of_limit[-1] < 1
