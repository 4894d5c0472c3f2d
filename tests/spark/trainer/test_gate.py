"""The gate between answers and a change of weights, in front of the real routes and a scripted engine."""

import asyncio
import json
import threading

import httpx
import pytest

from dspark.models import identity
from dspark.models.identity import ModelIdentity
from dspark_spark.engine.api import Delta
from dspark_spark.http import EndpointSettings, build_app
from dspark_spark.http.trainer.dispatch import TrainerDispatch
from dspark_spark.http.trainer.gate import AnswerGate
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.spark.http.conftest import EOS, ByteChatTokenizer, ScriptedEngine
from tests.support.processes import wait_until_async

MESSAGES = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 9, "model": "toy"}


class GatedServer:
    """An application whose engine waits in the middle of each answer for `may_continue`, which an abort sets."""

    def __init__(self, ending=(EOS,)):
        self.weights = "old"
        self.may_continue = threading.Event()
        self.may_read = asyncio.Event()
        self.may_read.set()
        self.engine = ScriptedEngine()
        self.engine.script = [b"a", self.may_continue, ending]
        settings = EndpointSettings(
            system_fingerprint=lambda: self.weights, identify_model=lambda: ModelIdentity({"weights": self.weights})
        )
        self.gate = AnswerGate(settings, lambda _request_id: self.may_continue.set())
        self._app = build_app(self.engine, ByteChatTokenizer(), ServerMetrics(0), settings)
        self._app.add_middleware(TrainerDispatch, trainer_app=None, gate=self.gate)

    async def __call__(self, scope, receive, send):
        async def send_slowly(message):
            if message["type"] == "http.response.body":
                await self.may_read.wait()
            await send(message)

        await self._app(scope, receive, send_slowly)

    def post(self, path, body):
        client = httpx.AsyncClient(transport=httpx.ASGITransport(self), base_url="http://localhost")
        return asyncio.create_task(client.post(path, json=body))

    async def change_weights(self):
        async with self.gate.closed(timeout_s=60):
            self.weights = "new"


def test_a_slow_reader_does_not_hold_up_new_weights_and_keeps_the_old_fingerprint():
    async def run():
        server = GatedServer()
        server.may_read.clear()
        stream = server.post("/v1/completions", {"prompt": "hi", "stream": True})
        await wait_until_async(lambda: server.engine.running)
        server.may_continue.set()
        await server.change_weights()
        server.may_read.set()
        return (await stream).text

    chunks = [json.loads(line[6:]) for line in asyncio.run(run()).splitlines() if line.startswith("data: {")]
    assert {chunk["system_fingerprint"] for chunk in chunks} == {"old"}


def test_later_choices_get_the_old_weights_and_a_later_request_the_new():
    async def run():
        server = GatedServer()
        early = server.post("/v1/completions", {"prompt": "hi", "n": 100})
        await wait_until_async(lambda: server.engine.running)
        changing = asyncio.create_task(server.change_weights())
        late = server.post("/v1/completions", {"prompt": "ho"})
        server.may_continue.set()
        await changing
        assert len(server.engine.requests) >= 100
        return await early, await late

    for answer, weights in zip(asyncio.run(run()), ("old", "new"), strict=True):
        assert answer.json()["system_fingerprint"] == weights
        assert answer.headers[identity.HEADER] == f"weights={weights}"


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/v1/chat/completions", MESSAGES, 200),
        ("/v1/messages", MESSAGES, 409),
        ("/v1/responses", {"input": "hi"}, 409),
        ("/v1/decisions", {"input": "hi", "questions": [{"type": "predicate", "instructions": "Is it?"}]}, 409),
    ],
)
def test_an_aborted_answer_never_looks_complete(path, body, status):
    async def run():
        server = GatedServer(ending=Delta(finish_reason="abort"))
        if path == "/v1/decisions":  # its only token would end it
            del server.engine.script[0]
        answer = server.post(path, body)
        await wait_until_async(lambda: server.engine.running or answer.done())
        server.gate.abort()
        return await answer

    answer = asyncio.run(run())
    assert answer.status_code == status, answer.text
    if status == 200:
        (choice,) = answer.json()["choices"]
        assert (choice["message"]["content"], choice["finish_reason"]) == ("a", "abort")


def test_a_server_without_the_option_names_it():
    async def run():
        app = build_app(ScriptedEngine(), ByteChatTokenizer(), ServerMetrics(0), EndpointSettings())
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            return await client.post("/pause")

    answer = asyncio.run(run())
    assert answer.status_code == 404
    assert "--weights-dir" in answer.text
