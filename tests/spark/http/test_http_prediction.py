"""`prediction` reaches the engine as tokens, and its counts come back in `usage`."""

import pytest

from dspark_spark.engine.api import SpeculationStats

PARTS = [{"type": "text", "text": "ab"}]


@pytest.mark.parametrize("content", ["ab", PARTS])
def test_every_choice_gets_the_tokens_and_the_counts_add_up(endpoint, content):
    endpoint.engine.stats = SpeculationStats(predicted=(5, 2))
    answer = endpoint.chat(n=2, prediction={"type": "content", "content": content}).json()
    assert [request.prediction for request in endpoint.engine.requests] == [(97, 98)] * 2
    details = answer["usage"]["completion_tokens_details"]
    assert (details["accepted_prediction_tokens"], details["rejected_prediction_tokens"]) == (10, 4)


@pytest.mark.parametrize("prediction", [None, {"type": "content", "content": ""}])
def test_nothing_is_predicted(endpoint, prediction):
    assert endpoint.chat(prediction=prediction).status_code == 200
    assert endpoint.engine.requests[0].prediction == ()


@pytest.mark.parametrize(
    ("prediction", "param"),
    [
        ("text", "prediction"),
        ({"type": "content"}, "prediction.content"),
        ({"type": "file", "content": "a"}, "prediction.type"),
        ({"type": "content", "content": 7}, "prediction.content"),
        ({"type": "content", "content": "a" * 201}, "prediction.content"),
        ({"type": "content", "content": "a" * 10**6}, "prediction.content"),
    ],
    ids=range(6),
)
def test_a_wrong_one_is_refused_by_its_path(endpoint, prediction, param):
    answer = endpoint.chat(prediction=prediction)
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, param)
    assert endpoint.engine.requests == []
