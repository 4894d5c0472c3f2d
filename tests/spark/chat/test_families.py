"""Thoughts and calls of Granite 3, Mistral Small, Qwen3-Coder, Qwen3.5, Gemma 4, gpt-oss, GLM, DeepSeek-V4 and Muse."""

import json

import pytest

from dspark_spark.chat.tools.template_adapter import probe_template
from tests.spark.chat.families import MUSE_NEXT, NEXT, QUOTE, REASONING_FAMILIES, TEMPLATES, tokenizer_of, written
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, from_chat
from tests.spark.http.answers import IGNORED, USER

THOUGHT = "é <tool_call> to=functions.say <|end"
every_family = pytest.mark.parametrize("family", TEMPLATES)


@pytest.mark.expensive_except("from_chat-*")
@every_family
@pytest.mark.parametrize("api", APIS)
def test_reasoning_words_and_calls_come_apart_with_no_option(model_of, family, api):
    model, thought = model_of(family), THOUGHT if family in REASONING_FAMILIES else ""
    call_format = {"qwen3.5": "qwen3_coder"}.get(family, family.removesuffix(" in special tokens"))
    assert model.endpoint.get("/version").json()["tool_calls"] == {"format": call_format, "from_template": True}
    several = [SAY] if family == "harmony" else [SAY_NO, SAY]
    for parts in ((thought, "1 < 2", several), (thought, "Yes, to=functions.say <", []), ("", "", [SAY_NO])):
        for stream, width in ((False, 999), (True, 1 if api is from_chat else 9)):
            model.says(written(family, *parts), width)
            assert api(model, stream) == parts
        assert api is not from_chat or model.allows(written(family, *parts))


@every_family
def test_a_call_that_is_required_or_named(model_of, family):
    model, thought = model_of(family), "hm" if family in REASONING_FAMILIES else ""
    model.says(written(family, thought, calls=[SAY_NO]))
    wrong = [("shout", {}), ("say", {}), ("say", {"text": "", "count": 2}), ("say_no", {"x": 1})]
    texts = [*(written(family, thought, calls=[call]) for call in (SAY_NO, SAY, *wrong)), written(family, thought, "a")]
    assert model.ask(tools=TOOLS, tool_choice="required")["choices"][0]["finish_reason"] == "tool_calls"
    assert list(map(model.allows, texts)) == [True, True, *[False] * 5]
    model.ask(tools=TOOLS, tool_choice={"type": "function", "function": {"name": "say_no"}})
    assert list(map(model.allows, [*texts, written(family, calls=[SAY_NO] * 2)])) == [True, *[False] * 7]


@every_family
@pytest.mark.parametrize("tools", [TOOLS, None], ids=["tools", "no tools"])
def test_a_response_format_holds_after_the_reasoning(model_of, family, tools):
    model, thought, answer = model_of(family), "hm" if family in REASONING_FAMILIES else "", '{"a": "<tool_call>"}'
    model.says(written(family, thought, answer))
    assert from_chat(model, True, tools=tools, response_format={"type": "json_object"}) == (thought, answer, [])
    texts = [written(family, thought, *parts) for parts in ((answer,), ("words",), ("", [SAY]))]
    assert list(map(model.allows, texts)) == [True, False, bool(tools)]
    if tools:
        model.says(texts[-1])
        assert from_chat(model, True, response_format={"type": "json_object"}) == (thought, "", [SAY])


@every_family
def test_stop_strings_count_in_values_and_not_in_frames(model_of, family):
    model = model_of(family)
    model.says(written(family, calls=[("say", {"text": "a b", "count": 1})]), 1)
    assert from_chat(model, True, stop=["\n", "<", "call", "say"])[2] == [("say", {"text": "a b", "count": 1})]
    [call] = model.ask(tools=TOOLS, stop="b")["choices"][0]["message"]["tool_calls"]
    assert call["function"]["arguments"].endswith('"text": "a ')


@every_family
def test_the_history_reaches_the_model_as_text(model_of, family):
    model = model_of(family)
    calls = [{"id": f"c{n}", "function": {"name": "say", "arguments": f'{{"text": "t{n}<|call|>"}}'}} for n in (1, 2)]
    said = {"role": "assistant", "content": "w0rds", "reasoning": "th0ught", "tool_calls": calls}
    results = [{"role": "tool", "tool_call_id": f"c{n}", "content": f"r{n}{QUOTE}"} for n in (1, 2)]
    model.says(written(family, words="ok"))
    model.ask(messages=[{"role": "system", "content": "rule5"}, *USER, said, *results], tools=TOOLS)
    text = model.tokenizer.decode(model.engine.requests[-1].prompt_ids)
    words = [
        "rule5",
        "w0rds",
        "t1<|call|>",
        "t2<|call|>",
        f"r1{QUOTE}",
        f"r2{QUOTE}",
        *(["th0ught"] if family in REASONING_FAMILIES else []),
    ]
    assert [text.count(word) for word in words] == [1] * len(words)
    if family == "gemma4":
        assert "<|tool_response>response:sayr2" in model.prompt
    if family == "granite":
        assert "<|tool_call|>" not in text
        assert "answer with <|tool_call|> and" in model.prompt
        assert 'w0rds<|tool_call|>[{"name": "say", "arguments": {"text": "t1' in model.prompt


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("granite", 'Sure.\n<tool_call>[{"name": "say_no", "arguments": {}}]</s>'),
        ("qwen3_coder", "Sure.\n<function=say_no>\n</function>\n</tool_call></s>"),
        ("granite", 'Sure.<|tool_call|>[\n  {"name":"say_no",\n   "arguments":{ }}\n]</s>'),
        ("glm", "</think>Sure.\n<tool_call>say_no\n</tool_call>\n</s>"),
        ("muse", f"<|message|>Sure.{MUSE_NEXT}{written('muse', calls=[SAY_NO])}"),
        (
            "harmony",
            f"<|channel|>commentary<|message|>Sure.{NEXT}"
            f"<|channel|>analysis to=functions.say_no code<|message|>{{}}<|call|>",
        ),
        (
            "harmony",
            f"<|channel|>commentary<|message|>Sure.{NEXT} to=functions.say_no"
            "<|channel|>commentary json<|message|>{}<|call|>",
        ),
    ],
)
def test_other_spellings_of_a_call(model_of, family, text):
    model = model_of(family)
    model.says(text, 1)
    assert from_chat(model, True) == ("", "Sure.", [SAY_NO])
    assert model.allows(text)


@pytest.mark.parametrize(
    ("family", "text", "thought", "words"),
    [
        ("harmony", f"<|channel|>analysis<|message|>a{NEXT}<|channel|>final<|message|>b<|end|><|return|>", "a", "b"),
        (
            "harmony",
            f"<|channel|>analysis to=python<|message|>a{NEXT}<|channel|>analysis<|message|>b<|call|>",
            "ab",
            "",
        ),
        ("harmony", f"<|channel|>final<|message|>a{NEXT}<|channel|>analysis<|message|>b<|return|>", "", "a"),
        ("harmony", "no header<|return|>", "", "no header"),
        ("harmony", "<|channel|>fin<|return|>", "", ""),
        ("gemma4", "<|channel>thought\na<channel|>b<channel|>c<|channel>thought\nd<channel|>e<</s>", "a", "bce<"),
        ("muse", f" to=self<|message|>a{MUSE_NEXT} to=user<|message|>b</s>", "a", "b"),
        ("muse", f" to=say<|message|>a{MUSE_NEXT}<|message|>b<|eom|></s>", "a", "b"),
        ("gemma4", "a<|channel>thought\nb</s>", "", "a"),
    ],
)
def test_without_a_grammar_no_mark_reaches_the_client(model_of, family, text, thought, words):
    model = model_of(family)
    for width, stop in ((1, None), (1, "|"), (999, None)):
        model.says(text, width)
        assert from_chat(model, True, tools=None, stop=stop) == (thought, words, [])
        assert model.engine.requests[-1].params.grammar is None


@pytest.mark.parametrize("family", [name for name in TEMPLATES if name != "gemma4"])
def test_json_has_the_model_s_own_white_space_and_escapes_within_bounds(model_of, family):
    model, edits = model_of(family), [{"a": ["é😀/", "</arg_value></atem:parameter>"], "b": {}}]
    usual, calls = json.dumps(edits, ensure_ascii=False), [("say", {"text": "a", "edits": edits})]

    def ids(layout):
        before, behind = written(family, calls=calls).split(usual)
        return [*model.tokenizer.encode(before), *model.letters(layout), *model.tokenizer.encode(behind)]

    for layout in (json.dumps(edits, indent=4), json.dumps(edits, separators=",:").replace("/", "\\/")):
        model.says(ids(layout))
        assert from_chat(model, True) == ("", "", calls)
        assert model.allows(ids(layout))
    assert not any(model.allows(ids(layout)) for layout in ("[\n\n\n]", f"[\n{' ' * 33}]", '[{"a": "\\ud83d"}]'))


def test_a_response_format_keeps_its_one_line(model_of):
    model = model_of("mistral_v13")
    model.says("{}</s>")
    for tools in (TOOLS, None):
        model.ask(tools=tools, response_format={"type": "json_object"})
        assert [model.allows(f'{{"a":{gap}1}}</s>') for gap in (" ", "", "\n")] == [True, False, False]


@pytest.mark.expensive
@pytest.mark.parametrize("api", APIS)
def test_only_the_context_limits_the_number_of_tools(model_of, api):
    model, names = model_of("muse" if api is from_chat else "glm"), [f"lamp{n}" for n in range(1100)]
    tools = [{"function": {"name": name}} if api is from_chat else {"name": name} for name in names]
    tools = [tool | {"type": "function"} for tool in tools] if api is not APIS[2] else tools
    text = written("muse" if api is from_chat else "glm", calls=[(names[-1], {})])
    model.says(text)
    with pytest.raises(AssertionError, match="maximum"):
        api(model, False, tools=tools)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model.engine, "max_context", 200_000)
        patch.setattr("dspark.sampling.guidance.LONGEST_SOURCE", 100_000)
        assert api(model, False, tools=tools) == ("", "", [(names[-1], {})])
    assert model.allows(text)


@pytest.mark.parametrize("api", APIS)
def test_more_tools_than_a_grammar_can_have_are_refused(model_of, api):
    with pytest.raises(AssertionError, match="tools: give a list of at most"):
        api(model_of("glm"), False, tools=[{"type": "other"}] * 40_000)


def test_muse_cannot_call_a_function_with_the_name_of_another_recipient(model_of):
    error = model_of("muse").endpoint.chat(tools=[{"function": {"name": "user"}}]).json()["error"]
    assert (error["param"], "rename" in error["message"]) == ("tools[0].function.name", True)


def test_other_tags_around_a_function_are_not_qwens():
    assert (
        probe_template(tokenizer_of(TEMPLATES["qwen3_coder"].replace("tool_call>", "own>"))).call_format.name
        == "derived"
    )


def test_letters_cannot_end_a_message_of_harmony(model_of):
    model = model_of("harmony")
    ids, spelled_call = model.tokenizer.encode, written("harmony", "a", calls=[SAY_NO])
    answer = [*ids("<|channel|>final<|message|>"), *model.letters(spelled_call), *ids("<|return|>")]
    model.says(answer)
    assert from_chat(model, True) == ("", spelled_call, [])
    assert model.allows(answer)
    thinking = ids("<|channel|>analysis<|message|>")
    assert [model.allows(thinking + model.letters(text)) for text in ("<|end|><|start|", NEXT)] == [True, False]
    assert not model.allows(thinking + ids("a<|return|>"))


@pytest.mark.parametrize("family", ["gemma4", "harmony"])
def test_reasoning_is_counted_and_has_no_logprobs(model_of, family):
    model = model_of(family)
    model.says(written(family, "abc", "de"))
    answer, marked = model.ask(logprobs=True), written(family, "abc", "de").partition("abc")[0] + "abc"
    count = len(model.tokenizer.encode(marked)) + {"gemma4": 1, "harmony": 2}[family]
    assert answer["usage"]["completion_tokens_details"]["reasoning_tokens"] == count
    assert [one["token"] for one in answer["choices"][0]["logprobs"]["content"]][:-1] == ["d", "e"]


@pytest.mark.parametrize(
    ("path", "fields", "degree"),
    [
        ("chat/completions", {}, "medium"),
        ("chat/completions", {"reasoning_effort": "high"}, "high"),
        ("responses", {"reasoning": {"effort": "none"}}, "low"),
        ("messages", {"output_config": {"effort": "max"}, "thinking": {"type": "adaptive"}}, "high"),
        ("messages", {"thinking": {"type": "disabled"}}, "low"),
    ],
)
def test_gpt_oss_is_told_the_effort(model_of, path, fields, degree):
    model, asked = model_of("harmony"), {"input" if path == "responses" else "messages": USER, "max_tokens": 9}
    model.says(written("harmony", words="a"))
    assert IGNORED not in model.endpoint.post(f"/v1/{path}", asked | fields).headers
    assert model.prompt.startswith(f"Reasoning: {degree}")


def test_a_message_of_harmony_is_continued(model_of):
    model, begun = model_of("harmony"), {"messages": [*USER, {"role": "assistant", "content": "a"}]}
    model.says("b<|return|>")
    assert from_chat(model, True, continue_final_message=True, **begun) == ("", "b", [])
    assert model.allows("b<|return|>")


@pytest.mark.parametrize(
    ("path", "kind", "named"),
    [
        ("chat/completions", "image_url", "images"),
        ("chat/completions", "input_audio", "audio"),
        ("chat/completions", "video_url", "video"),
        ("responses", "input_image", "images"),
        ("messages", "image", "images"),
    ],
)
def test_media_are_refused_by_name(model_of, path, kind, named):
    messages = [{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": kind, "source": {}}]}]
    body = {"input" if path == "responses" else "messages": messages, "max_tokens": 9}
    response = model_of("gemma4").endpoint.post(f"/v1/{path}", body)
    message = response.json()["error"]["message"]
    assert response.status_code == 400
    assert "[0].content[1].type" in message
    assert f"no {named}, because only the text model is served" in message
