"""Every message's text reaches the prompt, for any order and number of roles, and a complete prompt stays as it is.

DSPARK_TEST_TEMPLATES=llama.cpp/models/templates pytest -m slow tests/spark/chat/test_no_lost_message.py
"""

import os
import random
from pathlib import Path

import pytest

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.template_adapter import probe_template, render_or_empty
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.schema import ChatRequest
from tests.spark.chat import families
from tests.spark.chat.orders import as_chat, as_message, as_response, pieces, prompt

FOLDER = os.environ.get("DSPARK_TEST_TEMPLATES")
PUBLISHED = sorted(Path(FOLDER).glob("*.jinja")) if FOLDER else []
NEED_OWN_VARIABLES = ("-tts", "translate", "command-r-plus-tool_use", "firefunction")
"""Parts of the names of the templates that refuse every ordinary chat."""
THIRD_SYSTEM = "m.role == 'system' and (loop.index > 2 or messages[0].role != 'system')"
BLIND_SPOTS = [
    THIRD_SYSTEM,
    "m.role == 'system' and loop.index > 11",
    "m.role == 'user' and not loop.first and loop.previtem.role == 'user'",
    "m.role == 'tool' and not loop.first and loop.previtem.role == 'tool'",
    "m.role == 'assistant' and loop.first",
    "m.role == 'assistant' and loop.last",
    "loop.revindex > 9",
    "loop.index == 13",
    "not loop.last",
]
"""Conditions under which a generated template skips the message `m`."""


def serve(source):
    tokenizer = families.tokenizer_of(source)
    return tokenizer, probe_template(tokenizer)


def skipping(*conditions):
    skip = " or ".join(f"({condition})" for condition in conditions)
    call = "{% for c in m.tool_calls %}<tool_call>\n{{ c.function | tojson }}\n</tool_call>{% endfor %}"
    turn = "<{{ m.role }}>{{ m.content }}" + call
    return "{{ tools | tojson }}{% for m in messages %}{% if not (" + skip + ") %}" + turn + "{% endif %}{% endfor %}"


def draw_requests(seed, count):
    """Yield orders of roles with short and long runs, each with an API and whether it has tools."""
    draw = random.Random(seed)
    for _ in range(count):
        runs = [
            letter * draw.choice([1, 1, 1, 1, 2, 3, 14]) for letter in draw.choices("ssuuacwr", k=draw.randint(0, 6))
        ]
        yield "".join(runs) + draw.choice("suuur"), draw.choice([as_chat, as_response, as_message]), draw.random() < 0.5


def lost_texts(letters, shown):
    wanted = [text for _, text, _ in pieces(letters)]
    wanted += [f"[{call_id}]" for letter, _, call_id in pieces(letters) if letter in "cw"]
    return [text for text in wanted if text not in shown]


def unchecked_prompt(model, letters, api, tools):
    """Return the prompt that the fixes from the start alone give."""
    tokenizer, adapter = model
    conversation = api(letters, tools)
    functions = conversation.selection.listed if conversation.selection else ()
    messages, variables = adapter.for_template(conversation.messages, functions)
    variables |= adapter.switches.variables(conversation.enable_reasoning, None, {})
    return render_or_empty(tokenizer, *messages, **variables)


def check_request(model, letters, api, tools):
    shown = prompt(model, letters, api, tools)
    assert not lost_texts(letters, shown), letters
    unchecked = unchecked_prompt(model, letters, api, tools)
    assert lost_texts(letters, unchecked) or shown == unchecked, letters


@pytest.mark.parametrize("seed", range(2 * len(BLIND_SPOTS)))
def test_a_generated_template_loses_no_message(seed):
    others = random.Random(seed).sample(BLIND_SPOTS[:5], 2) if seed >= len(BLIND_SPOTS) else []
    model = serve(skipping(BLIND_SPOTS[seed % len(BLIND_SPOTS)], *others))
    for request in draw_requests(seed, 15):
        check_request(model, *request)


@pytest.mark.parametrize("api", [as_chat, as_response])
def test_a_third_system_message_joins_the_system_prompt_and_the_turns_stay(api):
    shown = prompt(serve(skipping(THIRD_SYSTEM)), "sssuau", api, tools=False)
    assert shown.endswith("<system>(s0)\n\n(s1)\n\n(s2)<user>(u3)<assistant>(a4)<user>(u5)")


def test_the_last_resort_is_a_transcript_with_the_calls():
    shown = prompt(serve(skipping("loop.index == 13")), "su" + "cr" * 6, tools=False)
    assert "<system>(s0)<user>User: (u1)\n\nAssistant: " in shown
    assert shown.count('{"name": "f", "arguments": {"x": ') == 6


def test_words_beside_a_final_call_leave_the_earlier_turns_alone():
    source = skipping("false").replace("{{ m.content }}", "{{ '' if m.tool_calls else m.content }}")
    shown = prompt(serve(source), "uauw")
    assert "<user>(u0)<assistant>(a1)<user>(u2)<assistant><tool_call>" in shown
    assert shown.endswith("</tool_call><user>You said with this call: (w3)")


@pytest.mark.parametrize(
    ("call_id", "other_name", "name"), [("other", "f", "f"), (None, "f", "f"), ("?", "g", "unknown")]
)
def test_a_result_of_no_known_call_is_shown_by_a_template_that_needs_its_name(call_id, other_name, name):
    known_ids = "messages | map(attribute='tool_calls') | select | sum(start=[]) | map(attribute='id')"
    heading = (
        "{% if m.role == 'tool' and m.tool_call_id not in " + known_ids + " %}{{ m.get('name') + ':' }}{% endif %}"
    )
    tokenizer, adapter = serve(skipping("false").replace("{{ m.content }}", heading + "{{ m.content }}"))
    calls = [{"id": "a", "function": {"name": "f"}}, {"id": "b", "function": {"name": other_name}}]
    messages = [
        {"role": "user", "content": "q"},
        {"role": "assistant", "tool_calls": calls},
        {"role": "tool", "content": "first", "tool_call_id": "a"},
        {"role": "tool", "content": "second", "tool_call_id": call_id},
    ]
    request = ChatRequest.model_validate({"messages": messages})
    ids = chat_conversation(request, request.messages).prompt(tokenizer, adapter, 10**5)
    assert tokenizer.decode(ids).endswith(f"<tool>first<tool>{name}:second")


@pytest.mark.slow
@pytest.mark.skipif(FOLDER is None, reason="DSPARK_TEST_TEMPLATES names no folder of templates")
@pytest.mark.parametrize("file", PUBLISHED or [None], ids=lambda file: file and file.stem)
def test_a_published_template_loses_no_message(file):
    model = serve(file.read_text("utf-8"))
    requests = [("sssu", as_chat, False), *draw_requests(file.stem, 40)]
    refused = []
    for letters, api, tools in requests:
        try:
            check_request(model, letters, api, tools)
        except ApiError:  # the client is told, so nothing is lost in silence
            refused.append(letters)
    assert len(refused) < len(requests) or any(part in file.stem for part in NEED_OWN_VARIABLES)
    print(f"{file.stem} refuses {len(refused)} of {len(requests)} orders: {sorted(refused, key=len)[:3]}")
