"""A template that cuts earlier answers at `</think>` drops their leading reasoning, and nothing else."""

from functools import cache

import pytest

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.tokenizer import spelled
from tests.spark.chat import families

CUTTING = "{% for m in messages %}{{ m.content.split('</think>')[-1].split('<think>')[0].lstrip() }}{% endfor %}"
PLAIN = "{% for m in messages %}{{ m.content }}{% endfor %}"
MENTIONS = [
    "Split the text at `</think>` and take the rest.",
    "Call `text.split('</think>')` on it.",
    "Like this:\n```xml\n<think>\nhm\n</think>\n```\nThat is all.",
    'The tag is "</think>".',
    "Split at </think> and take the rest.",
    "It writes <think>...</think> first.",
    "The code is 4711.\n<think>\nhm\n</think>\nAnything else?",
    "It begins with `<think>`.",
]
REASONING = [
    "<think>\nhm\n</think>\n\n",
    "<think>hm </think> ",
    "<think>They ask about `</think>`.</think>",
    "hm\n</think>\n\n",
    "Use `x`.</think>",
    "Done. </think> ",
    "They ask about <think> and `</think>`.\n</think>\n\n",
    "</think>",
]


@cache
def serve(source):
    tokenizer = families.tokenizer_of(source)
    return tokenizer, probe_template(tokenizer)


def encode(source, *answers):
    question = {"role": "user", "content": ""}
    messages = [question, *({"role": "assistant", "content": answer} for answer in answers), question]
    request = ChatRequest.model_validate({"messages": messages})
    return list(chat_conversation(request, request.messages).prompt(*serve(source), 10**5))


def show(*answers):
    return spelled(serve(CUTTING)[0], encode(CUTTING, *answers)).decode()


@pytest.mark.parametrize("answer", ["Yes.", *MENTIONS])
def test_only_leading_reasoning_is_dropped(answer):
    for reasoning in ["", *REASONING]:
        assert show(reasoning + answer) == answer, reasoning


@pytest.mark.parametrize("reasoning", REASONING)
def test_consecutive_answers_all_stay_and_their_reasoning_goes(reasoning):
    assert show("One.", reasoning + "Two.") == "One.\nTwo."
    for earlier in REASONING:
        assert show(earlier + "One.", "Two.", reasoning + "Three.") == "One.\nTwo.\nThree.", earlier


def test_an_empty_block_protects_a_bare_tag():
    assert show("<think></think>It is:\n</think>\nSee?") == "It is:\n</think>\nSee?"


@pytest.mark.parametrize("answer", MENTIONS)
def test_a_template_that_cuts_nothing_gets_the_answers_own_tokens(answer):
    assert encode(PLAIN, answer) == serve(PLAIN)[0].encode(answer, False)
