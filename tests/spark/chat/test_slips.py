"""Calls as models really write them: with slips at the ends of strings, and with tags inside strings and sentences.

A seeded property test sends them through each API, cut at random, and through the grammar.
"""

import random
from itertools import pairwise, product

import pytest

from dspark_spark.chat.format_detection import detect_chat_format
from tests.spark.chat.families import DSML, TEMPLATES, tokenizer_of, written
from tests.spark.chat.scripted import APIS, SAY_NO, TOOLS, from_chat

CDATA = (
    "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% for c in m.tool_calls %}"
    '<act><f n="{{ c.function.name }}">{% for k, v in c.function.arguments | items %}<p n="{{ k }}">'
    "{{ '<![CDATA[' + v + ']]>' if v is string and '<' in v else v if v is string else v | tojson }}</p>"
    "{% endfor %}</f></act>{% endfor %}</s>{% endfor %}"
)
VALUE_ENDS = {
    "qwen3_coder": "\n</parameter>",
    "qwen3.5": "\n</parameter>",
    "glm": "</arg_value>",
    "deepseek_v4": f"</{DSML}parameter>",
    "muse": "</atem:parameter>",
    CDATA: "</p>",
}
FAMILIES = [*TEMPLATES, CDATA]
TAGS = (
    *("<parameter=code>", "</parameter>", "</parameter1>", "</function>", "</tool_call>", "<tool_call>", "</think>"),
    *("<function=say>", "</arg_value>", "<arg_key>", "</atem:parameter>", "</atem:invoke>", "</p>", "</f>", "]]>"),
    f"</{DSML}parameter>",
)
WORDS = ("a", "é", " ", "\n", "\n\n", "<", "</", '"', "\\", "12", "\n</function>\n ", "\n</parameters>\n ", "<b>\n")
PLACE = "@@"
ROUNDS = 30


def random_string(draw, has_tags):
    """Return a string whose tags are within a line, as a sentence or a program has them."""
    mentions = [f"`{tag}{draw.choice(['`', ' x', '.'])}" for tag in TAGS] if has_tags else []
    return "".join(draw.choices([*WORDS, *mentions], k=draw.randrange(5)))


def slips_of(value_end, may_omit):
    """Return what a model may write in place of a closing tag."""
    tag = value_end.strip()
    misspelled = [tag[:-1] + ending for ending in ("1>", "/>", "_function>", "")]
    if tag != value_end:
        return [tag, f"{tag} ", "", *misspelled, *(f"\n{one}" for one in misspelled)]
    return [f"{tag} ", f"{tag}\n", *misspelled, *(["\n"] if may_omit else [])]


def write_calls(family, calls):
    if family != CDATA:
        return written(family, calls=calls)
    values = ["".join(f'<p n="{key}">{value}</p>' for key, value in arguments.items()) for _, arguments in calls]
    return "".join(f'<act><f n="say">{one}</f></act>' for one in values) + "</s>"


def random_answer(family, draw):
    """Return an answer's text, and the calls that the model means by it."""
    # The tags that are special tokens cannot be misspelled, and their letters are masked.
    has_tokens = family.endswith("in special tokens")
    keys = [["text", *draw.sample(["code", "note"], draw.randrange(3))] for _ in range(draw.randint(1, 2))]
    keys = keys[:1] if family == "harmony" else keys
    keys = [["text"] for _ in keys] if family == "gemma4" else keys  # its sorted keys would begin with an optional one
    calls = [("say", {key: random_string(draw, not has_tokens) for key in one}) for one in keys]
    if family not in VALUE_ENDS:
        return write_calls(family, calls), calls
    value_end = VALUE_ENDS[family]
    text = write_calls(family, [("say", dict.fromkeys(one, PLACE)) for one in keys])
    for _, arguments in calls:
        for key, value in arguments.items():
            before, _, after = text.partition(PLACE + value_end)
            end = draw.choice([value_end, *slips_of(value_end, family != CDATA and key != list(arguments)[-1])])
            if family == CDATA and "<" in value:
                whole = f"<![CDATA[{value}]]>" + draw.choice(["", "\n", " \n  "]) + value_end
            elif value.endswith(("\n", "</parameters>\n ")):
                whole = value + value_end  # after a slip, such an ending would be part of the markup
            else:
                whole = value + end
            # An omitted tag leaves one line break, and an empty value may have none of its own.
            has_break = whole == f"{value}\n" or (not whole and draw.random() < 0.5)
            text = before + whole + (after.removeprefix("\n") if has_break else after)
    return text, calls


def cut_at_random(model, text, draw):
    ids = model.tokenizer.encode(text)
    cuts = sorted({0, len(ids), *draw.choices(range(len(ids)), k=draw.choice([3, len(ids), 9 * len(ids)]))})
    model.engine.script = [tuple(ids[start:end]) for start, end in pairwise(cuts)]


@pytest.mark.parametrize("family", FAMILIES, ids=[*TEMPLATES, "cdata"])
def test_arguments_arrive_as_meant_and_the_answer_can_end(model_of, family):
    model, draw = model_of(family), random.Random(0)
    for number in range(ROUNDS if family in VALUE_ENDS else 6):
        text, calls = random_answer(family, draw)
        cut_at_random(model, text, draw)
        assert APIS[number % 3](model, stream=number % 2 == 0) == ("", "", calls), text
        assert model.allows(text), text


XML_FILES = (
    '<suite name="s">\n<parameter name="browser" value="chrome"/>\n</suite>\n',
    '<function name="f">\n  <parameters>\n    <parameter name="a"/>\n  </parameters>\n</function>\n',
    '<parameters>\n</parameters>\n<parameter name="a"/>',
)
COMMON_TAGS = (
    "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% for c in m.tool_calls %}"
    '<act><function name="{{ c.function.name }}">\n{% for k, v in c.function.arguments | items %}'
    '<parameter name="{{ k }}">{{ v if v is string else v | tojson }}</parameter>{{ "\n" }}{% endfor %}'
    "</function></act>{% endfor %}</s>{% endfor %}"
)


@pytest.mark.parametrize("family", [COMMON_TAGS, "qwen3_coder", "glm", "muse"], ids=["common", "qwen", "glm", "muse"])
def test_an_xml_file_with_the_tags_of_the_format_arrives_whole(model_of, family):
    model, draw = model_of(family), random.Random(0)
    for api, content in product(APIS, XML_FILES):
        calls = [("say", {"text": content, "code": content})]
        parameters = "".join(f'<parameter name="{key}">{content}</parameter>\n' for key in ("text", "code"))
        own_text = f'<act><function name="say">\n{parameters}</function></act></s>'
        text = own_text if family == COMMON_TAGS else written(family, calls=calls)
        for stream in (False, True):
            cut_at_random(model, text, draw)
            assert api(model, stream) == ("", "", calls)
        assert model.allows(text)


def test_a_slip_lets_no_string_escape_its_keywords(model_of):
    model = model_of("qwen3_coder")
    schema = {"properties": {"text": {"type": "string", "minLength": 3, "maxLength": 5}, "code": {"type": "string"}}}
    model.says("</s>")
    model.ask(tools=[{"function": {"name": "say", "parameters": schema}}])
    for text, fits in (("ab", False), ("abc", True), ("abcde", True), ("abcdef", False)):
        for arguments in ({"text": text}, {"text": text, "code": "c"}):
            call = written("qwen3_coder", calls=[("say", arguments)])
            ends = slips_of("\n</parameter>", may_omit=True)
            assert {model.allows(call.replace("\n</parameter>", end, 1)) for end in ends} == {fits}


def test_after_an_exact_tag_the_mask_still_leads_to_a_required_argument(model_of):
    for family, tag in (("qwen3_coder", "</function>"), ("glm", "</tool_call>")):
        model = model_of(family)
        model.says("</s>")
        schema = {"properties": {key: {"type": "string"} for key in "ab"}, "required": ["a", "b"]}
        model.ask(tools=[{"function": {"name": "say", "parameters": schema}}])
        before_end = written(family, calls=[("say", {"a": "x"})]).partition(tag)[0]
        assert [model.allows(before_end + text) for text in ("<", "</")] == [True, False]


QWEN_CALL = "<function=say_no>\n</function>\n</tool_call>"
ON_OWN_LINE = CDATA.replace("<act>", "{{ '\n' }}<act>")


@pytest.mark.parametrize(
    ("family", "call"),
    [
        ("qwen3_coder", QWEN_CALL),
        ("granite", '<tool_call>[{"name": "say_no", "arguments": {}}]'),
        (ON_OWN_LINE, '<act><f n="say_no"></f></act>'),
    ],
    ids=["qwen", "granite", "derived"],
)
@pytest.mark.parametrize("api", APIS)
def test_a_marker_of_ordinary_text_begins_a_call_only_at_the_start_of_a_line(model_of, family, call, api):
    model = model_of(family)
    mention = f"It looks for `{call[:11]}` or {call[:11]} in\neach line."
    answers = {mention: (mention, []), f"{mention}\n {call}": (mention, [SAY_NO]), f" {call}": ("", [SAY_NO])}
    for text, parts in answers.items():
        for stream, width in ((False, 999), (True, 1)):
            model.says(f"{text}</s>", width)
            assert api(model, stream) == ("", *parts)
        assert model.allows(f"{text}</s>")
    assert not model.allows(f"{mention}\n{call[:11]}` in a sentence")


def test_the_shortcut_of_free_text_knows_where_a_line_starts(model_of):
    model, draw = model_of("qwen3_coder"), random.Random(0)
    model.says("</s>")
    from_chat(model, False, tools=TOOLS)
    start = model.engine.requests[-1].params.grammar
    for _ in range(60):
        short, full = start, start.start
        for token in model.tokenizer.encode("".join(draw.choices(["a", " ", "\n", "é", "<", "<function="], k=6))):
            if full.allowed()[token]:
                short, full = short.after(token), full.after(token)
                assert (short.allowed() == full.allowed()).all()


def test_a_marker_counts_anywhere_if_it_is_a_token_or_the_template_writes_it_after_words():
    def line_markers(source):
        return detect_chat_format(tokenizer_of(source), None, "{}", -1).adapter.call_format.line_markers

    token_on_own_line = TEMPLATES["mistral_v13"].replace("[TOOL_CALLS]", "{{ '\n' }}[TOOL_CALLS]")
    assert [*map(line_markers, (CDATA, ON_OWN_LINE, token_on_own_line))] == [(), ("<act>",), ()]
