"""Published models as a user serves them, by their names. `-s` prints what they say."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from dspark.training.held_out import PROMPT_SETS
from tests.e2e.served_model import serving

pytestmark = pytest.mark.slow

WITH_EXPERTS = "ibm-granite/granite-3.1-1b-a400m-instruct"
CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
WEATHER = {"name": "get_weather", "description": "Get the current weather in a city.", "parameters": CITY}


def served(name, *more):
    options = ("--quantization", "int8", "--served-model-name", "it", "--max-context", "2048", *more)
    return serving(*options, target=(name,))


def choice(server, question, max_tokens, more=None, **fields):
    own = {"dspark_token_origins": True, "chat_template_kwargs": {"enable_thinking": False}, **(more or {})}
    messages = [{"role": "user", "content": question}]
    return server.client.chat.completions.create(
        model="it", messages=messages, temperature=0, max_tokens=max_tokens, extra_body=own, **fields
    )


@pytest.mark.parametrize("name", ["ibm-granite/granite-4.0-350m", WITH_EXPERTS, "HuggingFaceTB/SmolLM3-3B"])
def test_a_sensible_answer_and_a_tool_call(name):
    with served(name) as server:
        said = choice(server, "What is the capital of France? Answer in one sentence.", 24).choices[0].message
        tools = [{"type": "function", "function": WEATHER}]
        called = choice(server, "What is the weather in Boston?", 64, tools=tools).choices[0].message
    print(f"\n{name}: {said.content!r}, {called.tool_calls or called.content}")
    assert "Paris" in said.content
    (call,) = called.tool_calls
    assert (call.function.name, json.loads(call.function.arguments)) == ("get_weather", {"city": "Boston"})


def test_greedy_text_with_experts_is_the_same_with_drafts_and_without_alone_and_among_sixteen():
    """The drafts are the answer itself, with every seventh word wrong."""

    def plain(prompt):
        return choice(server, prompt, 24, {"dspark_speculate": False})

    def drafted(prompt, known):
        words = known.choices[0].message.content.split(" ")
        text = " ".join("other" if index % 7 == 6 else word for index, word in enumerate(words))
        return choice(server, prompt, 24, prediction={"type": "content", "content": text})

    with served(WITH_EXPERTS) as server, ThreadPoolExecutor(16) as clients:
        prompts = PROMPT_SETS["people"][:16]
        alone = list(map(plain, prompts))
        runs = [alone, list(clients.map(plain, prompts))]
        runs += [list(mapped(drafted, prompts, alone)) for mapped in (map, clients.map)]
    first, *others = ([one.choices[0].model_extra["dspark"]["token_ids"] for one in run] for run in runs)
    assert all(other == first for other in others)
    for run in runs[2:]:
        details = [one.usage.completion_tokens_details for one in run]
        accepted, rejected = (
            sum(getattr(one, f"{kind}_prediction_tokens") for one in details) for kind in ("accepted", "rejected")
        )
        print(f"\n{accepted} drafts accepted, {rejected} rejected")
        assert accepted > 50
        assert rejected > 10


HARD_TO_SPELL = (
    "Repeat this line three times: 🎉 good 👩\u200d👩\u200d👧 morning 🇯🇵!",
    "用中文介绍一下长城。",
    "Repeat this exactly:\n```go\nfunc f(a int) int {\n\tif a > 0 {\n\t\treturn a\n\t}\n\treturn 0\n}\n```",
    "Write out 2 to the power of 64, and the first thirty digits of pi.",
)
SMALL, GRANITE = "HuggingFaceTB/SmolLM2-135M-Instruct", "ibm-granite/granite-4.0-350m"


@pytest.mark.parametrize(
    ("target", "drafter"), [("HuggingFaceTB/SmolLM3-3B", None), (GRANITE, SMALL), (SMALL, GRANITE)]
)
def test_greedy_and_seeded_text_is_the_same_with_a_drafter_of_other_tokens(target, drafter):
    named, accepted = ("--drafter", drafter) if drafter else (), 0
    with served(target, *named, "--stop-below", "0.4", "--draft-deadline-ms", "60000") as server:
        for question in HARD_TO_SPELL:
            for sampling in ({}, {"temperature": 0.8, "seed": 3}):
                on, off = (choice(server, question, 40, sampling | {"dspark_speculate": how}) for how in (True, False))
                print(f"\n{target}: {on.choices[0].message.content!r} {on.model_extra['speculation']}")
                first, second = (one.choices[0].model_extra["dspark"]["token_ids"] for one in (on, off))
                assert first == second
                accepted += on.model_extra["speculation"]["accepted"]
    assert accepted > 40
