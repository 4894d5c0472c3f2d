"""The planner before a target with experts, whose first rows are expensive and whose later ones are cheap."""

import random
from itertools import accumulate

import pytest

from dspark.bench.text_scoring import OWN_TEXT
from dspark.sampling.stopping_rules import EarlyStop, StepLoad
from dspark.training.held_out import PREDICTIONS
from dspark_spark.engine.pacing.pass_times import MAX_PROFILED_TOKENS
from tests.spark.engine.expert_target import STEP_S, Served


@pytest.fixture(params=[32, 128], ids="{} experts".format)
def served(request, monkeypatch):
    return Served(request.param, monkeypatch)


def chats(served):
    """Prose that often repeats a few of its words, as an answer does, and then goes on differently."""
    text, rng, found = served.words.encode(OWN_TEXT.read_text("utf-8")), random.Random(0), []
    for first in range(0, 600, 150):
        whole = text[first : first + 30]
        for at in range(first + 30, first + 150, 10):
            start = rng.randrange(len(whole) - 8)
            whole += whole[start : start + rng.choice((2, 2, 3, 3, 4, 5, 7))] + text[at : at + 10]
        found.append((whole[:20], whole[20:]))
    return found


def edits(served):
    """The answer is the prompt's file, with one token in thirty changed."""
    found = []
    for prompt, file in list(PREDICTIONS.items())[:4]:
        answer = served.words.encode(file)
        answer[15::30] = range(5000, 5000 + len(answer[15::30]))
        found.append((served.words.encode(prompt), answer))
    return found


def test_the_profile_finds_what_rows_of_real_text_cost(served):
    text, curve = served.words.encode(OWN_TEXT.read_text("utf-8")), served.engine.planner.curve(1)
    for rows in (1, 2, 4, 8, MAX_PROFILED_TOKENS):
        passes = [served.target.seconds([(0, token) for token in text[at : at + rows]]) for at in range(50)]
        assert curve.seconds(rows) == pytest.approx(sum(passes) / len(passes), rel=0.15)
    assert served.engine.planner.is_verification_expensive(1)


def test_a_slow_target_starts_after_one_pass_of_each_size(served):
    passes, seconds = served.at_start
    assert passes == [16, 12, 8, 6, 4, 3, 2, 1]
    assert seconds < 30 * STEP_S


@pytest.mark.parametrize("at_once", [1, 4])
def test_copies_lose_nothing_on_chat_and_gain_on_edits(served, at_once):
    assert served.speedup(chats(served), at_once) >= 0.98
    assert served.speedup(edits(served), at_once) >= (1.8 if served.target.experts == 32 else 1.3)


def test_rows_of_other_requests_do_not_move_the_times_of_one(served):
    planner, before = served.engine.planner, served.engine.planner.curve(1)
    seconds = served.seconds([(prompt[:1], answer[:100]) for prompt, answer in chats(served)[:4]], False)
    assert planner.curve(4).seconds(4) == pytest.approx(seconds / 100, rel=0.03)
    assert planner.curve(1).seconds(4) == pytest.approx(before.seconds(4))


@pytest.mark.parametrize("confidence", [0.3, 0.5, 0.7, 0.8, 0.9, 0.95])
def test_the_early_stop_comes_near_the_best_depth_though_it_cannot_look_past_an_expensive_row(served, confidence):
    curve = served.engine.planner.curve(1)
    speeds = [
        tokens / curve.seconds(rows) for rows, tokens in enumerate(accumulate(confidence**n for n in range(8)), 1)
    ]
    assert speeds[EarlyStop(curve).depth([confidence] * 7, StepLoad(1, 1))] >= max(speeds[0], 0.9 * max(speeds))
