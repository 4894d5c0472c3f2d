"""Wherever an answer is cut, logprobs and status go to the part that they describe: thought, message or call."""

import pytest

from dspark.startup.settings import HttpOptions
from dspark_spark.engine.api import Delta, TokenLogprob
from dspark_spark.http import EndpointSettings
from dspark_spark.http.logprobs import LogprobBuffer
from tests.spark.http.answers import CITY, USER, call, events_of, rounds
from tests.spark.http.conftest import ByteChatTokenizer, running_endpoint

TOOL = {"type": "function", "name": "f", "parameters": CITY}
THOUGHT, GAP, WORDS, CALL = "<think>é</think>", "\n\n", "à <b", "\n" + call("f", city="x")
WHOLE = THOUGHT + GAP + WORDS + CALL
UP_TO_NAME = WHOLE[: WHOLE.index('"f')]


@pytest.fixture(scope="module")
def shared_endpoint():
    with running_endpoint(EndpointSettings(HttpOptions(reasoning_parser="qwen3"))) as endpoint:
        yield endpoint


def spelled(entries):
    """The end token has no bytes, and shows as "$"."""
    return b"".join(bytes(entry["bytes"]) or b"$" for entry in entries).decode()


def play(endpoint, text, is_cut, width):
    """Scripts the text, and returns a budget that ends with it or leaves room for the end token."""
    endpoint.engine.max_context, endpoint.engine.script = 2000, rounds(text, width)
    return len(text.encode()) + (0 if is_cut else 1)


# What was generated, whether the budget ended it, each item's status, and the tokens in the message's logprobs.
ANSWERS = [
    ("<think>", True, {"reasoning": "incomplete"}, None),
    ("<think>é", True, {"reasoning": "incomplete"}, None),
    ("<think>é</th", True, {"reasoning": "incomplete"}, None),
    (THOUGHT, True, {"reasoning": "completed"}, None),
    (THOUGHT + GAP, True, {"reasoning": "completed"}, None),
    (THOUGHT, False, {"reasoning": "completed"}, None),
    (THOUGHT + GAP + WORDS, True, {"reasoning": "completed", "message": "incomplete"}, WORDS),
    (THOUGHT + GAP + WORDS + " ", False, {"reasoning": "completed", "message": "completed"}, WORDS + " $"),
    (THOUGHT + "<tool_call>", True, {"reasoning": "completed"}, None),
    (UP_TO_NAME, True, {"reasoning": "completed", "message": "completed"}, WORDS),
    (WHOLE[:-17], True, {"reasoning": "completed", "message": "completed", "function_call": "incomplete"}, WORDS),
    (WHOLE[:-3], True, {"reasoning": "completed", "message": "completed", "function_call": "completed"}, WORDS),
    (WHOLE, False, {"reasoning": "completed", "message": "completed", "function_call": "completed"}, WORDS),
    (WORDS + CALL, False, {"message": "completed", "function_call": "completed"}, WORDS),
    ("<tool_call>", True, {"message": "incomplete"}, ""),
    ("<thi", True, {"message": "incomplete"}, "<thi"),
    ("", False, {"message": "completed"}, "$"),
]


@pytest.mark.parametrize(("text", "is_cut", "statuses", "scored"), ANSWERS)
def test_the_items_of_a_response(endpoint, text, is_cut, statuses, scored):
    for width, top in ((1, 1), (3, 1), (999, 1), (3, 0)):
        budget = play(endpoint, text, is_cut, width)
        body = {"input": "hi", "tools": [TOOL], "max_output_tokens": budget, "top_logprobs": top, "stop": "à?"}
        events = events_of(endpoint.post("/v1/responses", body | {"stream": True}))
        expected = (scored or "") if top else ""
        sent = [entry for one in events if one["type"] == "response.output_text.delta" for entry in one["logprobs"]]
        assert spelled(sent) == expected
        done = [one["item"] for one in events if one["type"] == "response.output_item.done"]
        for output in (done, events[-1]["response"]["output"], endpoint.post("/v1/responses", body).json()["output"]):
            assert [(item["type"], item["status"]) for item in output] == list(statuses.items())
            parts = [item["content"][0] for item in output if item["type"] == "message"]
            assert "".join(spelled(part["logprobs"]) for part in parts) == expected
        assert events[-1]["response"]["status"] == ("incomplete" if is_cut else "completed")


@pytest.mark.parametrize(("text", "is_cut"), [answer[:2] for answer in ANSWERS])
def test_the_logprobs_of_a_chat_begin_after_the_reasoning(endpoint, text, is_cut):
    behind = text.partition("</think>")[2].removeprefix(GAP) if text.startswith("<think>") else text
    for width, with_ids in ((1, False), (3, False), (999, False), (3, True)):
        fields = {"max_tokens": play(endpoint, text, is_cut, width), "return_token_ids": with_ids}
        fields |= {"tools": [{"function": {"name": "f"}}], "logprobs": True, "include_reasoning": False}
        for answers in ([endpoint.chat(**fields).json()], events_of(endpoint.chat(stream=True, **fields))):
            entries = [entry for answer in answers for entry in answer["choices"][0]["logprobs"]["content"]]
            assert spelled(entries) == (text if with_ids else behind) + ("" if is_cut else "$")


@pytest.mark.parametrize(("text", "is_cut", "statuses"), [answer[:3] for answer in ANSWERS if answer[0]])
def test_the_blocks_of_a_message(endpoint, text, is_cut, statuses):
    """This API has no logprobs and one status. It has no empty blocks either."""
    body = {"messages": USER, "tools": [{"name": "f"}], "max_tokens": play(endpoint, text, is_cut, 3)}
    names = {"reasoning": "thinking", "message": "text", "function_call": "tool_use"}
    blocks = [] if text in ("<think>", "<tool_call>") else [names[kind] for kind in statuses]
    reason = "max_tokens" if is_cut else "tool_use" if "tool_use" in blocks else "end_turn"
    whole = endpoint.post("/v1/messages", body).json()
    assert ([block["type"] for block in whole["content"]], whole["stop_reason"]) == (blocks, reason)
    events = events_of(endpoint.post("/v1/messages", body | {"stream": True}))
    begun = [one["content_block"]["type"] for one in events if "content_block" in one]
    assert (begun, events[-2]["delta"]["stop_reason"]) == (blocks, reason)


@pytest.mark.parametrize(
    ("text", "last"),
    [
        ("<think>é", {"status": "incomplete"}),
        (THOUGHT, {"status": "completed"}),
        (WORDS, {"status": "incomplete"}),
        (call("f", input="x")[:-16], {"status": "incomplete"}),
        (call("f", input="x"), {"status": "completed", "input": "x"}),
    ],
)
def test_a_failure_leaves_a_finished_item_completed(endpoint, text, last):
    endpoint.engine.max_context = 2000
    endpoint.engine.script = [text.encode(), Delta(finish_reason="error", error="NaN")]
    body = {"input": "hi", "tools": [{"type": "custom", "name": "f"}], "stream": True}
    response = events_of(endpoint.post("/v1/responses", body))[-1]["response"]
    assert response["status"] == "failed"
    assert last.items() <= response["output"][-1].items()


def test_a_token_that_crosses_an_edge_of_the_message_belongs_to_it():
    pieces = dict(enumerate([b"</think>", b"\n\n\xc3", b"\xa9", b".\n<", b"tool_call>"]))
    logprobs = LogprobBuffer(ByteChatTokenizer(), pieces)
    logprobs.add([TokenLogprob(token, -1.0, 1, ()) for token in pieces])
    start = len("</think>\n\n")
    assert [entry.token_id for entry in logprobs.take(start, start + len("é."))] == [1, 2, 3]
