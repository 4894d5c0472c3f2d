"""An Ollama model's TEMPLATE is obeyed, unless it only restates the template in its GGUF."""

import json
from datetime import datetime
from pathlib import Path

import pytest
from tokenizers import Tokenizer, processors

from dspark.errors import UserError
from dspark.hub import ollama, ollama_template
from dspark.models.text import go_template
from dspark.models.text.chat_template import ChatTemplate, fixed_time
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models.tiny_pair import byte_tokenizer
from dspark_spark.chat.tools.template_adapter import probe_template
from tests.dspark.hub.other_programs import OWN_HOST, pulled, put

OWN = (
    "{% if messages[0].role != 'system' %}[system]Be kind.[end]{% endif %}"
    "{% for one in messages %}[{{ one.role }}]{{ one.content }}[end]{% endfor %}[assistant]"
)
RESTATED = "{{ range .Messages }}[{{ .Role }}]\n{{ .Content }}[end]\n{{ end }}[assistant]"
EACH_TURN = "{{ if .System }}({{ .System }}) {{ end }}Translate: {{ .Prompt }}\n=> {{ .Response }};\n"
WITH_TOOLS = """{{ if .Tools }}<tools>{{ range .Tools }}{{ .Function }}{{ end }}</tools>{{ end }}
{{- range $i, $message := .Messages }}
{{- $last := eq (len (slice $.Messages $i)) 1 -}}
<{{ .Role }}>{{ .Content }}
{{- range .ToolCalls }}<tool_call>
{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}
</tool_call>{{ end }}<|end|>
{{- if and $last (ne $message.Role "assistant") }}<assistant>{{ end }}
{{- end }}"""


def chat(*texts):
    roles = {"s": "system", "u": "user", "a": "assistant"}
    return [{"role": roles[text[0]], "content": text} for text in texts]


def obeying(go_source, own=OWN, vocabulary=None):
    tokenizer = ChatTokenizer(vocabulary or byte_tokenizer(288), own, special_tokens={"bos_token": "<s>"}, eos_ids=[])
    return ollama_template.obey(tokenizer, go_source, "bot", Path("blob"))


@pytest.mark.parametrize(
    ("source", "texts", "prompt"),
    [
        (EACH_TURN, ["u1"], "Translate: u1\n=> "),
        (EACH_TURN, ["s1", "u1", "a1", "u2"], "(s1) Translate: u1\n=> a1;\nTranslate: u2\n=> "),
        (EACH_TURN, ["u1", "u2", "a1"], "Translate: u1\n\nu2\n=> a1"),
        ("Q {{ .Prompt }} A ", ["u1", "a1", "u2"], "Q u1 A a1Q u2 A "),
        ("{{ if .Prompt }}<{{ .Response }}>{{ else }}no{{ end }}!", ["u1"], "<"),
        ("{{ .System }}|{{ len .Messages }}", ["s1", "u1", "s2"], "s1\n\ns2|3"),
        ("{{ $n := -1 }}{{ range $i, $_ := .Messages }}{{ $n = $i }}{{ end }}{{ $n }}", ["u1", "a1", "u2"], "2"),
        ('{{ $n := "out" }}{{ range .Messages }}{{ $n := .Role }}{{ $n }} {{ end }}{{ $n }}', ["u1"], "user out"),
        ('{{ range .Messages }}{{ if eq .Role "x" "user" }}{{ continue }}{{ end }}!{{ end }}', ["u1", "a1"], "!"),
        ("{{ with .System }}{{ . }}{{ else }}{{ (index .Messages 0).Content | json }}{{ end }}", ["u1"], '"u1"'),
        ('a {{- /* }} */ -}} \n{% b %}{{ printf "%s}}%v" .Prompt 1 }}{{ `\\n` }}', ["u1"], "a{% b %}u1}}1\\n"),
        ("{{ if .Think }}a{{ else if .IsThinkSet }}b{{ else }}c{{ end }}", ["u1"], "c"),
        ('{{ if ne .System "" }}({{ .System }}){{ end }}{{ .Prompt }}', ["s1", "u1", "a1", "u2"], "(s1)u1a1u2"),
        ('{{ range $i, $m := .Messages }}{{ printf "%d.%s" $i $m.Content }}{{ end }}', ["u1"], "0.u1"),
        ("{{ .Prompt }}", ["u {{ .System }} {% raw %}{{ 7 * 7 }}"], "u {{ .System }} {% raw %}{{ 7 * 7 }}"),
    ],
)
def test_a_translation_renders_as_ollama_does(source, texts, prompt):
    assert ChatTemplate(go_template.to_jinja(source), {}).render(chat(*texts), True) == prompt


@pytest.mark.parametrize(
    ("action", "texts"),
    [
        ("{{ range $p.Type }}({{ . }}){{ end }}", ["(string)", "(array)(null)", ""]),
        ("{{ if eq (len $p.Type) 1 }}{{ index $p.Type 0 }}{{ end }}", ["string", "", ""]),
        ("{{ $p | toTypeScriptType }}", ["string", "any[] | null", "number | any"]),
        ("{{ if $p.Items }}{{ $p.Items }}{{ end }}", ["", '{"type":"string"}', ""]),
    ],
)
def test_a_tools_parameters_have_ollamas_types(action, texts):
    array = {"type": ["array", "null"], "items": {"type": "string"}}
    properties = {"a": {"type": "string"}, "b": array, "c": {"anyOf": [{"type": "integer"}, {}]}}
    each_property = "{{ range .Tools }}{{ range $p := .Function.Parameters.Properties }}%s;{{ end }}{{ end }}"
    tools = [{"function": {"parameters": {"properties": properties}}}]
    prompt = obeying(each_property % action + RESTATED, own="").apply_chat_template(chat("u1"), tools=tools)
    assert prompt.split(";")[:-1] == texts


def test_the_dates_follow_the_time_of_the_request():
    tokenizer = obeying("{{ currentDate }} {{ yesterdayDate }} {{ .Prompt }}")
    with fixed_time.set(datetime(2024, 3, 1)):
        assert tokenizer.apply_chat_template(chat("u1")) == "2024-03-01 2024-02-29 u1"


def test_the_reasoning_effort_is_the_think_level():
    tokenizer = obeying('{{ if and .Think (ne .ThinkLevel "") }}({{ .ThinkLevel }}){{ end }}Q {{ .Prompt }}')
    switches = probe_template(tokenizer).switches
    for effort, prompt in ((None, "Q u1"), ("high", "(high)Q u1")):
        assert tokenizer.apply_chat_template(chat("u1"), **switches.variables(True, effort, {})) == prompt


def test_a_call_that_follows_an_answer_is_kept():
    call = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f", "arguments": {}}}]}
    assert '"name": "f"' in obeying(WITH_TOOLS).apply_chat_template([*chat("u1", "a1"), call])


@pytest.mark.parametrize("source", [EACH_TURN, RESTATED])
def test_a_template_without_calls_is_not_taken_for_one_with_an_unknown_format(source):
    assert not probe_template(obeying(source, own="")).has_unknown_format


def test_only_new_words_displace_a_template_that_alone_has_tools():
    own = "{{ tools or '' }}" + OWN
    reordered = "[user]{{ .Prompt }}[end]{{ if .System }}[system]{{ .System }}[end]{{ end }}[assistant]"
    assert obeying(reordered).template_source != OWN
    assert obeying(reordered, own).template_source == own
    assert obeying(EACH_TURN, own).template_source != own


@pytest.mark.parametrize("source", ["", RESTATED, RESTATED + "{{ if .Tools }}{{ urlquery . }}{{ end }}"])
def test_a_template_that_restates_the_ggufs_leaves_that_in_place(source):
    assert obeying(source).template_source == OWN


@pytest.mark.parametrize(
    ("source", "own", "prompt"),
    [
        (EACH_TURN, OWN, "Translate: u1\n=> "),
        ("[user]{{ .Prompt }} in German[end][assistant]", OWN, "[user]u1 in German[end][assistant]"),
        ("{{ .Prompt }}", OWN, "u1"),
        (RESTATED, "", "[user]\nu1[end]\n[assistant]"),
    ],
)
def test_any_other_template_is_obeyed(source, own, prompt):
    assert obeying(source, own).apply_chat_template(chat("u1")) == prompt


def test_bos_is_written_once_if_the_vocabulary_adds_it():
    vocabulary = Tokenizer.from_str(byte_tokenizer(288).to_str())
    vocabulary.add_special_tokens(["<s>"])
    bos = ("<s>", vocabulary.token_to_id("<s>"))
    vocabulary.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[bos])
    for source in ("Q {{ .Prompt }}", "<s>Q {{ .Prompt }}"):
        assert obeying(source, vocabulary=vocabulary).apply_chat_template(chat("u1")) == "<s>Q u1"


def test_tools_are_offered_as_the_template_says():
    assert not probe_template(obeying(EACH_TURN)).knows_tools
    tokenizer = obeying(WITH_TOOLS)
    adapter = probe_template(tokenizer)
    assert (adapter.knows_tools, adapter.call_format.markers[0].strip()) == (True, "<tool_call>")
    prompt = tokenizer.apply_chat_template(chat("u1"), tools=[{"function": {"name": "f"}}])
    assert prompt == '<tools>{"name":"f"}</tools><user>u1<|end|><assistant>'


@pytest.mark.parametrize(
    "source",
    ['{{ template "x" }}', "{{ if .Prompt }}", "{{ end }}", "{{ .Prompt", "{{ $x }}", "{{ urlquery 1 }}", "{{ }}"],
)
def test_a_template_that_cannot_be_translated_is_refused_with_two_remedies(source):
    with pytest.raises(UserError, match=r"TEMPLATE of Ollama's bot .* --chat-template-file, or name blob"):
        obeying(source)


def test_a_model_with_a_renderer_has_no_template(home):
    root = home / ".ollama" / "models"
    pulled(root, f"{OWN_HOST}/library/bot/latest", template=EACH_TURN)
    assert ollama.read_modelfile("bot").template == EACH_TURN
    put(root / "blobs" / "sha256-config", '{"renderer": "qwen3-coder"}')
    manifest = ollama.find_manifest_file("bot")
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"config": {"digest": "sha256:config"}}))
    assert ollama.read_modelfile("bot").template == ""
