"""Whatever a template does with roles and their order, all text reaches the model, and a prompt only grows."""

import random
from functools import cache

import pytest

from dspark.targets.source import open_target
from dspark_spark.chat.tools.template_adapter import probe_template
from tests.spark.chat import families
from tests.spark.chat.orders import as_chat, as_message, as_response, pieces, prompt, texts

TURN = "<{{ m.role }}>{{ m.content }}"
FIRST = "{% set first = messages[0].content if messages[0].role == 'system' else '' %}"
REST = FIRST + "{% set rest = messages[1:] if first else messages %}"
REFUSE = "{{ raise_exception('not in this order') }}"
ALTERNATE = "{% if (m.role == 'user') != loop.index0 is even %}" + REFUSE + "{% endif %}"
HERMES = "{% for c in m.tool_calls %}<tool_call>\n{{ c.function | tojson }}\n</tool_call>{% endfor %}"
TALK = "{% for m in messages if m.role != 'system' %}" + TURN + "{% endfor %}"
SYSTEM = "{% set system = messages | selectattr('role', 'eq', 'system') | map(attribute='content') | list %}"
MANNERS = families.TEMPLATES | {
    "qwen3": "{{ tools | tojson }}{% for m in messages %}" + TURN + HERMES + "{% endfor %}",
    "phi3": "{% for m in messages if m.role != 'tool' %}" + TURN + "{% endfor %}",
    "smollm3": FIRST + "{{ first }}" + TALK,
    "r1_distill": SYSTEM + "{{ system[-1] }}" + TALK,
    "deepseek": SYSTEM + "{{ system | join }}" + TALK,
    "gemma2": "{% for m in messages %}{% if m.role == 'system' %}" + f"{REFUSE}{{% endif %}}{ALTERNATE}{TURN}"
    "{% endfor %}",
    "gemma3": REST + "{% for m in rest %}" + ALTERNATE + "{{ first if loop.first }}" + TURN + "{% endfor %}",
    "llama3": (
        REST + "{{ first }}{% if tools %}{{ tools | tojson }}{% if not rest %}" + REFUSE + "{% endif %}{% endif %}"
        "{% for m in rest %}{% if m.tool_calls %}{% set f = m.tool_calls[0].function %}"
        '{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}}{% else %}'
        + TURN
        + "{% endif %}{% endfor %}"
    ),
    "mistral_nemo": (
        REST + "{% for m in rest if m.role != 'tool' and not m.tool_calls %}" + ALTERNATE + "{% endfor %}"
        "{{ tools | tojson }}{% for m in rest %}{% if m.role == 'system' %}" + REFUSE + "{% elif m.tool_calls %}"
        "[TOOL_CALLS]{{ m.tool_calls | map(attribute='function') | list | tojson }}"
        "{% else %}{{ first if loop.last and m.role == 'user' }}" + TURN + "{% endif %}{% endfor %}"
    ),
    "gpt_oss": (
        REST + "{{ first }}{{ tools | tojson }}{% for m in rest if m.role != 'system' %}{% if m.tool_calls %}"
        "{% set later = loop.nextitem and rest[loop.index:] | selectattr('role', 'eq', 'assistant') %}"
        "{{ m.thinking if not (later or ()) | rejectattr('tool_calls') | list }}<|start|>assistant"
        " to=functions.{{ m.tool_calls[0].function.name }}<|channel|>commentary json<|message|>{}<|call|>"
        "{% elif m.role == 'tool' and (loop.first or not loop.previtem.tool_calls and loop.previtem.role != 'tool') %}"
        + f"{REFUSE}{{% else %}}{TURN}{{% endif %}}{{% endfor %}}"
    ),
}
"""Templates in the manner of each family: they drop, move and refuse what the published ones do."""

PUBLISHED = ("ibm-granite/granite-4.0-350m", "ibm-granite/granite-3.1-1b-a400m-instruct", "HuggingFaceTB/SmolLM3-3B")
AGENTS = ["ssuucrcraus", "suscrscrsausau", "sucruasu"]
"""The message orders of Codex's opening, Claude Code's reminders, and a user who interrupts a round of calls."""


@cache
def served(manner):
    tokenizer = families.tokenizer_of(MANNERS[manner])
    return tokenizer, probe_template(tokenizer)


def check_any_order(model):
    draw = random.Random(1)
    for _ in range(40):
        letters = "".join(draw.choices("suuacwrr", k=draw.randint(0, 7))) + draw.choice("sur")
        shown = prompt(model, letters, draw.choice([as_chat, as_response, as_message]), draw.random() < 0.7)
        assert sorted(texts(shown)) == sorted(text for _, text, _ in pieces(letters) if text), letters


def check_agents(model, api):
    for letters in AGENTS:
        asked = [letters[:end] for end in range(2, len(letters) + 1) if letters[end : end + 1] in ("", "a", "c")]
        before = ""
        for turn in asked:
            # Qwen3.5's template drops the thoughts before a new question, empty ones too.
            shown = prompt(model, turn, api).replace("<think>\n\n</think>\n\n", "")
            assert texts(shown) == [text for _, text, _ in pieces(turn) if text], turn
            assert shown.startswith(before), turn
            before = shown[: shown.rindex(texts(shown)[-1])]


@pytest.mark.parametrize("manner", MANNERS)
def test_every_text_stands_once_in_the_prompt_in_any_order_of_roles(manner):
    check_any_order(served(manner))


@pytest.mark.parametrize("api", [as_chat, as_response, as_message])
@pytest.mark.parametrize("manner", MANNERS)
def test_an_agents_messages_keep_their_order_and_each_prompt_begins_with_the_last(manner, api):
    check_agents(served(manner), api)


def test_a_template_gets_only_the_mends_that_it_needs():
    assert prompt(served("qwen3"), "ssaus", tools=False).count("<system>") == 3
    assert prompt(served("llama3"), "s", tools=False) == "(s0)"
    assert prompt(served("llama3"), "s").endswith("<user>")


def test_a_template_that_refuses_every_sample_gets_no_mends():
    adapter = probe_template(families.tokenizer_of("{{ greeting + '!' }}" + MANNERS["qwen3"]))
    assert adapter.order_fixes == adapter.order_fixes_with_tools == ()


def test_a_folded_message_says_whose_it_is():
    shown = prompt(served("smollm3"), "ssusasu", tools=False)
    later = "<user>(u2)\n\nSystem message: (s3)<assistant>(a4)<user>System message: (s5)<user>(u6)"
    assert shown == "(s0)\n\n(s1)" + later
    assert prompt(served("mistral_nemo"), "uwrs").endswith(
        "<tool>You said with this call: (w1)\n\n(r2)\n\nSystem message: (s3)"
    )


def test_an_answer_that_the_server_adds_is_not_empty():
    assert prompt(served("mistral_nemo"), "ucru").endswith("(r2)<assistant>...<user>(u3)")


def test_words_stay_reasoning_until_their_round_of_calls_is_over():
    assert prompt(served("gpt_oss"), "uwrauwr").count("You said") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_published_templates(name):
    tokenizer = open_target(name).tokenizer()
    model = tokenizer, probe_template(tokenizer)
    check_any_order(model)
    check_agents(model, as_message)
