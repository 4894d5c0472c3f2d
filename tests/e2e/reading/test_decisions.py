"""/v1/decisions and /v1/systemone, with a model whose logprobs the test chooses."""

import asyncio
from types import SimpleNamespace

import pytest
from openai.types import Decision

from dspark.images.interface import ImageTile
from dspark.models.engines.llama_cpp.engine import LlamaCppEngine
from dspark.models.text.readout import DECISION_HEAD, Readout
from dspark.targets.source import open_target
from dspark_spark.http.admission import VALIDATE_ONLY
from tests.e2e.reading.rig import TEMPLATE, WORDS, client_of, error_of, language_model, make_tokenizer
from tests.support.image_files import as_base64, data_url, plain_file
from tests.support.processes import wait_until_async
from tests.support.tiny_gguf import write_gguf

PREDICATE = {"type": "predicate", "instructions": "Angry?"}
NOUL = {"type": "noul", "instructions": "Angry?"}
PROBABILITIES = {"A": 0.01, " A": 0.01, " B": 0.06, "C": 0.12, "Yes": 0.1, " yes": 0.2, "No": 0.1}
"""The letters have a fifth of the probability together, in the shares 0.1, 0.3 and 0.6."""


def choice(*values):
    return {"type": "choice", "instructions": "Team?", "choices": [{"value": value} for value in values]}


async def test_openai_s_three_types_are_normalized_over_their_labels():
    levels = [{"label": "low"}, {"label": "mid", "description": "this week"}, {"label": "high"}]
    questions = [
        PREDICATE | {"name": "angry"},
        choice("true", "x", True),
        {"type": "score", "instructions": "Urgent?", "levels": levels},
    ]
    async with language_model() as rig:
        rig.engine.judge = lambda prompt: PROBABILITIES
        answer = await rig.post("/v1/decisions", input="Hi <|end|>", questions=questions)
    decision = Decision.model_validate(answer.json(), strict=True)
    angry, team, urgency = decision.answers
    assert (angry.name, angry.probability) == ("angry", pytest.approx(0.75))
    assert (team.name, team.choice, team.confidence) == (None, True, pytest.approx(0.4))
    assert [one.value for one in team.probabilities] == ["true", "x", True]
    assert [one.probability for one in team.probabilities] == pytest.approx([0.1, 0.3, 0.6])
    assert (urgency.score, urgency.confidence) == pytest.approx((1.5, 0.25))
    assert [(one.value, one.label) for one in urgency.probabilities] == [(0, "low"), (1, "mid"), (2, "high")]
    assert decision.usage.input_tokens == sum(len(request.prompt_ids) for request in rig.engine.requests)
    assert decision.usage.input_tokens_details.cached_tokens == 6
    prompts = rig.engine.prompts
    assert all(prompt.startswith("(user)<input>\nHi <|end|>\n</input>\n\nQuestion: ") for prompt in prompts)
    assert all(prompt.endswith("(assistant)Answer:") for prompt in prompts)
    assert 'A. "true"\nB. "x"\nC. true\n' in "".join(prompts)
    assert "A. low\nB. mid: this week\nC. high\n" in "".join(prompts)
    assert rig.engine.requests[0].prompt_ids.count(rig.engine.tokenizer.eos_ids[0]) == 1  # the input's is text


async def test_system_one_answers_by_name():
    questions = {
        "angry": NOUL | {"criteria": {"false": "calm"}, "color": "red"},
        "team": {"type": "choice", "instructions": ["Team?"], "criteria": {"a": None, "b": "bills", "c": None}},
        "urgency": {"type": "score", "instructions": "Urgent?", "criteria": ["low", "mid", "high"]},
    }
    async with language_model() as rig:
        rig.engine.judge = lambda prompt: PROBABILITIES
        answer = await rig.post("/v1/systemone", state={"text": "é"}, questions=questions, keep_alive="5m")
    assert answer.json()["answers"] == {
        "angry": {"type": "noul", "noul": pytest.approx(0.75)},
        "team": {
            "type": "choice",
            "choice": "c",
            "probabilities": pytest.approx({"a": 0.1, "b": 0.3, "c": 0.6}),
            "confidence": pytest.approx(0.4),
        },
        "urgency": {
            "type": "score",
            "score": pytest.approx(1.5),
            "legend": {"0": "low", "1": "mid", "2": "high"},
            "probabilities": pytest.approx({"0": 0.1, "1": 0.3, "2": 0.6}),
            "confidence": pytest.approx(0.25),
        },
    }
    assert answer.headers["x-dspark-ignored-params"] == "questions.angry.color"
    assert all('{"text": "é"}' in prompt for prompt in rig.engine.prompts)
    assert "Angry?\nNo means: calm\n" in "".join(rig.engine.prompts)


async def test_a_conversation_is_read_as_a_transcript():
    items = [
        {"role": "user", "content": [{"type": "input_text", "text": "Pay"}, {"type": "input_json", "data": {"a": 1}}]},
        {"type": "function_call", "call_id": "7", "name": "pay", "arguments": '{"eur": 5}'},
        {"type": "function_call_output", "call_id": "7", "output": "done"},
        {"role": "assistant", "content": [{"type": "refusal", "refusal": "Sorry"}]},
    ]
    async with language_model() as rig:
        assert (await rig.post("/v1/decisions", input=items, questions=[PREDICATE])).is_success
    transcript = 'user: Pay\n{"a": 1}\n\ntool call 7: pay({"eur": 5})\n\ntool result 7: done\n\nassistant: Sorry'
    assert transcript in rig.engine.prompts[0]


async def test_a_call_may_have_the_extra_fields_of_openai_s_client():
    call = {"type": "function_call", "name": "rm", "arguments": "{}", "parsed_arguments": {"a": 1}, "created_by": "b"}
    async with language_model() as rig:
        assert (await rig.post("/v1/decisions", input=[call], questions=[PREDICATE])).is_success
    assert "rm({})" in rig.engine.prompts[0]


async def test_labels_follow_the_vocabulary():
    async with language_model() as rig:
        rig.engine.judge = lambda prompt: {" AB": 1}
        answer = await rig.post("/v1/decisions", input="", questions=[choice(*map(str, range(28)))])
        assert answer.json()["answers"][0]["choice"] == "27"
        answer = await rig.post("/v1/decisions", input="", questions=[choice(*map(str, range(29)))])
        assert "at most 28 options" in error_of(answer).message
    async with language_model(make_tokenizer(words=())) as rig:
        rig.engine.judge = lambda prompt: {"A": 0.1, "B": 0.3}
        answer = await rig.post("/v1/decisions", input="", questions=[PREDICATE])
        assert answer.json()["answers"][0]["probability"] == pytest.approx(0.25)
        assert "A. Yes\nB. No\n" in rig.engine.prompts[0]


@pytest.mark.parametrize(
    ("template", "end"),
    [
        ("{% if enable_thinking is false %}/no_think{% endif %}" + TEMPLATE, "(assistant)Answer:"),
        (TEMPLATE.replace("(assistant)", "(assistant)<think>\n"), "(assistant)Answer:"),
    ],
)
async def test_a_model_does_not_reason(template, end):
    async with language_model(make_tokenizer(template)) as rig:
        await rig.post("/v1/decisions", input="Hi", questions=[PREDICATE])
    (prompt,) = rig.engine.prompts
    assert prompt.endswith(end)
    assert prompt.startswith("/no_think") == ("enable_thinking" in template)


@pytest.mark.parametrize("route", ["/v1/decisions", "/v1/rerank"])
@pytest.mark.parametrize(("text", "end"), [("Hi", "<think>\n\n</think>"), ("/no_think", "<think></think>")])
async def test_reasoning_that_a_template_opens_before_any_answer_is_closed(route, text, end):
    """As Nemotron-Nano-v2's does, whose only switch is a word in the user's text."""
    opening = "{{ '<think></think>' if '/no_think' in messages | map(attribute='content') | join else '<think>\n' }}"
    template = TEMPLATE.replace(
        "{{ m.content }}", f"{{% if m.role == 'assistant' %}}{opening}{{% endif %}}{{{{ m.content }}}}"
    )
    template = template.replace("(assistant)", f"(assistant){opening}")
    fields = {"input": text, "questions": [PREDICATE]} if "decisions" in route else {"query": "a", "documents": [text]}
    async with language_model(make_tokenizer(template, (*WORDS, "<think>", "</think>"))) as rig:
        assert (await rig.post(route, **fields)).is_success
    (prompt,) = rig.engine.prompts
    assert prompt.endswith(f"(assistant){end}Answer:")


async def test_many_questions_keep_their_order_and_end_with_their_client():
    questions = [PREDICATE | {"instructions": "?" * (1 + number * 7 % 50)} for number in range(50)]
    async with language_model() as rig:
        rig.engine.judge = lambda prompt: {"Yes": prompt.count("?") / 100, "No": 1 - prompt.count("?") / 100}
        answers = (await rig.post("/v1/decisions", input="Hi", questions=questions)).json()["answers"]
        assert [one["probability"] for one in answers] == pytest.approx(
            [len(one["instructions"]) / 100 for one in questions]
        )
        rig.engine.may_run.clear()
        asking = asyncio.create_task(rig.post("/v1/decisions", input="Hi", questions=questions))
        await wait_until_async(lambda: rig.engine.running_count)
        asking.cancel()
        await wait_until_async(lambda: rig.engine.running_count == 0)
        assert len(rig.engine.requests) == 50 + 2  # the others took no slot while the shared text was computed


async def test_a_wrong_request_is_refused_by_its_field_before_any_pass():
    image = {"type": "input_image", "image_url": "data:image/png;base64,AAAA"}
    decisions = [
        ({"questions": []}, "questions"),
        ({"questions": [PREDICATE] * 401}, "questions"),
        ({"questions": [PREDICATE, NOUL]}, "questions[1].type"),
        ({"questions": [{"type": "predicate"}]}, "questions[0].instructions"),
        ({"questions": [PREDICATE | {"instructions": [image]}]}, "questions[0].instructions[0].type"),
        ({"questions": [choice("a")]}, "questions[0].choices"),
        ({"questions": [choice("a", "a")]}, "questions[0].choices"),
        ({"questions": [choice("a", [])]}, "questions[0].choices"),
        ({"questions": [choice("a", "b") | PREDICATE]}, "questions[0].choices"),
        ({"questions": [PREDICATE | {"type": "score"}]}, "questions[0].levels"),
        ({"questions": [*[PREDICATE] * 40, PREDICATE | {"instructions": "?" * 1000}]}, "input"),
        ({"input": "a" * 1000}, "input"),
        ({"input": [{"role": "user", "content": [image]}]}, "input[0].content[0].type"),
        ({"input": [{"type": "item_reference"}]}, "input[0].type"),
        ({"input": [{"role": "assistant", "tool_calls": [{"function": {"name": "rm"}}]}]}, "input[0].tool_calls"),
        ({"input": [{"role": "assistant", "arguments": "rm"}]}, "input[0].arguments"),
        ({"input": [{"type": "function_call", "name": "a", "content": "rm"}]}, "input[0].content"),
        ({"input": [{"role": "user", "content": "a", "images": ["AAAA"]}]}, "input[0].images"),
        ({"chat_template_kwargs": {"enable_thinking": True}}, "chat_template_kwargs"),
        ({"priority": -1}, "priority"),
    ]
    system_one = [
        ({"questions": {}}, "questions"),
        ({"questions": {"type": 1}}, "questions.type"),
        ({"questions": {"a": PREDICATE}}, "questions.a.type"),
        ({"questions": {"a": NOUL | {"criteria": {"yes": ""}}}}, "questions.a.criteria"),
        ({"questions": {"a": NOUL | {"type": "choice", "criteria": ["a", "b"]}}}, "questions.a.criteria"),
        ({"questions": {"a": NOUL | {"type": "score", "criteria": ["a"]}}}, "questions.a.criteria"),
        ({"questions": {"a": NOUL | {"multiple": True}}}, "questions.a.multiple"),
        ({"state": None}, "state"),
        ({"images": ["AAAA"]}, "images"),
        ({"files": ["AAAA"]}, "files"),
    ]
    async with language_model(min_priority=0) as rig:
        for fields, param in decisions:
            answer = await rig.post("/v1/decisions", **{"input": "Hi", "questions": [PREDICATE]} | fields)
            assert error_of(answer).param == param
        for fields, param in system_one:
            answer = await rig.post("/v1/systemone", **{"state": "Hi", "questions": {"a": NOUL}} | fields)
            assert error_of(answer).param == param
    assert rig.engine.requests == []


async def test_a_request_can_be_checked_without_running():
    async with language_model() as rig:

        async def checking(scope, receive, send):
            await rig.app(scope | {VALIDATE_ONLY: True}, receive, send)

        async with client_of(checking) as client:
            assert (await client.post("/v1/decisions", json={"input": "", "questions": [PREDICATE]})).is_success
            assert (await client.post("/v1/rerank", json={"query": "a", "documents": ["b"]})).is_success
    assert rig.engine.requests == []


async def test_keys_share_no_prefix():
    async with language_model(api_key=["one", "two"]) as rig:
        error_of(await rig.post("/v1/decisions", input="Hi", questions=[PREDICATE]), 401)
        for key in ("one", "two", "one"):
            rig.client.headers["x-api-key"] = key
            await rig.post("/v1/decisions", input="Hi", questions=[PREDICATE])
    first, second, third = (request.cache_salt for request in rig.engine.requests)
    assert first == third != second


async def test_an_image_is_prepared_once_for_all_questions():
    files = []

    def prepare(file, scope):
        files.append(bytes(file))
        return SimpleNamespace(digest=b"1", pieces=(ImageTile(2, 2),))

    file = plain_file()
    content = [{"type": "input_image", "image_url": data_url(file)}]
    async with language_model(image_encoder=SimpleNamespace(prepare=prepare)) as rig:
        await rig.post("/v1/decisions", input=[{"role": "user", "content": content}], questions=[PREDICATE] * 2)
        await rig.post("/v1/systemone", state="", images=[as_base64(file)], questions={"a": NOUL, "b": NOUL})
    assert files == [file, file]
    assert [len(request.images) for request in rig.engine.requests] == [1] * 4


@pytest.mark.parametrize(
    ("readout", "said"),
    [(DECISION_HEAD, "a head or a prompt of its own"), (Readout(relevance_token_ids=(1, 2)), "rerank")],
)
async def test_a_model_that_answers_in_another_way_is_refused(readout, said):
    async with language_model(readout=readout) as rig:
        assert said in error_of(await rig.post("/v1/systemone", state="", questions={"a": NOUL}), 404).message


@pytest.mark.parametrize("is_on_llama_cpp", [False, True])
def test_a_decision_model_s_gguf_is_recognised(tmp_path, request, is_on_llama_cpp):
    path = tmp_path / "model.gguf"
    write_gguf(path, pre="gpt-2", change=lambda writer, tensors: writer.add_string("gemma2.decision.type", "kev"))
    source = open_target(str(path))
    if is_on_llama_cpp:
        request.getfixturevalue("with_llama_cpp")
    tokenizer = LlamaCppEngine.tokenizer(source) if is_on_llama_cpp else source.tokenizer()
    assert tokenizer.with_template(TEMPLATE).readout == DECISION_HEAD


async def test_a_missing_route_says_what_exists():
    async with language_model() as rig:
        listed = error_of(await rig.post("/v1/classify"), 404).message
        assert "/v1/decisions" in listed
        assert "/v1/embeddings" not in listed
        assert "/infill" not in listed
        advice = error_of(await rig.client.get("/api/tags"), 404).message
        assert advice.endswith("give an OpenAI client http://127.0.0.1:8000/v1, where this route is /v1/models")
