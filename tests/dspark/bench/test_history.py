"""The cases of `dspark bench spec` whose prompts continue a long chat."""

import json

import pytest

from dspark.bench import speculation
from dspark.bench.cases import named_case
from dspark.bench.history import history, question_about
from dspark.errors import UserError

pytestmark = pytest.mark.system


def words(messages):
    return sum(len(message["content"].split()) for message in messages)


def test_a_history_has_its_length_and_continues_a_shorter_one():
    short, long = history(700, words), history(3000, words)
    assert 700 <= words(short) < 710
    assert long[: len(short) - 1] == short[:-1]
    assert history(0, words) == []
    assert len({question_about(long, number, 12) for number in range(24)}) == 12
    with pytest.raises(UserError, match="give at most"):
        history(10**6, words)


def test_what_cannot_be_measured_is_refused():
    with pytest.raises(UserError, match="about_TOKENS"):
        named_case("about_0")


@pytest.mark.expensive
def test_a_drafter_with_a_window_gets_fewer_bytes(packed_pair):
    config = json.dumps({**json.loads(packed_pair.speculative()), "draft_reach": 128})
    cases = [named_case(name) for name in ("behind_1500", "about_1500", "behind_0")]
    arguments = {"arguments": ["--fixed-depth"], "local_arguments": ["--threads", "1"], "whole_text": True}
    options = speculation.BenchOptions(str(packed_pair.target), config, 2, 12, "people", cases, **arguments)
    result = speculation.run(options, lambda line: None)
    arms = result["arms"]["behind_1500"]
    assert 0 < 4 * arms["speculative"]["sent_bytes"] < arms["whole text"]["sent_bytes"]
    assert (result["greedy_texts_compared"], result["text_differences"]) == (12, [])
