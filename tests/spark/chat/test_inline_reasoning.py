"""A template that cuts earlier answers at `</think>` drops their leading reasoning, and nothing else."""

from functools import cache

import pytest

from dspark.models.text.inline_reasoning import split_reasoning
from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.template_adapter import probe_template
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import decode_with_special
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
    "模型用“</think>”结束思考。",
    "模型用`</think>`结束思考。",
    "タグ「</think>」で分割します。",
    "The closing tag (</think>) ends it.",
    "Split at **</think>** and go on.",
    "A tag, e.g. </think> or another.",
    "Split at ``</think>`` and go on.",
    "So:\r\n~~~\r\n<think>\r\nhm\r\n</think>\r\n~~~",
    "So:\n```python\nre.sub(r'.*?</think>', '', text)",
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
    "Try: ```python\nx = 1\n```\nGood.\n</think>\n\n",
    "So:\n```python\nx = \n</think>\n\n",
    "Call `foo</think>",
    "They ask about the tag (<think>).\n</think>\n\n",
]


@cache
def serve(source):
    tokenizer = families.tokenizer_of(source)
    return tokenizer, probe_template(tokenizer)


def conversation_of(*messages):
    request = ChatRequest.model_validate({"messages": list(messages)})
    return chat_conversation(request, request.messages)


def encode(source, *answers):
    question = {"role": "user", "content": ""}
    messages = [question, *({"role": "assistant", "content": answer} for answer in answers), question]
    return list(conversation_of(*messages).prompt(*serve(source), 10**5))


def show(*answers):
    return decode_with_special(serve(CUTTING)[0], encode(CUTTING, *answers)).decode()


@pytest.mark.parametrize(
    "answer", ["Yes.", "```\nx\n```", "`x` is", "**Yes**", "* One", '"Hi"', ".NET", "好", *MENTIONS]
)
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
    assert show("<think></think> it is:\n</think>") == "it is:\n</think>"


@pytest.mark.parametrize("answer", MENTIONS)
def test_a_template_that_cuts_nothing_gets_the_answers_own_tokens(answer):
    assert encode(PLAIN, answer) == serve(PLAIN)[0].encode(answer, False)


@pytest.mark.parametrize("unit", ["```python\n", "```py\r\nx\r\n```\r\n", "a <think>", "(</think>) ", "`", "<a", " "])
def test_long_repetitions_are_split(unit):
    """Quadratic time would take hours here."""
    reasoning = "hm" + unit * 100_000 + "\n</think>\n"
    assert split_reasoning(reasoning + "Done.") == (reasoning, "Done.")


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("opening", ["", "<think>"])
def test_truncation_counts_only_the_reasoning_that_the_template_shows(side, opening):
    conversation = conversation_of(
        {"role": "user", "content": "First."},
        {"role": "assistant", "content": opening + "x " * 3000 + "</think>Answer."},
        {"role": "user", "content": "Next."},
    )
    limit = TextLimit(64, truncated_side=side)
    assert conversation.render(*serve(CUTTING), limit).ids == conversation.prompt(*serve(CUTTING), 10**5)
    kept = slice(-64, None) if side == "left" else slice(64)
    assert conversation.render(*serve(PLAIN), limit).ids[kept] == conversation.prompt(*serve(PLAIN), 10**5)[kept]


@pytest.mark.parametrize("fields", [{"content": ""}, {"content": None, "reasoning_content": "hm"}])
def test_an_answer_without_text_is_filled_only_for_a_template_that_refuses_it(fields):
    refusing = "{% for m in messages %}{{ m.content or raise_exception('empty') }}{% endfor %}"
    question = {"role": "user", "content": "Q"}
    conversation = conversation_of(question, {"role": "assistant", **fields}, question)
    for source, expected in ((refusing, b"Q...Q"), (PLAIN, b"QQ")):
        assert decode_with_special(serve(source)[0], conversation.prompt(*serve(source), 10**5)) == expected
