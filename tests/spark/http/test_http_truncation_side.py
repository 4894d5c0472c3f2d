"""`truncation_side` chooses the end of a prompt that `truncate_prompt_tokens` keeps."""

import pytest

from tests.spark.http.answers import last_prompt

LONG = "start" + "é" * 5000 + "end"
MESSAGES = [{"role": "user", "content": LONG}, {"role": "assistant", "content": "a"}, {"role": "user", "content": LONG}]
BODIES = {
    "chat/completions": {"messages": MESSAGES},
    "responses": {"input": MESSAGES},
    "messages": {"messages": MESSAGES, "max_tokens": 5},
}


@pytest.mark.parametrize(("side", "kept"), [("right", "sta"), ("left", "end"), (None, "end")])
@pytest.mark.parametrize("prompt", [LONG, list(b"start, end")], ids=["text", "ids"])
def test_a_completion_keeps_the_other_side(endpoint, prompt, side, kept):
    endpoint.complete(prompt=prompt, truncate_prompt_tokens=3, truncation_side=side, add_special_tokens=False)
    assert last_prompt(endpoint) == kept


@pytest.mark.parametrize("route", BODIES)
def test_a_chat_keeps_its_beginning(endpoint, route):
    endpoint.post(f"/v1/{route}", BODIES[route] | {"truncate_prompt_tokens": 11, "truncation_side": "right"})
    assert last_prompt(endpoint) == "<user>start"


def test_a_cut_to_fit_leaves_room_for_the_answer(endpoint):
    endpoint.complete(prompt=[98] + [97] * 999, truncate_prompt_tokens=-1, truncation_side="right", max_tokens=10)
    assert last_prompt(endpoint) == "b" + "a" * (endpoint.engine.max_context - 11)


def test_the_side_alone_allows_no_cut(endpoint):
    assert endpoint.complete(prompt=LONG, truncation_side="right").status_code == 400


def test_an_unknown_side_is_refused(endpoint):
    response = endpoint.complete(prompt=LONG, truncate_prompt_tokens=3, truncation_side="middle")
    assert response.status_code == 400
    assert "truncation_side" in response.text
