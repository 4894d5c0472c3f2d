"""The chat template tells whether a model thinks; the vocabulary of all these models has the marks."""

import pytest

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.chat.harmony import HarmonyReasoningParser
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import RequestReasoning
from dspark_spark.chat.reasoning_detection import detect_reasoning_parser
from dspark_spark.http import EndpointSettings
from tests.dspark.models.conversations import tokenizer_with_control_tokens
from tests.spark.chat import families
from tests.spark.http.answers import CITY, USER, call
from tests.spark.http.conftest import running_endpoint

PLAIN = "{% for m in messages %}{{ m.content }}</s>{% endfor %}"
SWITCH = PLAIN + "{% if enable_thinking is false %}<think>\n\n</think>\n{% endif %}"
OPENS = PLAIN + "<think>\n"
HISTORY = PLAIN.replace("m.content", "m.content.split('</think>')[-1]")
BRACKETS = "Think in [THINK] and [/THINK]." + PLAIN
BLOCK = "<think>a</think>b"


def model(template):
    inner = tokenizer_with_control_tokens()
    inner.add_special_tokens(["[THINK]", "[/THINK]"])
    return ChatTokenizer(inner, template, special_tokens={}, eos_ids=[inner.token_to_id("</s>")])


@pytest.mark.parametrize(
    ("template", "parser", "variables", "text", "thought"),
    [
        (SWITCH, None, {}, BLOCK, "a"),
        (SWITCH, None, {}, f"\n\n{BLOCK}", "a"),
        (SWITCH, None, {}, "\n\n\n" + BLOCK, None),
        (SWITCH, None, {}, "\nb", None),
        (SWITCH, None, {"enable_thinking": False}, "a</think>b", None),
        (SWITCH, "none", {}, BLOCK, None),
        (OPENS, None, {}, "a</think>b", "a"),
        (HISTORY, None, {}, BLOCK, "a"),
        (PLAIN, None, {}, BLOCK, None),
        (PLAIN, "qwen3", {}, BLOCK, "a"),
        (BRACKETS, None, {}, "[THINK]a[/THINK]b", "a"),
        (PLAIN, None, {}, "[THINK]a[/THINK]b", None),
        (SWITCH, "mistral", {}, "[THINK]a[/THINK]b", "a"),
    ],
)
def test_which_text_has_reasoning(template, parser, variables, text, thought):
    tokenizer = model(template)
    tokens = detect_reasoning_parser(tokenizer, parser)
    thinking = tokens and RequestReasoning(
        tokens, tokens.initial_state(tokenizer.encode_chat(USER, **variables), None, False)
    )
    reader = OutputParser(OutputSpec(reasoning=thinking))
    parts = [*(reader.push(letter, False) for letter in text), reader.push("", True)]
    read = "".join(part.reasoning for part in parts), "".join(part.content for part in parts)
    assert read == ((thought, "b") if thought else ("", text))


@pytest.mark.parametrize(
    ("template", "parser", "regex", "may_think"),
    [
        (SWITCH, None, "b", True),
        (HISTORY, None, "b", False),
        (HISTORY, None, "[^c]*", True),
        (HISTORY, "qwen3", "b", True),
    ],
)
def test_a_model_that_may_not_think_gets_no_way_around_a_grammar(template, parser, regex, may_think):
    tokenizer = model(template)
    tokens = detect_reasoning_parser(tokenizer, parser)
    answer = GrammarCompiler(tokenizer, tokenizer.vocab_size).compile(GrammarSpec("regex", regex))
    state = tokens.wrap_grammar(tokens.initial_state(tokenizer.encode_chat(USER), None), answer)
    assert (state is not answer, state.allowed()[tokenizer.encode("<think>")[0]]) == (may_think, may_think)


def test_none_leaves_the_channels_of_calls():
    gemma, harmony = (families.tokenizer_of(families.TEMPLATES[name]) for name in ("gemma4", "harmony"))
    assert detect_reasoning_parser(gemma, "none") is None
    assert isinstance(detect_reasoning_parser(harmony, "none"), HarmonyReasoningParser)


def test_a_call_within_reasoning_reaches_no_client():
    tokenizer, thought = model(SWITCH), f"I could write {call('weather')}"
    compiler = GrammarCompiler(tokenizer, tokenizer.vocab_size)
    with running_endpoint(EndpointSettings(), tokenizer=tokenizer, compiler=compiler) as endpoint:
        endpoint.engine.max_context = 2000
        endpoint.engine.script = [tuple(tokenizer.encode(f"<think>{thought}</think>No.</s>"))]
        function = {"name": "weather", "parameters": CITY}
        chat = endpoint.chat(tools=[{"function": function}]).json()["choices"][0]["message"]
        items = endpoint.post("/v1/responses", {"input": "hi", "tools": [{"type": "function"} | function]}).json()
        asked = {"messages": USER, "max_tokens": 999, "tools": [{"name": "weather", "input_schema": CITY}]}
        blocks = endpoint.post("/v1/messages", asked).json()
    assert (chat["reasoning"], chat["content"], chat.get("tool_calls")) == (thought, "No.", None)
    assert [item["type"] for item in items["output"]] == ["reasoning", "message"]
    assert [block["type"] for block in blocks["content"]] == ["thinking", "text"]
