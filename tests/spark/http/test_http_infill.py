"""Fill in the middle, by `suffix` and by /infill."""

import json

import pytest

from dspark.models.text.tokenizer import ChatTokenizer
from dspark_spark.http import EndpointSettings
from dspark_spark.http.infill.fim_tokens import find_fim_tokens
from dspark_spark.requests.tokenizer import decode_with_special
from tests.dspark.models.conversations import tokenizer_with_control_tokens
from tests.spark.http.answers import IGNORED
from tests.spark.http.conftest import running_endpoint

PRE, SUF, MID, FILE, PAD = GRANITE = (
    "<|fim_prefix|>",
    "<|fim_suffix|>",
    "<|fim_middle|>",
    "<|filename|>",
    "<|fim_pad|>",
)
GAP = {"input_prefix": "a", "input_suffix": "z"}


def model(marks=GRANITE, add="add_tokens"):
    inner = tokenizer_with_control_tokens()
    getattr(inner, add)(list(marks))
    inner.add_tokens([";\n}"])
    return ChatTokenizer(inner, "", special_tokens={}, eos_ids=[inner.token_to_id("</s>")])


@pytest.fixture(scope="module")
def shared_endpoint():
    with running_endpoint(EndpointSettings(), tokenizer=model()) as endpoint:
        yield endpoint


@pytest.fixture
def coder(endpoint):
    """Mock a model that continues after the gap, as an instruct model does whose EOS only ends a turn."""
    endpoint.engine.script = [tuple(endpoint.tokenizer.encode(text)) for text in ("12", f"3{PAD}4</s>")]
    return endpoint


def prompts(endpoint):
    return [
        decode_with_special(endpoint.tokenizer, request.prompt_ids).decode() for request in endpoint.engine.requests
    ]


@pytest.mark.parametrize(
    ("marks", "prompt"),
    [
        (GRANITE, f"{FILE}m.py\nm\n{FILE}file\n{PRE}a{SUF}z{MID}"),
        (("<fim_prefix>", "<fim_suffix>", "<fim_middle>"), "m\n\n<fim_prefix>a<fim_suffix>z<fim_middle>"),
        (("[PREFIX]", "[SUFFIX]"), "m\n\n[SUFFIX]z[PREFIX]a"),
        ((PRE, SUF), None),
    ],
)
def test_the_vocabulary_tells_the_form(marks, prompt):
    tokenizer = model(marks, "add_special_tokens")
    found = find_fim_tokens(tokenizer)
    assert (
        found and decode_with_special(tokenizer, next(found.prompts("a", "z", 99, [("m.py", "m")]))[0]).decode()
    ) == prompt


@pytest.mark.parametrize(
    ("room", "prompt"),
    [
        (39, f"{FILE}x\n1\n{FILE}y\n2\n{FILE}file\n{PRE}abcdefghij{SUF}0123456789{MID}"),
        (38, f"{FILE}y\n2\n{FILE}file\n{PRE}abcdefghij{SUF}0123456789{MID}"),
        (23, f"{PRE}abcdefghij{SUF}0123456789{MID}"),
        (20, f"{PRE}abcdefghij{SUF}0123456{MID}"),
        (13, f"{PRE}cdefghij{SUF}01{MID}"),
        (1, f"{PRE}{SUF}{MID}"),
    ],
)
def test_what_is_far_from_the_gap_goes_first(endpoint, room, prompt):
    files = [("x", "1"), ("y", "2\n")]
    [(ids, is_cut)] = find_fim_tokens(endpoint.tokenizer).prompts(["abcdefghij"], "0123456789", room, files)
    assert (decode_with_special(endpoint.tokenizer, ids).decode(), is_cut) == (prompt, room < 39)


@pytest.mark.parametrize("route", ["/infill", "/v1/completions"])
def test_the_cut_of_a_full_context_stays_while_the_user_types(coder, route):
    coder.engine.max_context, text = 200, " ".join(map(str, range(200)))
    for prefix in (text[:end] for end in range(400, 420)):
        files = {"input_prefix": "", "input_suffix": "z", "input_extra": [{"text": "1"}]}
        gap = files if route == "/infill" else {"suffix": "z", "truncate_prompt_tokens": -1}
        assert coder.post(route, gap | {"prompt": prefix}).status_code == 200
        assert prompts(coder)[-1].endswith(f"{prefix[-90:]}{SUF}z{MID}")
    assert len({prompt[:40] for prompt in prompts(coder)}) <= 2


def test_a_suffix_makes_each_prompt_a_gap(coder):
    choices = coder.complete(prompt=["a", ""], suffix="z").json()["choices"]
    assert [(choice["text"], choice["finish_reason"]) for choice in choices] == [("123", "stop")] * 2
    coder.complete(prompt="a" * 99_999, suffix="z", truncate_prompt_tokens=6)
    assert coder.complete(prompt="a", suffix="").json()["choices"][0]["text"] == f"123{PAD}4"
    assert prompts(coder) == [f"{PRE}a{SUF}z{MID}", f"{PRE}{SUF}z{MID}", f"{PRE}aaa{SUF}{MID}", "a"]


def test_marks_within_the_code_are_text(coder):
    code = f"'{MID}</s>'"
    coder.post("/infill", {"input_prefix": code, "input_suffix": code, "input_extra": [{"text": code}]})
    ids, (middle, end) = coder.engine.requests[-1].prompt_ids, coder.tokenizer.encode(f"{MID}</s>")
    assert (prompts(coder)[0].count(code), ids.count(middle), ids.count(end)) == (3, 1, 0)


@pytest.mark.parametrize(
    ("route", "body", "param"),
    [
        ("/v1/completions", {"prompt": [1], "suffix": "z"}, "prompt"),
        ("/v1/completions", {"prompt": ["a"] * 129, "suffix": "z"}, "prompt"),
        ("/v1/completions", {"prompt": [], "suffix": "z"}, "prompt"),
        ("/v1/completions", {"prompt": "a", "suffix": "z" * 99_999}, "prompt"),
        ("/v1/completions", {"prompt": "a", "suffix": "z", "echo": True}, "echo"),
        ("/v1/completions", {"prompt": "a", "suffix": 1}, "suffix"),
        ("/infill", {"input_prefix": "a"}, "input_suffix"),
        ("/infill", GAP | {"input_extra": [{"filename": "a"}]}, "input_extra[0].text"),
        ("/infill", GAP | {"n_predict": -3}, "n_predict"),
        ("/infill", GAP | {"n_cmpl": 2}, "n_cmpl"),
    ],
)
def test_wrong_requests_name_their_field(endpoint, route, body, param):
    answer = endpoint.post(route, body)
    assert (answer.status_code, answer.json()["error"]["param"], endpoint.engine.requests) == (400, param, [])


def test_an_editors_request(coder):
    wanted = ["content", "timings/predicted_n", "truncated", "generation_settings/n_ctx"]
    asked = {"prompt": "b", "seed": -1, "repeat_penalty": 1.1, "stop": [], "id_slot": 0, "response_fields": wanted}
    answer = coder.post("/infill", GAP | asked | {"input_extra": [{"filename": "x", "text": "1" * 999}]})
    assert answer.json() == {"content": "123", "timings/predicted_n": 4, "truncated": True}
    assert (prompts(coder), answer.headers[IGNORED]) == ([f"{PRE}ab{SUF}z{MID}"], "id_slot")
    params = coder.engine.requests[-1].params
    assert (params.seed, params.repetition_penalty) == (None, 1.1)
    coder.post("/infill", GAP | {"prompt": "bcd", "truncate_prompt_tokens": 5})
    assert prompts(coder)[1] == f"{PRE}cd{SUF}{MID}"


@pytest.mark.parametrize(
    ("fields", "content", "stop_type", "word"),
    [
        ({"n_predict": -1}, "123", "eos", ""),
        ({"n_predict": 2}, "12", "limit", ""),
        ({"n_predict": 0}, "", "limit", ""),
        ({"stop": ["23"]}, "1", "word", "23"),
    ],
)
def test_a_stream_adds_up_to_the_whole_answer(coder, fields, content, stop_type, word):
    whole = coder.post("/infill", GAP | fields | {"return_tokens": True}).json()
    lines = coder.post("/infill", GAP | fields | {"stream": True}).text.split("\n\n")[:-1]
    events = [json.loads(line.removeprefix("data: ")) for line in lines]
    assert (whole["content"], "".join(one["content"] for one in events)) == (content, content)
    assert [token for one in events for token in one["tokens"]] == whole["tokens"]
    assert [one["stop"] for one in events] == [False] * (len(events) - 1) + [True]
    for end in (whole, events[-1]):
        assert (end["stop_type"], end["stopping_word"], end["tokens_evaluated"]) == (stop_type, word, 5)


@pytest.mark.parametrize(
    ("chosen", "kept"),
    [("a\n  b\n\n\t\tc\r\n\r\n   d", None), ("a\n  b\n c", "a\n  b\n "), ("a\n\nb", "a\n\n"), ("a;\n}b", "a;\n}")],
)
def test_the_text_ends_at_a_line_with_less_indentation(coder, chosen, kept):
    coder.post("/infill", GAP | {"n_indent": 2})
    params, tokens = coder.engine.requests[-1].params, []
    state = params.token_forcer
    for token in coder.tokenizer.encode(chosen):
        if state.substitute(token) in params.stop_token_ids:
            break
        tokens.append(token)
        state = state.after(token)
    assert coder.tokenizer.decode(tokens) == (kept or chosen)


def test_only_a_model_with_marks_offers_it(coder):
    operation = coder.get("/openapi.json").json()["paths"]["/infill"]["post"]
    assert coder.post("/infill", operation["requestBody"]["content"]["application/json"]["example"]).status_code == 200
    with running_endpoint(EndpointSettings()) as other:
        errors = [answer.json()["error"] for answer in (other.post("/infill", GAP), other.complete(suffix="z"))]
    assert [error["code"] for error in errors] == ["unsupported_route", "unsupported_parameter"]
    assert all("no tokens to fill in the middle" in error["message"] for error in errors)
