"""Templates that want the history in a shape of their own, or that show no calls. They are in the makers' manner."""

import json

import pytest

from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.http import EndpointSettings
from tests.spark.chat.built_templates import JSON, NAME, template
from tests.spark.chat.families import NEXT, TEMPLATES, tokenizer_of, written
from tests.spark.chat.round_trip import Judge
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, Model, from_chat
from tests.spark.http.answers import USER
from tests.spark.http.conftest import running_endpoint

BY_ID = template(f"<|start|>{{{{ c.id }}}}<|message|>{JSON}<|end|>", ("<hm>", "</hm>")).replace(
    "{{ m.role }}:", "{{ m.role }}:{{ m.tool_call_id }}"
)


def called(*calls, **fields):
    made = [
        {"id": call_id, "function": {"name": name, "arguments": json.dumps(values)}} for call_id, name, values in calls
    ]
    return {"role": "assistant", "tool_calls": made} | fields


def result(call_id, text):
    return {"role": "tool", "tool_call_id": call_id, "content": text}


def assert_round_trip(model, text, parts):
    for api in APIS:
        for stream, width in ((False, 999), (True, 1 if api is from_chat else 5)):
            model.says(text, width)
            assert api(model, stream) == parts
    assert model.allows(text)


def test_a_name_is_read_from_the_id(model_of):
    model = model_of(BY_ID)
    calls = (
        f"<|start|>functions.{name}:{n}<|message|>{json.dumps(values)}<|end|>"
        for n, (name, values) in enumerate((SAY, SAY_NO), 9)
    )
    assert_round_trip(model, f"Wait.{''.join(calls)}</s>", ("", "Wait.", [SAY, SAY_NO]))
    assert not model.allows("<|start|>call_1<|message|>{}<|end|></s>")


@pytest.mark.parametrize("ids", [("toolu_01", "call_x", "functions.say:7"), ("0", "1", "0"), ("", "", "")])
def test_the_ids_of_the_history_get_the_model_s_form(model_of, ids):
    model = model_of(BY_ID)
    first = [called((ids[0], "say", {}), (ids[1], "say_no", {})), result(ids[0], "=a"), result(ids[1], "=b")]
    model.says("</s>")
    model.ask(messages=[*USER, *first, called((ids[2], "say", {})), result(ids[2], "=c")], tools=TOOLS)
    for call_id, text in (("functions.say:0", "=a"), ("functions.say_no:1", "=b"), ("functions.say:2", "=c")):
        assert f"<|start|>{call_id}<|message|>" in model.prompt
        assert f"tool:{call_id}{text}" in model.prompt


@pytest.mark.parametrize(
    "is_refused",
    [
        "m.role == 'assistant' and not m.reasoning_content and m.content[0].thinking",
        "m.tool_calls and not m.content",
        "m.tool_calls and not m.reasoning_content",
        "m.tool_calls and not m.thinking",
        "m.tool_calls and not m.tool_calls[0].function.arguments",
    ],
    ids=["looks into the content", "words", "a thought", "a thought by another name", "arguments"],
)
def test_a_template_that_fails_on_a_bare_call_gets_what_it_needs(model_of, is_refused):
    arguments = "{{ c.function.arguments if c.function.arguments is string else c.function.arguments | tojson }}"
    source = template(f"<|start|>{NAME}<|message|>{arguments}<|end|>", ("<hm>", "</hm>"))
    source = source.replace("{{ m.role }}:", f"{{{{ m.role }}}}:{{{{ raise_exception('no') if {is_refused} }}}}")
    model = model_of(source)
    text = "<|start|>say_no<|message|>{}<|end|></s>"
    assert_round_trip(model, f"<hm>So.</hm>{text}", ("So.", "", [SAY_NO]))
    model.ask(messages=[*USER, called(("a", "say_no", {})), result("a", "r")], tools=TOOLS)
    assert f"{text}tool:r" in model.prompt


@pytest.mark.parametrize("is_special", [False, True])
def test_the_vocabulary_shows_the_calls_of_a_template_that_knows_none(is_special):
    source = "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:{{ m.content }}</s>{% endfor %}"
    assert detect_chat_format(tokenizer_of(source), None, "{}", -1).adapter.has_unknown_format
    tags = ["<|tool_call_start|>", "<|tool_call_end|>"]
    judge = Judge([], False, tags if is_special else (), () if is_special else tags)
    text = f'{tags[0]}[say(text="a\\n\\"", force=True, edits=[{{"a": 1}}]), say_no()]{tags[1]}</s>'
    calls = [("say", {"text": 'a\n"', "force": True, "edits": [{"a": 1}]}), SAY_NO]
    with running_endpoint(EndpointSettings(), None, judge.tokenizer(source), judge.compiler) as endpoint:
        model = Model(endpoint)
        assert_round_trip(model, f"Wait.{text}", ("", "Wait.", calls))
        model.ask(messages=[*USER, called(("a", *calls[0]), ("b", *SAY_NO)), result("a", "r")], tools=TOOLS)
        assert f"assistant:{text}tool:r" in model.prompt
        assert set(model.tokenizer.encode("".join(tags))) <= set(model.engine.requests[-1].prompt_ids)


def test_a_template_from_before_the_variable_tools_gets_them_as_text(model_of):
    source = template(f"<|start|>{NAME}<|message|>{JSON}", ("<hm>", "</hm>"))
    model = model_of(source.replace("{{ tools | tojson }}", "{{ functions + ' on ' + datetime }}"))
    assert_round_trip(model, "<|start|>say_no<|message|>{}</s>", ("", "", [SAY_NO]))
    assert model.prompt.startswith('[{"type": "function"')


def test_a_known_format_takes_python_s_values_if_its_template_prints_them(model_of):
    text = written("qwen3_coder", calls=[SAY]).replace('[{"a": [1.5, "}"]}]', str(SAY[1]["edits"]))
    assert "'a'" in text
    assert_round_trip(model_of("qwen3_coder"), text, ("", "", [SAY]))


def test_a_required_call_may_have_a_space_before_a_marker_that_is_a_word(model_of):
    model = model_of(template(f'{{"name": "{NAME}", "with": {JSON}}}', ("<hm>", "</hm>"), around=(" use[", ", ", "]")))
    model.says(text := ' use[{"name": "say_no", "with": {}}]</s>')
    assert from_chat(model, False, tool_choice="required") == ("", "", [SAY_NO])
    assert model.allows(text)


def with_spaces(text):
    for token in ("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>"):
        text = text.replace(token, f"{token} ")
    return text


@pytest.mark.parametrize("parts", [("Hm.", "Yes.", []), (" a", " b", []), ("Hm.", "Wait.", [SAY]), ("", "", [SAY_NO])])
def test_one_space_after_each_token_of_a_header_is_dropped(model_of, parts):
    model = model_of("harmony")
    for write in (with_spaces, str):
        assert_round_trip(model, write(written("harmony", *parts)), parts)
    model.says(with_spaces(written("harmony", *parts[:2])), 1)
    assert from_chat(model, True, tools=None) == (*parts[:2], [])


def test_a_structured_answer_may_follow_such_a_space(model_of):
    model = model_of("harmony")
    text = with_spaces(written("harmony", "Hm.", '{"a": 1}'))
    model.says(text, 1)
    assert from_chat(model, True, tools=None, response_format={"type": "json_object"}) == ("Hm.", '{"a": 1}', [])
    assert [model.allows(one) for one in (text, text.replace(" {", "{"), text.replace(" {", "  {"))] == [
        True,
        True,
        False,
    ]


def test_harmony_has_several_calls_only_if_the_template_writes_them(model_of):
    source = TEMPLATES["harmony"].replace(
        "{% set f = m.tool_calls[0].function %}", "{% for c in m.tool_calls %}{% set f = c.function %}"
    )
    model = model_of(source.replace("<|call|>", "{{ '<|call|>' if loop.last else '<|end|>' }}{% endfor %}"))
    text = written("harmony", "Hm.", "", [SAY, SAY_NO])
    assert text.count(NEXT) == 2
    assert_round_trip(model, with_spaces(text), ("Hm.", "", [SAY, SAY_NO]))
    for served, fields in ((model, {"parallel_tool_calls": False}), (model_of("harmony"), {})):
        served.says("</s>")
        served.ask(tools=TOOLS, **fields)
        assert not served.allows(text)
