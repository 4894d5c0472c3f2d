"""What the endpoint says about a long prompt: `return_progress`, and the warning about large tool definitions."""

import pytest

from dspark_spark.engine.api import Delta
from dspark_spark.http import EndpointSettings, tool_share
from dspark_spark.monitoring.prefill_progress import PrefillProgress
from tests.spark.http.answers import END, IGNORED, QUESTIONS, events_of

REPORTS = [
    {"total": 9, "cache": 2, "processed": 2, "time_ms": 0},
    {"total": 9, "cache": 2, "processed": 9, "time_ms": 40},
]
PREFILL = [Delta(progress=PrefillProgress(**report)) for report in REPORTS]


@pytest.mark.parametrize("pause_s", [0.0, 0.05], ids=["before the headers", "after them"])
def test_progress_has_chunks_of_its_own_and_leaves_the_answer_as_it_is(endpoint, pause_s):
    endpoint.engine.script = [pause_s, *PREFILL, Delta("ok", (1, 2), (False, False), "stop", cached_tokens=2)]
    answer = endpoint.chat(stream=True, return_progress=True, stream_options={"include_usage": True})
    *chunks, totals = events_of(answer)
    assert IGNORED not in answer.headers
    assert [chunk.get("prompt_progress") for chunk in chunks] == [*REPORTS, None]
    assert [chunk["choices"][0]["delta"] for chunk in chunks] == [{"role": "assistant"}, {}, {"content": "ok"}]
    assert totals["usage"]["prompt_tokens_details"]["cached_tokens"] == 2


def test_the_echo_of_a_completion_comes_with_its_first_token(endpoint):
    endpoint.engine.script = [*PREFILL, b"ok", END]
    chunks = events_of(endpoint.complete(stream=True, return_progress=True, echo=True))
    assert [chunk["prompt_progress"] for chunk in chunks[:2]] == REPORTS
    assert [chunk["choices"][0]["text"] for chunk in chunks] == ["", "", "hiok", ""]


@pytest.mark.parametrize(
    ("fields", "reporting"),
    [
        ({"stream": True, "return_progress": True}, [True, False, True, False]),
        ({"stream": True}, [False] * 4),
        ({"return_progress": True}, [False] * 4),
    ],
)
def test_only_the_first_choice_of_each_prompt_of_a_stream_reports(endpoint, fields, reporting):
    assert endpoint.complete(prompt=["a", "b"], n=2, **fields).status_code == 200
    assert [request.reports_progress for request in endpoint.engine.requests] == reporting


def test_progress_does_not_turn_an_early_refusal_into_a_stream(serve_with):
    with serve_with(EndpointSettings(admission_grace_s=60)) as endpoint:
        endpoint.engine.script = [*PREFILL, Delta(finish_reason="error", error="no token is left", refused=True)]
        assert endpoint.chat(stream=True, return_progress=True).status_code == 400


def make_tools(route, description):
    function = {"name": "f", "description": description}
    shapes = {
        "chat/completions": {"type": "function", "function": function},
        "responses": {"type": "function", **function},
        "messages": function | {"input_schema": {"type": "object"}},
    }
    return [shapes[route]]


def list_warnings(caplog):
    return [record for record in caplog.records if record.name == tool_share.logger.name]


@pytest.mark.parametrize(
    ("route", "max_context", "status"),
    [("chat/completions", 4000, 200), ("responses", 4000, 200), ("messages", 1000, 400)],
)
def test_tools_that_fill_most_of_a_prompt_are_named_once(serve_with, caplog, route, max_context, status):
    with serve_with(EndpointSettings()) as endpoint:
        endpoint.engine.max_context = max_context
        for _ in range(2):
            answer = endpoint.post(f"/v1/{route}", QUESTIONS[route] | {"tools": make_tools(route, "d" * 2000)})
            assert answer.status_code == status
    (warning,) = list_warnings(caplog)
    assert "Builtin Tools" in warning.getMessage()
    assert warning.fields["prompt_tokens"] - warning.fields["tool_tokens"] == len("<user>hi<assistant>")


def test_other_tools_get_no_warning_and_are_measured_once(serve_with, caplog, monkeypatch):
    measured = []
    count_tool_tokens = tool_share._count_tool_tokens

    def count_and_record(*arguments):
        measured.append(count_tool_tokens(*arguments))
        return measured[-1]

    monkeypatch.setattr(tool_share, "_count_tool_tokens", count_and_record)
    large_tools = make_tools("chat/completions", "é" * 600)  # 1,200 tokens, and more characters in JSON
    with serve_with(EndpointSettings()) as endpoint:
        endpoint.engine.max_context = 9000
        endpoint.chat(tools=make_tools("chat/completions", "d" * 300)).raise_for_status()
        endpoint.chat(tools=large_tools, tool_choice="none").raise_for_status()
        for size_bytes in (2000, 2100, 7000):
            messages = [{"role": "user", "content": "q" * size_bytes}]
            endpoint.chat(tools=large_tools, messages=messages).raise_for_status()
    assert list_warnings(caplog) == []
    assert len(measured) == 1
    assert measured[0] > tool_share.MIN_TOOL_TOKENS
