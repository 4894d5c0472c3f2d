"""What front ends that were made for llama.cpp's server send and read."""

import json
import sys
from copy import replace

import numpy as np
import pytest

from dspark.sampling.processors import target_row
from dspark_spark.engine.api import Delta
from dspark_spark.engine.sequence import make_initial_edits, sampling_policy
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.timings import timings_of
from dspark_spark.requests import llama_cpp_samplers
from dspark_spark.requests.generation_fields import LlamaCppFields
from tests.spark.http.answers import IGNORED
from tests.spark.http.conftest import ByteChatTokenizer


def params_of(endpoint, **fields):
    assert endpoint.chat(**fields).status_code == 200
    return endpoint.engine.requests[-1].params


def test_samplers_that_are_off_leave_a_request_on_the_fast_path(endpoint):
    off = {"repeat_penalty": 1, "repeat_last_n": 64, "dry_multiplier": 0, "dry_base": 1.75, "top_n_sigma": -1}
    params = params_of(endpoint, **off, xtc_probability=0.5, xtc_threshold=1, n_predict=-1, temperature=0)
    assert make_initial_edits(endpoint.engine.requests[-1], (), 258) is None
    assert replace(params, repetition_window=None) == params_of(endpoint, temperature=0)


def test_the_usual_name_wins_over_that_of_llama_cpp(endpoint):
    theirs = {"repeat_penalty": 1.5, "n_predict": 7}
    both = theirs | {"repetition_penalty": 1.2, "max_tokens": 9}
    for fields, expected in ((theirs, (1.5, 64, 7)), (both, (1.2, None, 9))):
        params = params_of(endpoint, **fields)
        assert (params.repetition_penalty, params.repetition_window, params.max_tokens) == expected


@pytest.mark.parametrize("name", LlamaCppFields.model_fields)
def test_every_value_is_obeyed_or_refused(endpoint, name):
    on = {"dry_multiplier": 0.8, "xtc_probability": 0.5, "top_n_sigma": 1, "repeat_penalty": 1.1}
    logits = np.linspace(-9, 9, 258, dtype=np.float32)
    for value in (-1, 0, 1e-300, 1e300, -1e300, 10**400, [], [""], ["\ud800"], '["x"]', [7], "high", {}, True):
        body = {"prompt": "a" * 190, "allowed_token_ids": [ord("a")], **on, name: value}
        answer = endpoint.http.post(
            "/v1/completions", content=json.dumps(body), headers={"content-type": "application/json"}
        )
        if answer.status_code != 200:
            assert (answer.status_code, answer.json()["error"]["param"].partition("[")[0]) == (400, name)
            continue
        assert IGNORED not in answer.headers
        request = endpoint.engine.requests[-1]
        assert target_row(
            logits, sampling_policy(request.params), make_initial_edits(request, (), 258)
        ).argmax() == ord("a")


class WordTokenizer(ByteChatTokenizer):
    """Has words with a leading space beyond the bytes, as real vocabularies do."""

    vocab_size = 2000

    def decode_bytes(self, token_ids):
        return b"".join(bytes([token]) if token < 256 else b" word%d" % token for token in token_ids)


def count_calls_for_breakers(breakers):
    calls = []
    sys.setprofile(lambda frame, event, argument: calls.append(event))
    try:
        llama_cpp_samplers._tokenize_breakers(WordTokenizer(), frozenset(breakers))
    finally:
        sys.setprofile(None)
    return len(calls)


def test_many_long_breakers_do_not_multiply_the_search_of_the_vocabulary():
    many = [(b" %d" % number).ljust(40, b"x") for number in range(64)]
    assert count_calls_for_breakers(many) < 3 * count_calls_for_breakers(many[:1])


@pytest.mark.parametrize("route", ["chat", "complete"])
def test_an_answer_ends_with_its_timings(endpoint, route):
    ask = getattr(endpoint, route)
    assert ask(n=2).json()["timings"]["predicted_n"] == 6
    for include_usage in (False, True):
        events = ask(stream=True, stream_options={"include_usage": include_usage}).text
        last_chunk = json.loads(events.split("data: ")[-2])
        assert (events.count("timings"), last_chunk["timings"]["predicted_n"]) == (1, 3)


def test_rates_leave_out_cached_tokens_and_the_first_token(endpoint):
    endpoint.complete(prompt=[1] * 20)
    choice = ChoiceState(0, endpoint.engine.requests[-1])
    choice.add(Delta(token_ids=(1,) * 11, cached_tokens=16))
    choice.started_at, choice.first_at, choice.last_at = 1.0, 1.5, 3.5
    timings = timings_of([choice])
    assert (timings.prompt_per_second, timings.predicted_per_second, timings.predicted_per_token_ms) == (8, 5, 200)


def test_the_context_length_is_where_clients_look(endpoint):
    card = endpoint.get("/v1/models").json()["data"][0]
    settings = endpoint.get("/props").json()["default_generation_settings"]
    assert card["context_length"] == card["meta"]["n_ctx"] == settings["n_ctx"] == endpoint.engine.max_context
