"""The budget is charged for at least the memory that a request holds, and bulk requests leave room for the others."""

import gc
import http.client
import json
import threading
import tracemalloc
from contextlib import ExitStack, closing
from unittest import mock

import pytest

from dspark_spark.engine.api import Delta, TokenLogprob
from dspark_spark.http import EndpointSettings, body_budget
from dspark_spark.http.reply import ChatReply
from tests.spark.http.conftest import EOS, running_endpoint
from tests.support.processes import wait_until

MIB = 2**20
TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
HELLO = [{"role": "user", "content": "hi"}]
WAITING_REQUESTS = {
    "short prompts": (TEXT, {"prompt": ["a"] * 2048, "max_tokens": 1}),
    "choices": (TEXT, {"prompt": "a", "n": 2048, "max_tokens": 1}),
    "token ids": (TEXT, {"prompt": [[257] * 150] * 256, "max_tokens": 1}),
    "empty objects": (CHAT, {"messages": HELLO, "metadata": {"a": [{}] * 20_000}}),
    "small objects": (CHAT, {"messages": HELLO, "metadata": {"a": [{"key": 0.5}] * 20_000}}),
    "short strings": (CHAT, {"messages": HELLO, "metadata": {"a": ["ab"] * 40_000}}),
    "one emoji": (CHAT, {"messages": HELLO, "metadata": {"a": "a" * 500_000 + "\N{GRINNING FACE}"}}),
    "empty parts": (CHAT, {"messages": [{"role": "user", "content": [{"type": "text", "text": ""}] * 5000}]}),
}


@pytest.fixture
def charged_bytes(monkeypatch):
    """Return a function that tells the use of the budget that has been charged last."""
    budgets = []
    initialize = body_budget.BodyShare.__init__
    monkeypatch.setattr(
        body_budget.BodyShare, "__init__", lambda share, budget: budgets.append(budget) or initialize(share, budget)
    )
    return lambda: budgets[-1].used_bytes


def send(endpoint, path, body):
    """Send a request, and return its connection without reading the answer."""
    client = http.client.HTTPConnection(endpoint.url.removeprefix("http://"), timeout=60)
    client.request("POST", path, body, {"content-type": "application/json"})
    return closing(client)


@pytest.mark.parametrize(("path", "fields"), WAITING_REQUESTS.values(), ids=WAITING_REQUESTS)
def test_a_waiting_request_is_charged_for_what_it_holds(endpoint, charged_bytes, path, fields):
    body = json.dumps(fields).encode()
    endpoint.engine.max_context = 20_000
    endpoint.engine.script = [threading.Event()]
    tracemalloc.start()
    try:
        with send(endpoint, path, body):
            assert wait_until(lambda: endpoint.engine.running)
            gc.collect()
            held_bytes, _ = tracemalloc.get_traced_memory()
            assert MIB < held_bytes < charged_bytes() + body_budget.SMALL_SHARE_BYTES
    finally:
        tracemalloc.stop()
    assert wait_until(lambda: charged_bytes() == 0)


def test_an_answer_is_charged_for_its_logprobs(endpoint, charged_bytes):
    top = tuple((token, -1.0 / token) for token in range(1, 129))
    endpoint.engine.script = [Delta("a" * 8, (97,) * 8, (False,) * 8, logprobs=(TokenLogprob(97, -1.0, 1, top),) * 8)]
    endpoint.engine.script.append((EOS,))
    sizes = []
    whole = ChatReply.whole

    def measure(reply, choices):
        body = whole(reply, choices)
        sizes.append((tracemalloc.get_traced_memory()[0], charged_bytes()))
        return body

    tracemalloc.start()
    try:
        with mock.patch.object(ChatReply, "whole", measure):
            assert endpoint.chat(n=8, logprobs=True, top_logprobs=128).is_success
    finally:
        tracemalloc.stop()
    ((held_bytes, answer_bytes),) = sizes
    assert MIB < held_bytes < answer_bytes


@pytest.mark.parametrize(
    "bulk", [{"prompt": ["a"] * 2048}, {"prompt": "a", "n": 32, "max_tokens": 100, "logprobs": 5}], ids=["prompts", "n"]
)
def test_bulk_requests_are_refused_while_ordinary_ones_still_fit(bulk):
    settings = EndpointSettings(max_body_bytes=MIB, body_budget_bytes=20 * MIB, text_reserve_bytes=MIB)
    with running_endpoint(settings) as endpoint, ExitStack() as waiting:
        endpoint.engine.scripts = {"a": [threading.Event()]}
        for count in (1, 2):
            waiting.enter_context(send(endpoint, TEXT, json.dumps(bulk)))
            assert wait_until(lambda count=count: endpoint.engine.running == 16 * count)
        refusal = endpoint.post(TEXT, bulk)
        assert (refusal.status_code, refusal.json()["error"]["code"]) == (503, "server_busy")
        assert endpoint.complete(user="u" * 500_000).is_success


def test_a_bulk_request_that_exceeds_the_budget_leaves_the_reserve_to_ordinary_ones(charged_bytes):
    settings = EndpointSettings(max_body_bytes=MIB, body_budget_bytes=4 * MIB, text_reserve_bytes=MIB)
    bulk = {"prompt": "a", "n": 64, "max_tokens": 100, "logprobs": 5}
    ordinary = {"prompt": "a", "user": "u" * 600_000}
    with running_endpoint(settings) as endpoint, ExitStack() as waiting:
        endpoint.engine.scripts = {"a": [threading.Event()]}
        with send(endpoint, TEXT, json.dumps(bulk)):
            assert wait_until(lambda: endpoint.engine.running == 16)
            assert endpoint.complete(user=ordinary["user"]).is_success
            waiting.enter_context(send(endpoint, TEXT, json.dumps(ordinary)))
            assert wait_until(lambda: endpoint.engine.running == 17)
            assert [endpoint.post(TEXT, fields).status_code for fields in (bulk, ordinary)] == [503, 503]
        assert wait_until(lambda: charged_bytes() < MIB)
        assert endpoint.complete(user=ordinary["user"]).is_success


def test_a_request_that_exceeds_the_budget_alone_is_served():
    with running_endpoint(EndpointSettings(body_budget_bytes=MIB, text_reserve_bytes=0)) as endpoint:
        assert endpoint.complete(n=64, max_tokens=100, logprobs=5).is_success


@pytest.mark.parametrize(("slots", "choices_at_once"), [(4, 16), (64, 48)])
def test_a_bulk_request_fills_most_of_a_large_engine(endpoint, monkeypatch, slots, choices_at_once):
    monkeypatch.setattr(endpoint.engine, "describe", lambda: {"load": {"slots": slots}})
    endpoint.engine.script = [threading.Event()]
    with send(endpoint, TEXT, json.dumps({"prompt": "a", "n": 100})):
        assert wait_until(lambda: endpoint.engine.running >= choices_at_once)
        assert endpoint.get("/health").is_success
        assert [request.choice for request in endpoint.engine.requests] == list(range(choices_at_once))


@pytest.mark.parametrize("error", [MemoryError(), OSError(12, "no memory"), RuntimeError("can't start new thread")])
def test_a_lack_of_memory_is_named(endpoint, monkeypatch, error):
    monkeypatch.setattr(endpoint.tokenizer, "encode", mock.Mock(side_effect=error))
    answer = endpoint.complete()
    assert (answer.status_code, answer.json()["error"]["code"]) == (503, "out_of_memory")
