"""Whatever the order of a history's pieces, each API hands the template all of them, in turns that alternate."""

import json
import random
import re
from itertools import groupby, pairwise

import pytest

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.formats import FORMATS
from dspark_spark.chat.tools.template_adapter import TemplateAdapter, probe_template
from dspark_spark.http.anthropic.request import CountRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests.schema import ChatRequest
from tests.spark.http.answers import USER, last_prompt
from tests.spark.http.conftest import ByteChatTokenizer

ROLES = {"question": "user", "result": "user", "text": "assistant", "thought": "assistant", "call": "assistant"}


class StrictTokenizer(ByteChatTokenizer):
    """Its template shows every field, knows no tools, and wants roles to alternate."""

    def encode_chat(self, messages, **more):
        if any(one["role"] == other["role"] for one, other in pairwise(messages)):
            raise ValueError("roles must alternate")
        return self.encode(json.dumps(messages))


def history(draw):
    """Pieces as (kind, word). Each call gets a result, whose id is the call's word in capitals."""
    pieces = [("question", "question0")]
    for turn in range(1, 4):
        said = [(kind, f"{kind}{turn}{n}") for n, kind in enumerate(draw.choices(["text", "thought", "call"], k=4))]
        said = said[: draw.randint(1, 4)]
        asked = [("result", word.replace("call", "result")) for kind, word in said if kind == "call"]
        asked += [("question", f"question{turn}{n}") for n in range(draw.randint(not asked, 2))]
        pieces += said + draw.sample(asked, len(asked))
    return pieces


def call_id(word):
    return word.replace("result", "call").upper()


def runs(pieces, draw):
    """Cuts the pieces of each role into messages at random."""
    for (role, _), run in groupby(pieces, lambda piece: (ROLES[piece[0]], draw.random() < 0.5)):
        yield role, list(run)


def part(kind, word):
    return {"type": "thinking", "thinking": word} if kind == "thought" else {"type": "text", "text": word}


def as_chat(pieces, draw):
    messages = []
    for role, run in runs(pieces, draw):
        if role == "user":
            for kind, word in run:
                result = {"role": "tool", "tool_call_id": call_id(word)} if kind == "result" else {}
                messages.append({"role": role, "content": word} | result)
            continue
        fields = ["reasoning", "reasoning_content"]
        message = {"role": role, "content": [], "tool_calls": []}
        for kind, word in run:
            if kind == "call":
                message["tool_calls"].append({"id": call_id(word), "function": {"name": word}})
            elif kind == "thought" and fields and draw.random() < 0.5:
                message[fields.pop(0)] = word
            else:
                message["content"].append(part(kind, word))
        messages.append(message)
    request = ChatRequest.model_validate({"messages": messages})
    return chat_conversation(request, request.messages)


def as_response(pieces, draw):
    items = []
    for kind, word in pieces:
        if kind == "call":
            items.append({"type": "function_call", "call_id": call_id(word), "name": word})
        elif kind == "result":
            items.append({"type": "function_call_output", "call_id": call_id(word), "output": word})
        elif kind == "thought" and draw.random() < 0.7:
            content = draw.choice([{"type": "reasoning_text", "text": word}, part(kind, word)])
            items.append({"type": "reasoning", "content": [content]})
        else:
            items.append({"role": ROLES[kind], "content": [part(kind, word)]})
        if draw.random() < 0.2:
            items.append(draw.choice([{"type": "web_search_call"}, {"type": "reasoning", "summary": []}]))
    return ResponseRequest.model_validate({"input": items}).as_conversation()


def as_message(pieces, draw):
    def block(kind, word):
        return {
            "call": {"type": "tool_use", "id": call_id(word), "name": word},
            "result": {"type": "tool_result", "tool_use_id": call_id(word), "content": word},
        }.get(kind, part(kind, word))

    messages = [{"role": role, "content": [block(*piece) for piece in run]} for role, run in runs(pieces, draw)]
    return CountRequest.model_validate({"messages": messages}).as_conversation(True)


def words(kind, text):
    return re.findall(rf"{kind}\d+", text)


def conversations(api):
    for seed in range(150):
        draw = random.Random(seed)
        pieces = history(draw)
        yield " ".join(word for _, word in pieces), api(pieces, draw)


every_api = pytest.mark.parametrize("api", [as_chat, as_response, as_message])


@every_api
def test_every_piece_stands_once_in_its_own_field(api):
    for sent, conversation in conversations(api):
        for kind, field in (("text", "content"), ("thought", "reasoning_content"), ("call", "tool_calls")):
            found = words(kind, json.dumps([message.get(field) for message in conversation.messages]))
            # A chat message may have thoughts in fields and in parts, and these have no order.
            order = sorted if (api, kind) == (as_chat, "thought") else list
            assert order(found) == words(kind, sent), sent


@every_api
def test_a_template_that_wants_roles_to_alternate_gets_every_piece(api):
    tokenizer = StrictTokenizer()
    adapter = probe_template(tokenizer)
    for sent, conversation in conversations(api):
        prompt = tokenizer.decode_bytes(conversation.prompt(tokenizer, adapter, 9999)).decode()
        assert [sorted(words(kind, prompt)) for kind in ROLES] == [sorted(words(kind, sent)) for kind in ROLES]


@pytest.mark.expensive_except("*-as_chat")
@every_api
@pytest.mark.parametrize("call_format", FORMATS, ids=lambda call_format: call_format.name)
def test_no_format_of_calls_repeats_a_piece_or_the_assistants_turn(api, call_format):
    for sent, conversation in conversations(api):
        messages, _ = TemplateAdapter(call_format, lists_tools=True, writes_calls=True).for_template(
            conversation.messages, ()
        )
        assert ("assistant", "assistant") not in pairwise(message["role"] for message in messages), sent
        text = json.dumps(messages)
        assert [sorted(words(kind, text)) for kind in ROLES] == [sorted(words(kind, sent)) for kind in ROLES]


def test_results_follow_their_calls_however_anthropics_user_turn_is_cut():
    for sent, conversation in conversations(as_message):
        assert ("user", "tool") not in pairwise(message["role"] for message in conversation.messages), sent


def test_reasoning_that_is_sent_under_several_names_counts_once():
    said = {"role": "assistant", "content": [part("thought", "a")], "reasoning": "a", "reasoning_content": "a"}
    request = ChatRequest.model_validate({"messages": [*USER, said]})
    assert chat_conversation(request, request.messages).messages[1]["reasoning_content"] == "a"


def test_a_template_that_takes_two_questions_in_a_row_gets_them_apart(endpoint):
    endpoint.chat(messages=USER * 2)
    assert last_prompt(endpoint) == "<user>hi<user>hi<assistant>"


TURNS = [{"role": role, "content": "a" * 10} for role in ("user", "assistant")]
"""37 tokens of a context of 200."""

TRUNCATING = [
    ("responses", "input", "max_output_tokens", {"truncation": "auto"}),
    ("responses", "input", "max_output_tokens", {"truncate_prompt_tokens": -1}),
    ("chat/completions", "messages", "max_tokens", {"truncate_prompt_tokens": -1}),
    ("messages", "messages", "max_tokens", {"truncate_prompt_tokens": -1}),
    ("completions", "prompt", "max_tokens", {"truncate_prompt_tokens": -1}),
]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("route", "prompt", "budget", "switch"), TRUNCATING)
def test_a_large_budget_takes_no_more_than_a_quarter_of_the_context(endpoint, route, prompt, budget, switch, stream):
    def kept(turns, **fields):
        given = [97] * (37 * turns + 19) if prompt == "prompt" else [*TURNS * turns, *USER]
        assert endpoint.post(f"/v1/{route}", {prompt: given, "stream": stream} | switch | fields).status_code == 200
        return len(endpoint.engine.requests[-1].prompt_ids)

    for asked in (20, 100, 199, 200, 999):
        assert kept(3, **{budget: asked}) == 3 * 37 + 19
        assert 0 <= 200 - min(asked, 50) - kept(9, **{budget: asked}) < 200 // 3
    assert 0 <= 200 - 120 - kept(9, **{budget: 150}, min_tokens=120) < 40


@pytest.mark.parametrize(("route", "prompt", "budget", "switch"), TRUNCATING)
def test_a_full_context_is_cut_in_steps_that_last(endpoint, route, prompt, budget, switch):
    endpoint.engine.max_context = 1000
    turns = [{"role": role, "content": f"{n:10}"} for n in range(60) for role in ("user", "assistant")]
    for count in range(61, 120, 2):
        given = "".join(f"{n:18}" for n in range(count)) if prompt == "prompt" else turns[:count]
        endpoint.post(f"/v1/{route}", {prompt: given, budget: 20 + count % 3} | switch)
    prompts = [request.prompt_ids for request in endpoint.engine.requests]
    assert len(prompts) == 30
    assert sum(later[: len(earlier)] != earlier for earlier, later in pairwise(prompts)) <= 5
    assert 650 <= min(map(len, prompts)) <= max(map(len, prompts)) <= 980


def test_long_instructions_leave_the_history_half_of_the_rest(endpoint):
    endpoint.engine.max_context = 800
    body = {"instructions": "b" * 600, "input": [*TURNS * 9, *USER], "truncation": "auto"}
    endpoint.post("/v1/responses", body)
    assert last_prompt(endpoint).count("<user>") == 3
