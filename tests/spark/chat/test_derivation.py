"""Formats that are derived from a chat template. The templates are generated here, with markup that no model has."""

import json
import random
from copy import replace
from itertools import count

import pytest

from dspark.models.text import chat_template
from dspark.process.files import derived_cache
from dspark_spark.chat.derivation import derive, layout
from dspark_spark.chat.derivation.description import NAMED_SYNTAXES
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.tools import template_adapter
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.chat.built_templates import JSON, NAME, template
from tests.spark.chat.families import TEMPLATES, tokenizer_of, written
from tests.spark.chat.round_trip import Judge
from tests.spark.chat.scripted import APIS, SAY, SAY_NO, TOOLS, from_chat
from tests.spark.http.answers import USER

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
    with_markers = ("say", {"text": f"{END}{TEXT}{THINK}"})
    for parts in (("Hm <", "1 < 2", [SAY, SAY_NO]), ("Hm.", "", [with_markers]), ("", "", [SAY_NO]), ("", "Yes <", [])):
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


def detected(source, **defaults):
    return detect_chat_format(tokenizer_of(source), None, json.dumps(defaults), -1)


@pytest.mark.parametrize(
    "call",
    [
        f"<f>{NAME}" + each("<k>{{ k }}</k><v>{{ v | e }}</v>") + "</f>",
        f"<f>{{{{ c.function.name | replace('-', '_') }}}}{JSON}</f>",
        f"<f>{JSON}{NAME}</f>",
        f"{NAME}{JSON}",
        f"<f>{{{{ c.function.name | length }}}}:{NAME}{JSON}</f>",
        f'<f n="{NAME}">' + each('<p n="{{ k }}">' + VALUE + "</p>{{ ',' if not loop.last }}") + "</f>",
        f"```\n{CALLS['python']}\n```",
        f"Action: {NAME}\nInput: {JSON};",
        f"<code>{NAME}{JSON}</code>",
    ],
    ids=["escapes", "renames", "name last", "no marker", "markup that varies", "commas", "fence", "words", "HTML"],
)
def test_a_format_that_fails_on_other_samples_is_not_used(call):
    chat_format = detected(template(call, ("<hm>", "</hm>")))
    assert chat_format.adapter.call_format.name == "hermes"
    assert ["tool calls" in warning for warning in chat_format.warnings] == [True]
    assert chat_format.describe()["reasoning"] == "between '<hm>' and '</hm>'"


def test_reasoning_markers_that_fail_on_other_samples_are_not_used(monkeypatch, tmp_path):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))
    source = template(f"<f>{NAME}{JSON}</f>", ("<hm>", "</hm>"))
    assert detected(source).describe()["reasoning"] == "between '<hm>' and '</hm>'"
    escaping_source = source.replace("{{ m.reasoning_content }}", "{{ m.reasoning_content | e }}")
    assert detected(escaping_source).describe()["reasoning"] == "none is separated"


def test_the_derivation_has_a_time_limit_and_a_repeated_start_skips_it(monkeypatch, tmp_path):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))
    source = generated("typed tags", 0)
    with monkeypatch.context() as patch:
        patch.setattr(derive, "MAX_CPU_SECONDS", -1)
        assert len(detected(source + "{# slow #}").warnings) == 2
    assert len(detected(source + "{# slow #}").warnings) == 2
    first = detected(source)
    monkeypatch.setattr(derive, "MAX_CPU_SECONDS", -1)
    monkeypatch.setattr(template_adapter, "find_order_fixes", None)
    assert detected(source).adapter == first.adapter
    assert first.describe()["tool calls"].startswith("derived, as the chat template writes them: ")


def test_the_time_limit_ends_a_single_rendering(monkeypatch):
    clock = count()
    monkeypatch.setattr(chat_template.time, "thread_time", lambda: next(clock) / 10)
    loops = "{% for a in range(1000) %}{% for b in range(1) %}{% endfor %}{% endfor %}"
    assert derive.derive_format(tokenizer_of(loops), {}).calls is None
    assert 50 < next(clock) < 100


def test_no_exception_of_the_derivation_ends_the_start(monkeypatch):
    monkeypatch.setattr(layout, "find_layout", lambda sampler: [][0])
    assert len(detected(generated("json", 0) + "{# fails #}").warnings) == 2


def test_the_default_variables_choose_the_format_but_do_not_hide_reasoning():
    source = template(f"<{{{{ tag | default('f') }}}}>{NAME}{JSON}</f>", ("<hm>", "</hm>"))
    source = source.replace("if m.reasoning_content", "if m.reasoning_content and thinking_mode != 'disabled'")
    assert detected(source).adapter.call_format.markers == ("<f>",)
    chat_format = detected(source, tag="g", thinking_mode="disabled")
    assert chat_format.adapter.call_format.markers == ("<g>",)
    assert chat_format.describe()["reasoning"] == "between '<hm>' and '</hm>'"


@pytest.mark.parametrize("family", ["glm", "deepseek_v4", "mistral_v13"])
@pytest.mark.parametrize("end", ["</turn>", "</turn>\n", "<|end|>", "<|end|>\n<|start|>"])
def test_an_end_of_the_turn_that_is_no_eos_token_is_no_part_of_the_format(family, end):
    usual = derive.derive_format(tokenizer_of(TEMPLATES[family]), {})
    derived = derive.derive_format(tokenizer_of(TEMPLATES[family].replace("</s>", end)), {})
    assert derived.calls.name == family
    assert derived.layout.frame is None
    assert (derived.calls, derived.layout) == (usual.calls, usual.layout)


def test_a_tag_that_ends_the_turn_and_also_begins_calls_does_not_force_a_call_by_itself():
    call = f"<|part|>call<|body|>{NAME}{JSON}"
    source = template(call, ("<hm>", "</hm>")).replace("</s>", "<|part|>")
    source = source.replace("in m.tool_calls", "in (m.tool_calls or [])[:1]")  # no second call shows the tag again
    assert detected(source).adapter.call_format.triggers == ("<|part|>call<|body|>",)


def test_a_template_that_quotes_strings_between_tags_gets_a_warning_and_the_fallback():
    source = template(f"<f>{CALLS['tags']}", ("<hm>", "</hm>"))
    assert detected(source).warnings == []
    chat_format = detected(source.replace("v if v is string else ", ""))
    assert chat_format.adapter.call_format.name == "hermes"
    assert ["tool calls" in warning for warning in chat_format.warnings] == [True]


NAMED_TEMPLATES = {
    "glm": TEMPLATES["glm"],
    "deepseek_v4": TEMPLATES["deepseek_v4"],
    "deepseek_v32": TEMPLATES["deepseek_v4"].replace("tool_calls>", "function_calls>"),
    "mistral_v13": TEMPLATES["mistral_v13"],
    "mistral_v11": TEMPLATES["mistral_v13"].replace("[ARGS]", "[CALL_ID]{{ c.id }}[ARGS]"),
}


@pytest.mark.parametrize("name", NAMED_TEMPLATES)
def test_a_named_syntax_is_the_one_that_its_template_gives(name):
    derived = derive.derive_format(tokenizer_of(NAMED_TEMPLATES[name]), {})
    call_format = derived.calls.as_format(derived.layout.frame)
    assert replace(call_format, sample="") == NAMED_SYNTAXES[name].as_format(None)
    assert call_format.name == name


@pytest.mark.parametrize("name", NAMED_TEMPLATES)
@pytest.mark.parametrize(
    ("published", "edited"),
    [
        ("c.function.name }}", "c.function.name | replace('-', '_') }}"),
        ("in m.tool_calls", "in (m.tool_calls or [])[:1]"),
        ("{{ m.content }}", "{{ m.content | e }}"),
        ("{{ m.content }}", "{{ 'Aria: ' if m.role == 'assistant' and m.content }}{{ m.content }}"),
        ("{{ m.content }}", "{% if m.reasoning %}<think>{{ m.reasoning }}</think>{% endif %}{{ m.content }}"),
        ("</s>", " </s>"),
    ],
    ids=["renames", "writes one call", "escapes", "names the speaker", "keeps reasoning", "space before EOS"],
)
def test_an_edited_template_keeps_its_named_format(name, published, edited):
    source = NAMED_TEMPLATES[name]
    assert published in source
    usual = detected(source).adapter
    chat_format = detected(source.replace(published, edited))
    adapter = chat_format.adapter
    assert adapter.call_format.name == name
    assert (adapter.call_format, adapter.layout, adapter.dialect) == (usual.call_format, usual.layout, usual.dialect)
    assert chat_format.warnings == []


def test_the_markers_that_the_prompt_asks_for_win_over_those_of_the_history():
    source = "Reason between <think> and </think>." + template(f"<f>{NAME}{JSON}</f>", ("<hm>", "</hm>"))
    chat_format = detected(source)
    assert chat_format.adapter.layout.reasoning.opening == "<hm>"
    assert chat_format.describe()["reasoning"] == "between '<think>' and '</think>'"


def test_glm_s_calls_are_read_although_its_template_quotes_strings(model_of):
    model = model_of(TEMPLATES["glm"].replace("v if v is string else ", ""))
    model.says(written("glm", calls=[SAY, SAY_NO]))
    assert from_chat(model, False) == ("", "", [SAY, SAY_NO])


@pytest.mark.parametrize(
    ("expression", "write"), [("a", repr), ("a | string", repr), ("a | tojson(ensure_ascii=true)", json.dumps)]
)
def test_a_text_that_ends_like_the_start_of_a_special_token_is_printed_as_it_is(expression, write):
    tokenizer = tokenizer_of(f"{{% set a = messages[0].arguments %}}{{{{ {expression} }}}}")
    arguments = {"a[": ["x<", "</s>", "\\ud823 \U0001f600 \u00e9 <", "\uff5c"]}
    ids = tokenizer.encode_chat([{"role": "assistant", "content": "", "arguments": arguments}])
    assert decode_with_special(tokenizer, ids).decode() == write(arguments)
    assert not tokenizer.special_texts.keys() & set(ids)
