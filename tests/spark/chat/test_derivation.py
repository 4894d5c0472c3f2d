"""Formats that are derived from a chat template. The templates are generated here, with markup that no model has."""

import random

import pytest

from dspark.process import derived_cache
from dspark_spark.chat.derivation import derive
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.tools import template_adapter
from tests.spark.chat.families import tokenizer_of
from tests.spark.chat.round_trip import Judge
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, from_chat
from tests.spark.http.answers import USER

NAME = "{{ c.function.name }}"
JSON = "{{ c.function.arguments | tojson }}"
VALUE = "{{ v if v is string else v | tojson }}"
KIND = "{{ 'text' if v is string else 'map' if v is mapping else 'other' }}"


def each(argument):
    return f"{{% for k, v in c.function.arguments | items %}}{argument}{{% endfor %}}"


CALLS = {
    "json": f'{{"n": {{{{ loop.index0 }}}}, "tool": "{NAME}", "with": {JSON}}}',
    "name as key": f'{{"{NAME}": {JSON}}}',
    "id and name": f"{{{{ c.id }}}}@to@{NAME}@with@{JSON}",
    "tags": f"{NAME}\n" + each(f"<k>{{{{ k }}}}</k>\n<v>{VALUE}</v>\n") + "</f>",
    "printed values": f'<f n="{NAME}">' + each('<p n="{{ k }}">{{ v }}</p>') + "</f>",
    "typed tags": f'<f n="{NAME}">' + each(f'<p n="{{{{ k }}}}" is="{KIND}">{VALUE}</p>') + "</f>",
    "python": f"{NAME}(" + each("{{ k }}={{ v | tojson }}{{ '' if loop.last else ', ' }}") + ")",
}


def template(call, thought=("", ""), content=("", ""), around=("", "", ""), prompt=""):
    """Build a template. `around` has the texts before, between and after the calls."""
    return (
        "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:"
        f"{{% if m.reasoning_content %}}{thought[0]}{{{{ m.reasoning_content }}}}{thought[1]}{{% endif %}}"
        "{% if m.role != 'assistant' %}{{ m.content }}"
        f"{{% elif m.content %}}{content[0]}{{{{ m.content }}}}{content[1]}{{% endif %}}"
        f"{{% for c in m.tool_calls %}}{{{{ {around[0]!r} if loop.first else {around[1]!r} }}}}{call}"
        f"{{{{ {around[2]!r} if loop.last else '' }}}}{{% endfor %}}</s>{{% endfor %}}"
        f"{{% if add_generation_prompt %}}assistant:{prompt}{{% endif %}}"
    )


def generated(notation, seed):
    draw = random.Random(f"{notation}{seed}")
    shape = draw.choice(["<|{}|>", "<x:{}>", "<\uff5c{}\uff5c>", "<\u00e9{}>"])
    tag = shape.format
    gap = draw.choice(["", "\n"])
    call = CALLS[notation].replace("@to@", tag("to")).replace("@with@", tag("with"))
    lists = (f"{tag('acts')}[", ", ", "]")
    blocks = (tag("acts") + gap + tag("act"), tag("done") + gap + tag("act"), tag("done") + gap + tag("all_done"))
    around = draw.choice([lists, blocks]) if notation in ("json", "name as key", "python") else blocks
    content = draw.choice([("", ""), (tag("say"), tag("said"))])
    return template(call, (tag("hm"), tag("aha") + gap), content, around, draw.choice(["", tag("hm")]))


@pytest.mark.system
@pytest.mark.parametrize("notation", CALLS)
def test_generated_templates_pass_the_round_trip(notation):
    sources = [generated(notation, seed) for seed in range(3)]
    judge = Judge(sources, False)
    assert [judge.verdict(source) for source in sources] == [("parsed", "derived")] * 3


PART, END = "<|start|>", "<|end|>"
THINK, TEXT, ARGUMENTS = f"{PART}<|channel>", f"{PART}<|message|>", "<|constrain|>"
PARTS = template(f"{PART}{NAME}{ARGUMENTS}{JSON}{END}", (THINK, END), (TEXT, END))
"""Each part of an answer is a message, and they all begin and end alike."""


def in_parts(thought="", words="", calls=()):
    tokenizer = tokenizer_of(PARTS)
    made = [{"function": {"name": name, "arguments": arguments}} for name, arguments in calls]
    said = {"role": "assistant", "content": words, "reasoning_content": thought, "tool_calls": made}
    ids = tokenizer.encode_chat([said], add_generation_prompt=False)
    return ids[len(tokenizer.encode("nullassistant:")) :]


@pytest.mark.parametrize("api", APIS)
def test_every_api_gets_the_parts_and_markers_in_an_argument_stay_text(model_of, api):
    model = model_of(PARTS)
    spelled = ("say", {"text": f"{END}{TEXT}{THINK}"})
    for parts in (("Hm <", "1 < 2", [SAY, SAY_NO]), ("Hm.", "", [spelled]), ("", "", [SAY_NO]), ("", "Yes <", [])):
        for stream, width in ((False, 999), (True, 1 if api is from_chat else 7)):
            model.says(in_parts(*parts), width)
            assert api(model, stream) == parts
        assert model.allows(in_parts(*parts))


def test_tool_choice_and_schemas_hold(model_of):
    model = model_of(PARTS)
    answers = [("a", "", [SAY_NO]), ("", "", [SAY, SAY]), ("", "", [("say", {})]), ("a", "words"), ("a", '{"a": 1}')]
    texts = [in_parts(*parts) for parts in answers]
    as_json = {"response_format": {"type": "json_object"}}
    model.says(texts[0])
    for fields, allowed in (
        ({"tools": TOOLS}, [0, 1, 3, 4]),
        ({"tools": TOOLS, "tool_choice": "required"}, [0, 1]),
        ({"tools": TOOLS, "parallel_tool_calls": False}, [0, 3, 4]),
        ({"tools": TOOLS} | as_json, [0, 1, 4]),
        (as_json, [4]),
    ):
        model.ask(**fields)
        assert [index for index, text in enumerate(texts) if model.allows(text)] == allowed
    answer = f'{{"a": "{END}{PART}"}}'
    model.says(in_parts("a", answer), 1)
    assert [from_chat(model, True, tools=tools, **as_json) for tools in (None, TOOLS)] == [("a", answer, [])] * 2


@pytest.mark.parametrize(
    ("text", "thought", "words"),
    [
        (f"{THINK}a{END}</s>", "a", ""),
        (f"{TEXT}a{END}{THINK}b{END}{TEXT}c{END}</s>", "", "ac"),
        (f"{THINK}a{END}{PART}</s>", "a", ""),
        ("no frame</s>", "", "no frame"),
    ],
)
def test_without_a_grammar_no_marker_reaches_the_client(model_of, text, thought, words):
    model = model_of(PARTS)
    for width, stop in ((1, None), (1, "|"), (999, None)):
        model.says(text, width)
        assert from_chat(model, True, tools=None, stop=stop) == (thought, words, [])


def test_a_message_is_continued_within_its_frame(model_of):
    model = model_of(PARTS)
    text = f"b{END}{PART}say_no{ARGUMENTS}{{}}{END}</s>"
    model.says(text)
    begun = [*USER, {"role": "assistant", "content": "a"}]
    assert from_chat(model, True, messages=begun, continue_final_message=True) == ("", "b", [SAY_NO])
    assert model.allows(text)


def test_the_budget_writes_the_derived_marker_and_bans_more_reasoning(model_of):
    model = model_of(PARTS)
    encode = model.tokenizer.encode
    model.says("</s>")
    model.ask(thinking_token_budget=2, max_tokens=99)
    params = model.engine.requests[-1].params
    forcer, ban, committed = params.token_forcer, params.token_ban, []
    for token in encode(f"{THINK}abcd{PART}"):
        committed.append(forcer.substitute(token))
        forcer, ban = forcer.after(committed[-1]), ban.after(committed[-1])
    assert committed == encode(f"{THINK}ab\n{END}{PART}")
    assert list(ban.banned()) == encode("<|channel>")


def test_a_template_gets_the_history_in_its_own_shape_and_the_tools_that_it_leaves_out(model_of):
    source = template(f"<|start|>{NAME}<|end|>{{{{ c.function.arguments + '' }}}}").replace("{{ tools | tojson }}", "")
    source = source.replace("in m.tool_calls", "in m.tool_calls if m.content is none")
    model = model_of(source.replace("{{ m.reasoning_content }}", "").replace("m.reasoning_content", "false"))
    called = {
        "role": "assistant",
        "tool_calls": [{"id": "a", "function": {"name": "say", "arguments": '{"text": "t"}'}}],
    }
    model.says("</s>")
    model.ask(messages=[*USER, called, {"role": "tool", "tool_call_id": "a", "content": "r"}], tools=TOOLS)
    assert 'assistant:<|start|>say<|end|>{"text": "t"}</s>tool:r' in model.prompt
    assert "in this form:\n<|start|>function_name<|end|>{" in model.prompt
    assert "<|start|>" not in model.tokenizer.decode(model.engine.requests[-1].prompt_ids)


def test_an_unusual_switch_turns_reasoning_off(model_of):
    model = model_of(PARTS + "{{ 'Be quick.' if thinking_mode == 'disabled' else '' }}")
    model.says("</s>")
    model.ask(reasoning_effort="none")
    assert model.prompt.endswith("Be quick.")


def test_a_prompt_with_an_empty_reasoning_is_followed_by_the_answer(model_of):
    source = template(f"<f>{NAME}{JSON}</f>", prompt="<hm></hm>").replace("if m.reasoning_content %}", "if false %}")
    source = source.replace("{{ m.role }}:", "{{ m.role }}:<hm>{{ m.reasoning_content }}</hm>")
    model = model_of(source)
    model.says("Yes.</s>")
    assert from_chat(model, False) == ("", "Yes.", [])


def test_a_template_may_use_a_queue_of_its_own_and_serialize_a_mapped_list():
    source = "{% set ns = namespace(q=messages) %}{% set _ = ns.q.append(1) %}{{ ns.q.pop() }}{{ ns.q.pop(0).role }}"
    tokenizer = tokenizer_of(source + "{{ messages | map(attribute='role') | tojson }}")
    assert tokenizer.apply_chat_template(USER) == '1user["user"]'


def detected(source):
    return detect_chat_format(tokenizer_of(source), None, "{}", -1)


@pytest.mark.parametrize(
    "call",
    [
        f"<f>{NAME}" + each("<k>{{ k }}</k><v>{{ v | e }}</v>") + "</f>",
        f"<f>{{{{ c.function.name | replace('-', '_') }}}}{JSON}</f>",
        f"<f>{JSON}{NAME}</f>",
        f"{NAME}{JSON}",
        f"<f>{{{{ c.function.name | length }}}}:{NAME}{JSON}</f>",
    ],
    ids=["escapes", "renames", "name last", "no marker", "markup that varies"],
)
def test_a_format_that_fails_on_other_samples_is_not_used(call):
    chat_format = detected(template(call, ("<hm>", "</hm>")))
    assert chat_format.adapter.call_format.name == "hermes"
    assert ["tool calls" in warning for warning in chat_format.warnings] == [True]
    assert chat_format.describe()["reasoning"] == "between '<hm>' and '</hm>'"


def test_the_derivation_has_a_time_limit_and_a_repeated_start_skips_it(monkeypatch, tmp_path):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))
    source = generated("typed tags", 0)
    with monkeypatch.context() as patch:
        patch.setattr(derive, "MAX_CPU_SECONDS", -1)
        assert len(detected(source).warnings) == 2
    first = detected(source)
    monkeypatch.setattr(derive, "MAX_CPU_SECONDS", -1)
    monkeypatch.setattr(template_adapter, "find_order_fixes", None)
    assert detected(source).adapter == first.adapter
    assert first.describe()["tool calls"].startswith("derived, as the chat template writes them: ")
