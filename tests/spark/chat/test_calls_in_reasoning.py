"""A call within a thought counts if the turn ends behind it, and no mark follows a thought that its budget has cut."""

import random
from contextlib import suppress

import pytest

from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import RequestReasoning
from dspark_spark.chat.reasoning_detection import detect_reasoning_parser
from dspark_spark.chat.tools.formats import HERMES
from dspark_spark.engine.api import GrammarError
from tests.spark.chat.families import TEMPLATES, tokenizer_of, written
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, from_chat

FAMILIES = ["qwen3.5", "glm", "deepseek_v4", "deepseek_v4 in special tokens", "gemma4"]
MENTIONS = "é <tool_call> is a tag. "


def calls_of(family, *calls):
    """Return the text of the calls, without the end of the turn."""
    text = written(family, calls=calls).removeprefix("</think>").lstrip()
    return text.removesuffix("</s>").removesuffix("<|tool_response>")


def opened(family):
    return "<|channel>thought\n" if family == "gemma4" else ""


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("api", APIS)
def test_calls_that_end_the_turn_reach_the_client(model_of, family, api):
    model, thought = model_of(family), f"{MENTIONS}Or {calls_of(family, SAY_NO)}? No.\n"
    text = f"{opened(family)}{thought}{calls_of(family, SAY, SAY_NO)}</s>"
    for stream, width in ((False, 999), (True, 1 if api is from_chat else 7)):
        model.says(text, width)
        assert api(model, stream) == (thought, "", [SAY, SAY_NO])
    assert api is not from_chat or model.allows(text)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("fields", [{}, {"tool_choice": "required"}, {"response_format": {"type": "json_object"}}])
def test_only_valid_calls_may_end_the_turn(model_of, family, fields):
    model, good, bad = model_of(family), calls_of(family, SAY_NO), calls_of(family, ("say", {}))
    model.says(f"{opened(family)}a{good}</s>")
    assert from_chat(model, False, **fields) == ("a", "", [SAY_NO])
    ends = [good, f"{bad} or {good}", "", bad, bad + good, good[:-3], f"{good}?", calls_of(family, ("shout", {}))]
    assert [model.allows(f"{opened(family)}a{end}</s>") for end in ends] == [True, True, *[False] * 6]


def test_rejected_drafts_leave_no_trace_in_the_masks(model_of):
    model, draw = model_of("glm"), random.Random(0)
    text = f"{MENTIONS}{calls_of('glm', SAY_NO)}?{calls_of('glm', SAY_NO, SAY)}</s>"
    model.says(text)
    model.ask(tools=TOOLS)
    plain = drafted = model.engine.requests[-1].params.grammar
    for token in model.tokenizer.encode(text):
        with suppress(GrammarError):
            state = drafted
            for draft in model.tokenizer.encode(draw.choice(["x<", "</tool_call></s>", "<tool_call>say", "</think>a"])):
                state = state.after(draft)
                state.allowed()
        plain, drafted = plain.after(token), drafted.after(token)
        assert (plain.allowed() == drafted.allowed()).all()


def test_a_call_is_reasoning_if_the_model_has_not_ended_its_turn(model_of):
    model, call = model_of("glm"), calls_of("glm", ("shout", {}))
    model.says(f"a{call}</think>No.</s>")
    assert from_chat(model, True) == (f"a{call}", "No.", [])
    for cut in ({"max_tokens": len(model.tokenizer.encode(f"a{call}"))}, {"stop_token_ids": model.letters("b")}):
        model.says(f"a{call}b")
        assert from_chat(model, True, **cut)[1:] == ("", [])


def test_such_a_call_is_not_counted_as_reasoning(model_of):
    model = model_of("glm")
    model.says(f"{MENTIONS}{calls_of('glm', SAY)}</s>")
    usage = model.ask(tools=TOOLS)["usage"]["completion_tokens_details"]
    assert usage["reasoning_tokens"] == len(model.tokenizer.encode(MENTIONS))


def test_reasoning_streams_on_after_a_mention_and_is_read_alike_however_it_is_cut():
    tokenizer, draw = tokenizer_of(TEMPLATES["qwen3.5"]), random.Random(0)
    tokens = detect_reasoning_parser(tokenizer, None)
    reading = OutputSpec(
        HERMES, None, RequestReasoning(tokens, tokens.initial_state(tokenizer.encode("<think>"), None, False, HERMES))
    )
    head = '<tool_call>{"name": "f", "arguments": {}}'
    for text in (f"<tool_call>{'.' * 200}", f"{head}</tool_call>\nBut"):
        assert OutputParser(reading).push(text, False).reasoning == text
    words = ["<tool_call>", head, f"{head}</tool_call>", "</tool_call>", "<", "\n", "é" * 70, "</think>"]
    for _ in range(200):
        text, results = "".join(draw.choices(words, [3, 3, 5, 3, 2, 3, 2, 1], k=6)), set()
        for width in (1, 13, 9999):
            parser = OutputParser(reading)
            parts = [parser.push(text[start : start + width], False) for start in range(0, len(text), width)]
            parts.append(parser.push("", True, True))
            results.add(("".join(one.reasoning for one in parts), len(parser.calls.calls)))
        [(thought, calls)] = results
        assert text.startswith(thought)
        assert bool(calls) == (thought != text) or "</think>" in text


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("stream", [False, True])
def test_marks_are_dropped_only_after_reasoning_that_was_cut(model_of, api, stream):
    model, words, call = model_of("qwen3.5"), "So.</think> <think>Four.</", ("say", {"text": "</think>"})
    model.says(written("qwen3.5", "ab\n", words, [call]), 1)
    assert api(model, stream, thinking_token_budget=2) == ("ab\n", "So. Four.</", [call])
    assert api(model, stream, thinking_token_budget=9) == ("ab\n", words, [call])
