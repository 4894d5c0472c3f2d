"""Streams across lost replicas, with the real router, a real model and the makers' own clients."""

import json
from contextlib import ExitStack

import anthropic
import openai
import pytest

from tests.dspark.app.router.real_replicas import RealReplicas
from tests.dspark.app.router.routers import private_network

pytestmark = pytest.mark.slow

MESSAGES = [{"role": "user", "content": "Record thirty different numbers."}]
NUMBERS = {"type": "array", "items": {"type": "integer", "minimum": 0, "maximum": 99}, "minItems": 30, "maxItems": 30}
SCHEMA = {"type": "object", "properties": {"numbers": NUMBERS}, "required": ["numbers"], "additionalProperties": False}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as stack:
        stack.enter_context(private_network())
        cluster = RealReplicas(tmp_path_factory.mktemp("real"), stack, ["embedded", "--drafter", "ngram"])
        cluster.url, _ = cluster.start_router()
        yield cluster


def call_with_chat_completions(url, on_event):
    tools = [{"type": "function", "function": {"name": "record", "parameters": SCHEMA}}]
    options = {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False, "temperature": 0}
    with (
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client,
        client.chat.completions.stream(model="", messages=MESSAGES, **options) as stream,
    ):
        for event in stream:
            on_event(event.type == "tool_calls.function.arguments.delta")
        (call,) = stream.get_final_completion().choices[0].message.tool_calls
    return json.loads(call.function.arguments)


def call_with_responses(url, on_event):
    tools = [{"type": "function", "name": "record", "parameters": SCHEMA}]
    options = {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False, "temperature": 0}
    with (
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client,
        client.responses.stream(model="", input=MESSAGES, **options) as stream,
    ):
        item_ids = set()
        for event in stream:
            on_event(is_argument := event.type == "response.function_call_arguments.delta")
            item_ids |= {event.item_id} if is_argument else set()
        (call,) = stream.get_final_response().output
    assert item_ids == {call.id}
    return json.loads(call.arguments)


def call_with_messages(url, on_event):
    options = {"tools": [{"name": "record", "input_schema": SCHEMA}], "extra_body": {"temperature": 0}}
    options["tool_choice"] = {"type": "any", "disable_parallel_tool_use": True}
    with (
        anthropic.Anthropic(base_url=url, api_key="none", max_retries=0) as client,
        client.messages.stream(model="", max_tokens=400, messages=MESSAGES, **options) as stream,
    ):
        for event in stream:
            on_event(event.type == "input_json")
        (call,) = stream.get_final_message().content
    return call.input


@pytest.mark.parametrize("call_tool", [call_with_chat_completions, call_with_responses, call_with_messages])
def test_a_client_completes_a_tool_call_across_a_killed_replica(cluster, call_tool):
    cluster.await_both()
    expected = call_tool(cluster.url, lambda is_argument: None)
    moves_before = cluster.count_moves()
    killed = []
    pieces = []

    def kill_within_the_arguments(is_argument):
        pieces.append(is_argument)
        if is_argument and pieces.count(True) == 5:
            killed.extend(backend["backend_id"] for backend in cluster.read_backends() if backend["open_requests"])
            cluster.kill_replica(*killed)

    assert call_tool(cluster.url, kill_within_the_arguments) == expected
    assert len(expected["numbers"]) == 30
    assert cluster.count_moves() == moves_before + 1
    cluster.start_replica(*killed)
