"""The budget of a request's preparation: its lists, its JSON, its text, its threads and its rendering."""

import asyncio
import json
import random
import threading
from datetime import datetime

import psutil
import pytest

from dspark.models.text import chat_template
from dspark.models.text.tokenizer import ChatTokenizer
from dspark_spark.chat import rendering
from dspark_spark.http import EndpointSettings, build_app, openapi
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests import json_size, preparation, text_limit
from dspark_spark.requests.errors import ApiError, ContextOverflowError
from dspark_spark.requests.text_limit import TextLimit
from tests.spark.http.conftest import ByteChatTokenizer, ScriptedEngine

MODELS = {path: shapes.request for path, shapes in openapi._ROUTE_SCHEMAS.items() if shapes.request}


def walk(value):
    """Yield each object and list within `value`."""
    if isinstance(value, dict | list | tuple):
        yield value
        for item in value.values() if isinstance(value, dict) else value:
            yield from walk(item)


def find_validated_lists(schema):
    if isinstance(schema, dict):
        if schema.get("type") == "list":
            yield schema
        schema = [
            item for key, item in schema.items() if key not in ("metadata", "json_schema_input_schema", "serialization")
        ]
    for item in schema if isinstance(schema, list | tuple) else ():
        yield from find_validated_lists(item)


def test_every_route_that_takes_a_body_has_a_model_by_which_the_tests_find_it():
    app = build_app(ScriptedEngine(), ByteChatTokenizer(), ServerMetrics(0), EndpointSettings())
    assert {route.path for route in app.routes if "POST" in route.methods} <= MODELS.keys()


def test_every_list_of_every_request_has_a_bound_and_stops_at_its_first_error():
    lists = []
    for model in MODELS.values():
        model.model_rebuild()
        lists += find_validated_lists(model.__pydantic_core_schema__)
    assert len(lists) > 40
    assert [one for one in lists if not (one.get("fail_fast") and "max_length" in one)] == []


def test_brackets_within_strings_are_not_counted():
    numbers = random.Random(0)

    def make_value(depth):
        text = "".join(numbers.choices('{["\\a', k=numbers.randrange(6)))
        if not depth:
            return text
        return numbers.choice([list, lambda items: {text: list(items)}])(make_value(depth - 1) for _ in range(4))

    for _ in range(20):
        value = make_value(5)
        assert json_size.count_containers(json.dumps(value).encode()) == len(list(walk(value)))


CALL = {"function": {"name": "f", "arguments": json.dumps({"a": [[]] * 300_000})}}
NAMESPACE = {"type": "namespace", "name": "n", "description": "d" * 10**6}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/tokenize", {"prompt": "a", "x": [[]] * 300_000}),
        ("/tokenize", {"prompt": "a"} | dict.fromkeys(map(str, range(2000)))),
        ("/tokenize", {"messages": [{"role": "assistant", "content": [1] * 60_000}, {"role": "user", "content": "a"}]}),
        ("/tokenize", {"messages": [{"role": "assistant", "tool_calls": [CALL]}]}),
        ("/v1/completions", {"prompt": "a", "guided_json": CALL["function"]["arguments"]}),
        ("/v1/responses", {"input": "a", "tools": [NAMESPACE | {"tools": [{"type": "function", "name": "f"}] * 99}]}),
    ],
    ids=["lists", "fields", "parts of the history", "JSON in a call", "JSON in a field", "a repeated description"],
)
def test_a_request_with_too_many_parts_is_refused(endpoint, path, body):
    assert endpoint.post(path, body).json()["error"]["code"] == "too_many_parts"


def test_the_brackets_of_a_paste_are_no_parts(endpoint):
    assert endpoint.complete(prompt='["' * 300_000, truncate_prompt_tokens=5).status_code == 200
    assert bytes(endpoint.engine.requests[0].prompt_ids) == b'"["["'


def test_a_text_is_counted_only_until_it_is_clearly_too_long():
    pieces = []
    with pytest.raises(ContextOverflowError, match="tokens at the least"):
        TextLimit(100_000).apply("a" * 4_000_000, lambda piece: pieces.append(piece) or piece)
    assert 100_000 < sum(map(len, pieces)) < 140_000
    assert max(map(len, pieces)) == text_limit.PIECE_CHARS


def test_a_long_text_with_few_tokens_is_accepted_whole():
    text = "abcdefghi " * 100_000
    assert TextLimit(100_001).apply(text, str.split) is text


def test_a_cut_keeps_more_than_the_context_and_all_marks_and_stays_while_the_text_grows():
    text = "<image>" + "".join(map(str, range(200_000))) + "<image>"
    left = TextLimit(1000, truncated_side="left").apply(text, list, ["<image>"])
    right = TextLimit(1000, truncated_side="right").apply(text, list, ["<image>"])
    assert (left[-200_000:], right[:200_000]) == (text[-200_000:], text[:200_000])
    assert [(len(kept) < 300_000, kept.count("<image>")) for kept in (left, right)] == [(True, 2)] * 2
    assert TextLimit(1000, truncated_side="left").apply(text + "more", list, ["<image>"]) == left + "more"


async def prepare(function, *, is_large):
    with preparation.new_request():
        if is_large:
            preparation.mark_large()
        return await preparation.run(function)


async def test_large_requests_hold_up_no_small_one_and_end_when_they_are_cancelled():
    begun = []
    ended = threading.Semaphore(0)

    def work_until_cancelled():
        begun.append(None)
        try:
            while not threading.Event().wait(0.005):
                preparation.raise_if_cancelled()
        finally:
            ended.release()

    tasks = [asyncio.create_task(prepare(work_until_cancelled, is_large=True)) for _ in range(20)]
    while len(begun) < preparation.THREADS_PER_POOL:
        await asyncio.sleep(0.005)
    assert await prepare(lambda: "small", is_large=False) == "small"
    for task in reversed(tasks):
        task.cancel()
    assert await prepare(lambda: "large", is_large=True) == "large"
    assert len(begun) == preparation.THREADS_PER_POOL
    assert all(ended.acquire(timeout=60) for _ in begun)


def encoder_for(template, **variables):
    from dspark.random_models.tiny_pair import byte_tokenizer  # it imports torch

    tokenizer = ChatTokenizer(byte_tokenizer(288), template, special_tokens={"eos_token": "<|end|>"}, eos_ids=())

    def encode():
        with rendering.rendering_within(TextLimit(1000)):
            return tokenizer.encode_chat([{"role": "user", "content": "é <|end|> 😀 \\u0041\n"}], **variables)

    return encode


@pytest.mark.system
async def test_a_child_renders_what_a_thread_renders():
    chat_template.fixed_time.set(datetime(2001, 2, 3))
    for template in ("{{ messages | tojson }}{{ eos_token }}", "{{ strftime_now('%Y') }}{{ messages }}{{ extra }}"):
        encode = encoder_for(template, extra="<|end|>")
        assert await prepare(encode, is_large=True) == await prepare(encode, is_large=False)
    with pytest.raises(ValueError, match=r"no é <\|end\|>"):
        await prepare(encoder_for("{{ raise_exception('no ' + messages[0].content) }}"), is_large=True)


@pytest.mark.system
async def test_a_child_that_exceeds_its_memory_or_time_costs_only_its_request(monkeypatch):
    with pytest.raises(ApiError, match="too much memory"):
        await prepare(encoder_for("{{ messages[0].content * 10**8 }}"), is_large=True)
    with monkeypatch.context() as patch:
        patch.setattr(rendering, "RENDER_TIMEOUT_S", 0.5)
        endless = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
        with pytest.raises(ApiError, match=r"more than 0\.5 s"):
            await prepare(encoder_for(endless), is_large=True)
    assert await prepare(encoder_for("{{ eos_token }}"), is_large=True)


@pytest.mark.system
async def test_a_long_rendering_gets_a_low_priority_that_the_next_does_not_inherit(monkeypatch):
    lowered_pids = []
    monkeypatch.setattr(rendering.system, "lower_priority", lowered_pids.append)
    monkeypatch.setattr(rendering, "FULL_PRIORITY_S", 0)
    slow = "{% for a in range(500) %}{% for b in range(99999) %}{% endfor %}{% endfor %}done"
    assert await prepare(encoder_for(slow), is_large=True)
    [pid] = lowered_pids
    assert not psutil.pid_exists(pid)
