"""Parsed reasoning has its own field in each API, and grammars and stop strings apply only after it."""

import anthropic
import openai
import pytest

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from dspark.startup.settings import HttpOptions
from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.chat.reasoning import MarkerReasoningParser, Phase, RequestReasoning
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.http import EndpointSettings
from dspark_spark.http.anthropic.request import CountRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests.schema import ChatRequest
from tests.dspark.models.conversations import tokenizer_with_control_tokens
from tests.spark.http.answers import CITY, USER, allows, call, rounds
from tests.spark.http.conftest import running_endpoint

THOUGHT = "\né <tool_call> </thin\n"
BLOCK = f"<think>{THOUGHT}</think>"
TOKENS = len(BLOCK.encode())
TOOLS = [{"function": {"name": "weather", "parameters": CITY}}]
TEMPLATE = (
    "{% for m in messages %}[{{ m.reasoning_content }}|{{ m.content }}]{% endfor %}"
    "{% if enable_thinking is false %}<think>\n\n</think>\n\n{% elif enable_thinking %}<think>\n{% endif %}"
)


@pytest.fixture(scope="module")
def shared_endpoint():
    with running_endpoint(EndpointSettings(HttpOptions(reasoning_parser="qwen3"))) as endpoint:
        yield endpoint


@pytest.fixture
def client(endpoint):
    endpoint.engine.max_context, endpoint.engine.script = 2000, rounds(f"{BLOCK}\n\nYes.")
    url = f"{endpoint.url}/v1"
    return openai.OpenAI(base_url=url, api_key="x", http_client=endpoint.http, _strict_response_validation=True)


@pytest.mark.parametrize("width", [1, 3, 999])
def test_chat(endpoint, client, width):
    endpoint.engine.script = rounds(f"{BLOCK}\n\n{call('weather')}", width)
    asked = {"model": "toy", "messages": USER, "tools": TOOLS, "stop": "\n"}
    whole = client.chat.completions.create(**asked)
    message = whole.choices[0].message
    assert (message.reasoning, message.reasoning_content, message.content) == (THOUGHT, THOUGHT, None)
    assert (len(message.tool_calls), whole.usage.completion_tokens_details.reasoning_tokens) == (1, TOKENS)
    deltas = [chunk.choices[0].delta for chunk in client.chat.completions.create(stream=True, **asked)]
    assert "".join(getattr(delta, "reasoning", "") for delta in deltas) == THOUGHT
    assert not any(delta.content for delta in deltas)


@pytest.mark.parametrize(
    ("text", "fields", "thought", "content", "count"),
    [
        ("<thin>k", {}, None, "<thin>k", 0),
        ("<thi", {}, None, "<thi", 0),
        ("a <think>b</think>", {}, None, "a <think>b</think>", 0),
        ("<think>abc</think>", {"max_tokens": 12}, "abc</", "", 12),
        ("<think>a</think>\n\n\nb", {"include_reasoning": False}, None, "\nb", 16),
        ("<think>b</think>abc", {"stop": "b"}, "b", "a", 16),
    ],
)
def test_what_is_reasoning(endpoint, text, fields, thought, content, count):
    endpoint.engine.script = rounds(text, 2)
    answer = endpoint.chat(**fields).json()
    message = answer["choices"][0]["message"]
    assert (message.get("reasoning"), message["content"]) == (thought, content)
    assert answer["usage"]["completion_tokens_details"]["reasoning_tokens"] == count


def test_responses(client):
    with client.responses.stream(model="toy", input="hi") as stream:
        events, streamed = list(stream), stream.get_final_response()
    assert "".join(one.delta for one in events if one.type == "response.reasoning_text.delta") == THOUGHT
    for response in (streamed, client.responses.create(model="toy", input="hi")):
        assert (response.output[0].content[0].text, response.output_text) == (THOUGHT, "Yes.")
        assert response.usage.output_tokens_details.reasoning_tokens == TOKENS


def test_messages(endpoint, client):
    asked, direct = {"model": "toy", "max_tokens": 99, "messages": USER}, anthropic.DefaultHttpxClient(trust_env=False)
    with anthropic.Anthropic(base_url=endpoint.url, api_key="x", http_client=direct) as other:
        with other.messages.stream(**asked) as stream:
            streamed = stream.get_final_message()
        whole = other.messages.create(**asked)
    assert [(one.content[0].thinking, one.content[1].text) for one in (whole, streamed)] == [(THOUGHT, "Yes.")] * 2
    assert whole.usage.output_tokens_details.thinking_tokens == TOKENS


@pytest.mark.parametrize(
    ("fields", "answer"),
    [
        ({"tools": TOOLS, "tool_choice": "required"}, call("weather")),
        ({"response_format": {"type": "json_object"}}, "{}"),
        ({"response_format": {"type": "json_object"}, "tools": TOOLS}, "{}"),
        ({"guided_regex": "<t[a-z]"}, "<th"),
    ],
)
def test_a_grammar_begins_after_the_reasoning(endpoint, client, fields, answer):
    endpoint.chat(**fields)
    assert all(allows(endpoint, before + answer) for before in (BLOCK, f"{BLOCK}\n", f"{BLOCK}\n\n"))
    assert not any(allows(endpoint, text) for text in (BLOCK, f"{BLOCK}words", BLOCK + "\n" * 5 + answer))
    assert allows(endpoint, answer)


def model(add):
    inner = tokenizer_with_control_tokens()
    getattr(inner, add)(["<think>", "</think>"])
    inner.add_tokens([">{", ">\n"])
    return ChatTokenizer(inner, TEMPLATE, special_tokens={}, eos_ids=[inner.token_to_id("</s>")])


@pytest.mark.parametrize("add", ["add_tokens", "add_special_tokens"])
def test_marks_that_are_tokens_and_tokens_that_cross_a_mark(add):
    tokenizer = model(add)
    tokens, ids = MarkerReasoningParser(tokenizer), tokenizer.encode
    answer = GrammarCompiler(tokenizer, tokenizer.vocab_size + 3).compile(GrammarSpec("regex", "[ab]"))
    state = tokens.wrap_grammar(tokens.initial_state(ids("hello"), None), answer)
    assert set(state.allowed().nonzero()[0]) == {*ids("a"), *ids("b"), *ids("<think>")}
    for token in ids("<think>x</think"):
        state = state.after(token)
    assert [state.allowed()[ids(text)[0]] for text in (">{", ">\n", "</think>")] == [False, True, True]
    assert set(state.after(*ids(">\n")).allowed().nonzero()[0]) == {*ids("a"), *ids("b"), *ids("\n")}


def test_the_template_gets_switch_and_earlier_thoughts_and_decides_where_the_text_begins():
    tokenizer = model("add_tokens")
    tokens, adapter = MarkerReasoningParser(tokenizer), probe_template(tokenizer)
    said = {"role": "assistant", "content": "b"}
    chat = ChatRequest.model_validate(
        {"messages": [*USER, said | {"reasoning": "a"}, *USER], "reasoning_effort": "low"}
    )
    item = {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "a"}]}
    response = ResponseRequest.model_validate({"input": [*USER, item, said, *USER], "reasoning": {"effort": "none"}})
    blocks = said | {"content": [{"type": "thinking", "thinking": "a"}, {"type": "text", "text": "b"}]}
    count = CountRequest.model_validate({"messages": [*USER, blocks, *USER]})
    conversations = (chat_conversation(chat, chat.messages), response.as_conversation(), count.as_conversation(True))
    as_parts = ChatRequest.model_validate({"messages": [*USER, blocks, *USER]})
    assert chat_conversation(as_parts, as_parts.messages).messages == conversations[0].messages
    prompts = [one.prompt(tokenizer, adapter, 999) for one in conversations]
    assert all("[|hi][a|b][|hi]" in tokenizer.decode(ids) for ids in prompts)
    places = [tokens.initial_state(ids, None) for ids in prompts]
    assert [place.phase for place in places] == [Phase.REASONING, Phase.ANSWER, Phase.START]
    assert OutputParser(OutputSpec(reasoning=RequestReasoning(tokens, places[0]))).push("a</think>b", True) == (
        "a",
        "b",
        [],
    )
    assert [tokens.initial_state(prompts[2], begun).phase for begun in ("<think>a", "a")] == [
        Phase.REASONING,
        Phase.ANSWER,
    ]
