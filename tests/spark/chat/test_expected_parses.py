"""Another engine's expected parses go through the real endpoint and its grammar. No such case is in this repository.

    DSPARK_TEST_PARSES=cases.jsonl pytest -m slow -s tests/spark/chat/test_expected_parses.py

Each line of the file is a JSON object with the fields of `Case`. The published figure is for the cases of llama.cpp's
`tests/test-chat.cpp`. As there, white space around the reasoning and the content does not count.
"""

import json
import os
from copy import replace
from dataclasses import dataclass
from functools import cache
from itertools import groupby
from pathlib import Path

import pytest

from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointSettings
from tests.spark.chat import families
from tests.spark.chat.round_trip import ENDS, Judge
from tests.spark.chat.scripted import Model
from tests.spark.http.conftest import running_endpoint

FILE = os.environ.get("DSPARK_TEST_PARSES")
MIN_AGREED_SHARE = 500 / 579


@dataclass(frozen=True)
class Case:
    name: str
    template: str
    """The path of the chat template, from the folder of the cases."""
    request: dict
    """The body of a chat request."""
    output: str
    """What the model writes, without its EOS token."""
    reasoning: str = ""
    content: str = ""
    calls: tuple = ()
    """Each call's name and JSON arguments. The texts above include what a continued message already had."""
    is_cut: bool = False
    """Whether `max_tokens` ends the output."""
    parses_reasoning: bool = True
    """False stands for `--reasoning-parser none`."""
    special_tokens: tuple = ()


def find_misses(cases, read_template):
    """Yield each case that does not agree, with the reason."""
    texts = [*map(read_template, {case.template for case in cases}), *(case.output for case in cases)]

    @cache
    def judge_with(special_tokens):
        return Judge(texts, "<tool_call>" in special_tokens, special_tokens)

    def server_of(case):
        return case.template, tuple(case.special_tokens), case.parses_reasoning

    for (template, special_tokens, parses_reasoning), group in groupby(sorted(cases, key=server_of), server_of):
        judge = judge_with(special_tokens)
        settings = EndpointSettings(HttpOptions(reasoning_parser=None if parses_reasoning else "none"))
        with running_endpoint(settings, None, judge.tokenizer(read_template(template)), judge.compiler) as endpoint:
            model = Model(endpoint)
            model.engine.max_context = 99_999
            yield from ((case, reason) for case in group if (reason := _find_difference(model, case)))


def _find_difference(model, case):
    ids = model.tokenizer.encode(case.output if case.is_cut or case.output.endswith(ENDS) else f"{case.output}</s>")
    model.says(ids, 1)
    response = model.endpoint.post("/v1/chat/completions", case.request | {"max_tokens": len(ids)})
    if response.status_code != 200:
        return f"refused: {response.json()['error']['message']}"
    if model.engine.requests[-1].params.grammar is not None and not model.allows(ids):
        count = next(count for count in range(len(ids)) if not model.allows(ids[: count + 1]))
        return f"masked from its token {count} of {len(ids)}"
    message = response.json()["choices"][0]["message"]
    begun = case.request["messages"][-1] if case.request.get("continue_final_message") else {}
    begun = begun if case.parses_reasoning else {"content": begun.get("content")}
    texts = [((begun.get(key) or "") + (message.get(key) or "")).strip() for key in ("reasoning_content", "content")]
    functions = [call["function"] for call in message.get("tool_calls") or ()]
    parsed = (*texts, [(function["name"], _as_value(function["arguments"])) for function in functions])
    expected = (case.reasoning.strip(), case.content.strip(), [(name, _as_value(text)) for name, text in case.calls])
    return "" if parsed == expected else f"read as {parsed}, not {expected}"


def _as_value(arguments):
    try:
        return json.loads(arguments)
    except ValueError:  # they were cut, and each engine spaces the JSON that it writes in its own way
        return "".join(arguments.split())


@pytest.mark.slow
@pytest.mark.skipif(FILE is None, reason="DSPARK_TEST_PARSES names no file of cases")
def test_most_expected_parses_agree():
    cases = [Case(**json.loads(line)) for line in Path(FILE).read_text("utf-8").splitlines()]
    misses = list(find_misses(cases, lambda path: (Path(FILE).parent / path).read_text("utf-8")))
    for case, reason in misses:
        print(f"{Path(case.template).stem} {case.name}: {case.output!r} is {reason}")
    print(f"{len(cases) - len(misses)} of {len(cases)} agree")
    assert len(cases) - len(misses) >= MIN_AGREED_SHARE * len(cases) > 0


def test_the_runner_finds_each_kind_of_difference():
    request = {
        "messages": [{"role": "user", "content": "hi"}],
        "tools": [{"type": "function", "function": {"name": "f"}}],
    }
    right = Case("right", "glm", request, "Hm.</think>Look.<tool_call>f</tool_call>", "Hm.", "Look.", [("f", "{}")])
    cases = [
        right,
        replace(right, name="read", content="See."),
        replace(right, name="masked", request=request | {"tool_choice": "required"}),
        replace(right, name="refused:", request=request | {"temperature": -1}),
    ]
    reasons = {case.name: reason.split()[0] for case, reason in find_misses(cases, families.TEMPLATES.get)}
    assert reasons == {case.name: case.name for case in cases[1:]}
