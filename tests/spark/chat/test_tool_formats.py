"""Each family's calls: found in its template, allowed by the grammar, and parsed alike however rounds cut the text."""

import json
import random
from functools import cached_property
from types import SimpleNamespace

import pytest

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.grammar import call_grammar
from dspark_spark.chat.tools.parser import ToolParser
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.engine.api import GrammarError, SamplingParams
from dspark_spark.engine.text import TextStream
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.structured import constraint_of
from dspark_spark.requests.tokenizer import decode_with_special
from tests.dspark.models.conversations import TEMPLATES, tokenizer_with_control_tokens

# What stands before the calls, one call, what stands between two, and behind the last.
WRITTEN = {
    "hermes": ("", '<tool_call>\n{"name": "NAME", "arguments": VALUES}\n</tool_call>', "\n", ""),
    "llama3_json": ("", '{"name": "NAME", "parameters": VALUES}', None, ""),
    "mistral": ("[TOOL_CALLS] [", '{"name": "NAME", "arguments": VALUES}', ", ", "]"),
    "mistral_v11": ("", "[TOOL_CALLS]NAME[CALL_ID]a1b2c3d4e[ARGS]VALUES", "", ""),
    "mistral_v13": ("", "[TOOL_CALLS]NAME[ARGS]VALUES", "", ""),
}
SCHEMA = {"properties": {"text": {"$ref": "#/$defs/t"}}, "required": ["text"], "$defs": {"t": {"type": "string"}}}
TOOLS = [{"function": {"name": "say", "parameters": SCHEMA}}, {"function": {"name": "say_no"}}]
SAY = ("say", json.dumps({"text": 'é}"</tool_call> {<tool_call>\\'}, ensure_ascii=False))
SAY_NO = ("say_no", "{}")
USER = {"role": "user", "content": "hello"}
CALLS = [{"id": f"call_{n}", "function": {"name": "say", "arguments": f'{{"text": "t{n}<s>"}}'}} for n in (1, 2)]
HISTORY = [
    USER,
    {"role": "assistant", "content": None, "tool_calls": CALLS},
    *({"role": "tool", "tool_call_id": f"call_{n}", "content": f"r{n}<s>"} for n in (1, 2)),
    USER,
]


def written(family, *calls):
    before, call, between, behind = WRITTEN[family]
    return before + (between or "").join(call.replace("NAME", n).replace("VALUES", v) for n, v in calls) + behind


def template(family):
    call = written(family, ("{{ c.function.name }}", "{{ c.function.arguments | tojson }}"))
    call = call.replace("a1b2c3d4e", "{{ c.id }}")
    wrong = {"hermes": "false", "llama3_json": "loop.length > 1"}.get(family, "c.id | length != 9")
    return (
        "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% for c in m.tool_calls %}"
        f"{{% if {wrong} %}}{{{{ raise_exception('no') }}}}{{% endif %}}{call}{{% endfor %}}</s>{{% endfor %}}"
    )


class Model:
    def __init__(self, source):
        inner = tokenizer_with_control_tokens()
        inner.add_special_tokens(["[TOOL_CALLS]", "[CALL_ID]", "[ARGS]", "<|python_tag|>"])
        self.end = inner.token_to_id("</s>")
        self.tokenizer = ChatTokenizer(inner, source, special_tokens={"eos_token": "</s>"}, eos_ids=[self.end])
        self.adapter = probe_template(self.tokenizer)

    @cached_property
    def compiler(self):
        return GrammarCompiler(self.tokenizer, self.tokenizer.vocab_size)

    def prompt(self, **fields):
        request = ChatRequest.model_validate(fields)
        return chat_conversation(request, request.messages).prompt(self.tokenizer, self.adapter, 4096)

    async def grammar(self, **fields):
        async def compile_grammar(spec):
            return self.compiler.compile(spec)

        request = ChatRequest.model_validate({"messages": [USER], "tools": TOOLS} | fields)
        selection = chat_conversation(request, request.messages).selection
        engine = SimpleNamespace(compile_grammar=compile_grammar)
        return (await call_grammar(engine, self.tokenizer, self.adapter, selection, constraint_of(request)))[0]

    async def allows(self, text, **fields):
        state = await self.grammar(**fields)
        try:
            for token in self.tokenizer.encode(text + "</s>"):
                state = state.after(token)
        except GrammarError:
            return False
        return True

    def parsed(self, text, width):
        ids, parser = self.tokenizer.encode(text + "</s>"), ToolParser(self.adapter.call_format)
        params = SamplingParams(max_tokens=999, shown_tokens=self.adapter.shown_tokens)
        stream, message, calls = TextStream(self.tokenizer, params, [self.end]), "", []
        for start in range(0, len(ids), width):
            new, pieces = parser.push(stream.push(ids[start : start + width]).text, stream.finished)
            message += new
            for piece in pieces:
                before = "" if piece.is_first else calls.pop()[1]
                calls.append((piece.call.name, before + piece.arguments))
        return message, calls


@pytest.mark.parametrize("family", WRITTEN)
async def test_answers_are_allowed_and_parsed_at_every_width(family):
    model = Model(template(family))
    assert (model.adapter.call_format.name, model.adapter.writes_calls) == (family, True)
    answers = {text: (text, []) for text in ("", "a <tool_ca", '{"nam', ' é {"name": "say"} \n')}
    answers[written(family, SAY)] = ("", [SAY])
    if family == "llama3_json":
        answers['<|python_tag|>{"type": "function", "name": "say_no", "parameters": {}}'] = ("", [SAY_NO])
    else:
        answers["1 < 2 é<\n" + written(family, SAY, SAY_NO, SAY)] = ("1 < 2 é<", [SAY, SAY_NO, SAY])
    for text, expected in answers.items():
        assert await model.allows(text), text
        for width in (*range(1, 9), 999):
            assert model.parsed(text, width) == expected


@pytest.mark.parametrize("family", WRITTEN)
async def test_what_the_grammar_forbids(family):
    model, named = Model(template(family)), {"type": "function", "function": {"name": "say_no"}}
    for wrong in (("shout", "{}"), ("say", "{}"), ("say", '{"text": 1}'), ("say_no", '{"x": 1}')):
        assert not await model.allows(written(family, wrong))
    assert not await model.allows("words", tool_choice="required")
    assert not await model.allows(written(family, SAY, SAY), parallel_tool_calls=False)
    assert not await model.allows(written(family, SAY), tool_choice=named)
    assert await model.allows(written(family, SAY_NO), tool_choice=named)


@pytest.mark.parametrize("family", ["hermes", "mistral"])
async def test_the_shortcut_of_free_text_changes_no_mask(family):
    model, draw = Model(template(family)), random.Random(1)
    start = await model.grammar()
    words = ["<", "<tool", "_call>", "[TOOL", "_CALLS]", "[TOOL_CALLS]", "你", "a", '\n{"name', "</s>"]
    for _ in range(100):
        short, full = start, start.start
        for token in (token for word in draw.choices(words, k=8) for token in model.tokenizer.encode(word)):
            if full.allowed()[token]:
                short, full = short.after(token), full.after(token)
                assert (short.allowed() == full.allowed()).all()


async def test_only_a_strict_function_is_refused_for_its_schema():
    model, call = Model(template("hermes")), written("hermes", ("f", '{"x": [1]}'))
    for odd in ({"type": "array", "not": {"contains": {"const": 2}}}, {"type": "list"}):
        function = {"name": "f", "parameters": {"properties": {"x": odd}}}
        assert await model.allows(call, tools=[*TOOLS, {"function": function}])
        assert not await model.allows(written("hermes", ("say", "{}")), tools=[*TOOLS, {"function": function}])
        with pytest.raises(ApiError, match=r"tools\[2\].function.parameters"):
            await model.grammar(tools=[*TOOLS, {"function": function | {"strict": True}}])


async def test_with_a_response_format_the_answer_is_json_or_calls():
    model, texts = Model(template("hermes")), ('{"a": 1}', written("hermes", SAY), "words")
    assert [await model.allows(one, response_format={"type": "json_object"}) for one in texts] == [True, True, False]


@pytest.mark.parametrize("source", [*map(template, WRITTEN), *TEMPLATES.values()], ids=[*WRITTEN, *TEMPLATES])
def test_tools_calls_and_results_reach_every_model_as_text(source):
    model = Model(source)
    ids = model.prompt(messages=HISTORY, tools=TOOLS)
    text = model.tokenizer.decode(ids)  # a real <s> would have no text
    assert [text.count(word) for word in ("say_no", "t1<s>", "t2<s>", "r1<s>", "r2<s>")] == [1] * 5
    assert "say_no" not in model.tokenizer.decode(model.prompt(messages=HISTORY, tools=TOOLS, tool_choice="none"))


async def test_an_untaught_model_makes_several_calls_only_on_request():
    model, two = Model(TEMPLATES["content as it is"]), written("hermes", SAY, SAY)
    assert [await model.allows(two, parallel_tool_calls=asked) for asked in (None, True)] == [False, True]


def test_a_template_that_only_lists_tools_or_takes_no_system_message():
    lists = Model('{{ tools | tojson }}<tool_call>\n{"name": ...' + TEMPLATES["content as it is"])
    assert (lists.adapter.lists_tools, lists.adapter.writes_calls) == (True, False)
    model = Model("{% for m in messages if m.role != 'system' %}{{ m.content }}{% endfor %}")
    assert "say_no" in model.tokenizer.decode(model.prompt(messages=[USER], tools=TOOLS))


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_final_message_is_continued(name):
    model, begun = Model(TEMPLATES[name]), {"role": "assistant", "content": "hello, "}
    ids = model.prompt(messages=[USER, begun], continue_final_message=True)
    assert decode_with_special(model.tokenizer, ids).endswith(b"hello, ")


def test_template_variables():
    model = Model("{{ mood }}")
    assert model.tokenizer.decode(model.prompt(messages=[USER], chat_template_kwargs={"mood": "<s>"})) == "<s>"
