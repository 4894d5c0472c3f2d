"""Reasoning that the model leaves without closing it, or that a limit has cut and a client sends back.

`tests/spark/engine/test_forced_tokens.py` has the drafts.
"""

import pytest

from dspark_spark.engine.sequence import after_replacement, make_initial_edits
from tests.spark.chat.families import MUSE_NEXT, NEXT
from tests.spark.chat.scripted import APIS, SAY_NO, TOOLS, from_chat, from_messages
from tests.spark.http.answers import USER

OPEN, CLOSE, SEPARATOR = "<|start|>", "<|end|>", "<|message|>"
THINK, END_THINK, RESPONSE, END_RESPONSE = (
    f"{mark}{part}{SEPARATOR}" for part in ("think", "response") for mark in (OPEN, CLOSE)
)
FRAMED = (
    "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:{% if m.role != 'assistant' %}{{ m.content }}{% else %}"
    f"{THINK}{{{{ m.reasoning_content }}}}{END_THINK}{RESPONSE}{{{{ m.content }}}}{END_RESPONSE}"
    "{% for c in m.tool_calls %}<|tool_call>{{ c.function.name }}[ARGS]{{ c.function.arguments | tojson }}<tool_call|>"
    f"{{% endfor %}}{{% endif %}}</s>{{% endfor %}}{{% if add_generation_prompt %}}assistant:{THINK}{{% endif %}}"
)
"""In Kimi K3's manner, the markers of reasoning and content begin with the same tokens."""
FORGETFUL = "{% for m in messages %}{{ m.content.split('</think>')[-1] }}</s>{% endfor %}assistant:<think>\n"
"""Like DeepSeek-R1's, it writes no earlier reasoning."""
MARKUP = {
    "qwen3.5": ("", "\n</think>", ""),
    "glm": ("", "\n</think>", ""),
    "deepseek_v4 in special tokens": ("", "\n</think>", ""),
    "gemma4": ("<|channel>thought\n", "\n<channel|>", ""),
    "harmony": ("<|channel|>analysis<|message|>", f"{NEXT}<|channel|>", "final<|message|>"),
    "muse": (" to=self<|message|>", MUSE_NEXT, " to=user<|message|>"),
    FRAMED: ("", f"\n{END_THINK}", RESPONSE),
    FORGETFUL: ("", "\n</think>", ""),
}
"""What the model writes before its reasoning, what the server closes that with, and what begins the answer."""
every_family = pytest.mark.parametrize("family", MARKUP, ids=[*list(MARKUP)[:-2], "framed", "forgetful"])


def generated(model, wanted, answer=""):
    """Return the last request's tokens, for a model that writes `wanted` until the server steps in, then `answer`."""
    request = model.engine.requests[-1]
    forcer = request.params.token_forcer
    edits = make_initial_edits(request, model.tokenizer.eos_ids, model.tokenizer.vocab_size)
    tokens = []
    choices = model.tokenizer.encode(wanted)
    while choices:
        assert len(tokens) < 200, model.tokenizer.decode(tokens)
        chosen = choices[0]
        assert (forcer and forcer.forced) or edits is None or not edits.bans(chosen)
        token = forcer.substitute(chosen) if forcer else chosen
        if token != chosen:
            forcer, edits = after_replacement(forcer, edits, chosen, len(tokens))
        choices = choices[1:] if token == chosen else model.tokenizer.encode(answer)
        tokens.append(token)
        forcer, edits = forcer and forcer.after(token), edits and edits.after(token)
    return tokens


@every_family
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("tools", [{}, {"tools": None}], ids=["with tools", "plain"])
def test_a_turn_that_ends_inside_its_reasoning_has_an_answer(model_of, family, api, tools):
    model = model_of(family)
    opening, close, header = MARKUP[family]
    model.says("</s>")
    api(model, False, **tools)
    tokens = generated(model, f"{opening}Hm.</s>", f"{header}Yes.</s>")
    assert tokens == model.tokenizer.encode(f"{opening}Hm.{close}{header}Yes.</s>")
    for stream in (False, True):
        model.says(tokens, 2)
        thought, words, _ = api(model, stream, **tools)
        assert (thought.strip(), words) == ("Hm.", "Yes.")


@pytest.mark.parametrize("family", ["qwen3.5", "gemma4", "harmony", "muse"])
def test_the_answer_after_such_a_turn_cannot_be_empty(model_of, family):
    model = model_of(family)
    opening, _, header = MARKUP[family]
    model.says("</s>")
    model.ask()
    with pytest.raises(AssertionError, match="bans"):
        generated(model, f"{opening}Hm.</s>", f"{header}\n\n</s>")


@pytest.mark.parametrize(
    ("family", "wanted", "closed"),
    [
        (FRAMED, f"Hm.{END_RESPONSE}</s>", f"Hm.{END_THINK}"),
        (FRAMED, f"Hm.{RESPONSE}Yes.", f"Hm.\n{END_THINK}"),
        (
            "harmony",
            "<|channel|>analysis<|message|>Hm.<|end|><|return|>",
            f"<|channel|>analysis<|message|>Hm.{NEXT}<|channel|>",
        ),
    ],
    ids=["frame closed", "frame opened", "message closed"],
)
def test_other_ways_out_of_the_reasoning_close_it_too(model_of, family, wanted, closed):
    model = model_of(family)
    answer = f"{MARKUP[family][2]}Yes.</s>"
    model.says("</s>")
    model.ask()
    assert generated(model, wanted, answer) == model.tokenizer.encode(closed + answer)


def test_a_call_may_still_end_the_reasoning_and_ignore_eos_closes_nothing(model_of):
    model = model_of("glm")
    model.says("</s>")
    model.ask(tools=TOOLS)
    text = "Hm.<tool_call>say_no</tool_call></s>"
    assert generated(model, text) == model.tokenizer.encode(text)
    model.ask(ignore_eos=True, max_tokens=1)
    assert model.engine.requests[-1].params.token_forcer is None


def continued(api, thought, **fields):
    if api is from_messages:
        content = [{"type": "thinking", "thinking": thought, "signature": ""}]
        return {"messages": [*USER, {"role": "assistant", "content": content}]} | fields
    cut = {"role": "assistant", "content": None, "reasoning_content": thought}
    return {"messages": [*USER, cut], "continue_final_message": True} | fields


@every_family
@pytest.mark.parametrize("api", [from_chat, from_messages])
@pytest.mark.parametrize("tools", [{}, {"tools": None}], ids=["with tools", "plain"])
def test_a_cut_thought_is_continued_where_the_model_was(model_of, family, api, tools):
    model = model_of(family)
    opening, close, header = MARKUP[family]
    model.says("</s>")
    api(model, False, chat_template_kwargs={"enable_thinking": True}, **tools)
    first_prompt = model.prompt
    rest = f"13.{close}{header}No.</s>"
    for stream in (False, True):
        model.says(rest, 2)
        thought, words, _ = api(model, stream, **continued(api, "\nI try <s> and ", **tools))
        assert (thought.strip(), words) == ("13.", "No.")
    assert model.prompt == f"{first_prompt}{opening}\nI try <s> and "
    prompt_ids = model.engine.requests[-1].prompt_ids
    assert model.tokenizer.decode(prompt_ids).endswith("I try <s> and ")  # a real <s> would have no text
    assert set(model.tokenizer.encode(opening)) & model.tokenizer.special_texts.keys() <= set(prompt_ids)
    assert generated(model, "13.</s>", f"{header}No.</s>") == model.tokenizer.encode(rest)


def test_a_continued_thought_may_lead_to_a_required_call(model_of):
    model = model_of("harmony")
    text = f"13.{NEXT}<|channel|>commentary to=functions.say_no<|message|>{{}}<|call|>"
    model.says(text)
    assert from_chat(model, True, **continued(from_chat, "I try ", tool_choice="required")) == ("13.", "", [SAY_NO])
    assert model.allows(text)


def test_with_reasoning_off_the_answer_follows_the_thought(model_of):
    model = model_of("glm")
    model.says("No.</s>")
    assert from_chat(model, False, **continued(from_chat, "I try ", enable_thinking=False)) == ("", "No.", [])
    assert model.prompt.endswith("I try </think>")
