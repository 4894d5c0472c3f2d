"""The memory of answers, and what is looked up in it."""

import math
import random

import numpy as np
import pytest

from dspark import native
from dspark.drafters.answers.memory import GAP, START, AnswerMemory
from dspark.drafters.answers.recall import SUFFIX_TOKENS, AnswerInProgress, AnswerRecall
from dspark.drafters.kind import DraftChain, DraftOutput, DraftPolicy
from dspark.errors import UserError
from dspark_proto import Lane

pytestmark = pytest.mark.skipif(native.choice().library is None, reason="it needs the compiled library")
VOCAB = 500
IDS = np.arange(VOCAB, dtype=np.int32)
NEARLY_GREEDY, WARM = DraftPolicy(0.0, 1, Lane.GREEDY), DraftPolicy(1.0, 32, Lane.RATIO)


def answer_of(recall, tokens, scope=1):
    answer = recall.new_answer(scope)
    answer.begins_at(100)
    answer.record(100, tokens)
    return answer


def taught(*texts, **sizes):
    recall = AnswerRecall(AnswerMemory(**{"scopes": 2, "tokens": 4096} | sizes), VOCAB)
    for text in texts:
        recall.learn(answer_of(recall, text))
    return recall


def held(memory):
    return {scope: tokens.tolist() for scope, tokens in memory.contents()}


def test_the_longest_match_is_found_at_every_place_among_many_short_ones():
    dice = random.Random(0)
    for before in [*range(70), 1000]:
        noise = [[token for _ in range(count) for token in (dice.randrange(20, 99), 7, 8)] for count in (before, 200)]
        recall = taught([*noise[0][:before], 1, 2, 3, 4, 5, 6, 7, 9], noise[1][: dice.randrange(600)], tokens=8192)
        found = recall.path(answer_of(recall, [400, 1, 2, 3, 4, 5, 6, 7]), 1)
        assert 9 in found["tokens"][0], before


def test_a_path_follows_the_answers_and_is_the_surer_the_more_they_agree():
    text = list(range(10, 40))
    chances = []
    for others in ([text[:3] + text[:2:-1]] * 2, [], [text] * 5):
        recall = taught(*others, text)
        chances.append(recall.path(answer_of(recall, text[:3]), 1)["probability"][0])
    assert chances == sorted(set(chances))
    assert recall.path(answer_of(recall, text[:3]), 32)["likeliest"].tolist() == text[3:]
    assert not len(recall.path(answer_of(recall, text[:3], scope=2), 32))


def test_no_match_crosses_a_gap_and_no_token_outside_the_vocabulary_is_offered():
    recall = taught([1, 2, VOCAB, 3, -9, 4, 2**31 - 1])
    broken = answer_of(recall, [5, 6])
    broken.record(110, [7, 8])
    recall.learn(broken)
    assert [len(recall.path(answer_of(recall, [last]), 1)) for last in (2, 3, 4, VOCAB, 6, 5, 7)] == [0] * 5 + [1, 1]


@pytest.mark.parametrize("policy", [NEARLY_GREEDY, WARM], ids=["nearly_greedy", "sampled"])
def test_logits_are_mixed_by_the_rule_and_the_drafters_own_stay(policy):
    recall, logits = taught([1, 2, 3], [1, 2, 4], [9, 2, 3]), np.random.default_rng(0).normal(size=VOCAB).astype("f4")
    logits[4], answer, own = -np.inf, answer_of(recall, [1]), 1 / (1 + math.exp(-0.5))
    before = logits.copy()
    found = recall.path(answer, 2, nearly_greedy=policy.nearly_greedy)[1].copy()
    mixed = recall.mixed(answer, DraftChain(0, 4, policy, [1, 2]), DraftOutput(logits, 0.5), IDS)
    chances = own * np.exp(logits - logits.max())
    gains = chances[[3, 4]] * found["boosts"][:2] + found["masses"][:2]
    chances[[3, 4]] += gains
    assert found["tokens"][: found["count"]].tolist() == [3, 4]
    assert own * np.exp(mixed.logits - logits.max()) == pytest.approx(chances, rel=1e-4)
    assert 1 / (1 + math.exp(-mixed.confidence_logit)) == pytest.approx(chances.max() / (1 + gains.sum()), rel=1e-4)
    assert np.array_equal(logits, before)


def test_a_sure_token_without_a_logit_is_forced_and_faults_of_the_drafter_stay():
    recall, ids = taught(*[[1, 2, 3, 4, 5]] * 9), IDS[::2].copy()
    answer, chain, logits = (
        answer_of(recall, [1, 2, 3, 4]),
        DraftChain(0, 4, NEARLY_GREEDY, [4]),
        np.zeros(len(ids), "f4"),
    )
    forced = recall.mixed(answer, chain, DraftOutput(logits, None), ids)
    assert (forced.logits, forced.confidence_logit, forced.token) == (None, None, 5)
    assert math.isnan(recall.mixed(answer, chain, DraftOutput(logits, math.nan), ids).confidence_logit)
    logits[7] = np.nan
    assert np.isnan(recall.mixed(answer, chain, DraftOutput(logits, 0.0), ids).logits[7])


def test_an_answer_begins_behind_the_prompt_and_stays_small_whatever_it_is_told():
    answer = AnswerInProgress(1, max_tokens=40)
    answer.record(0, [1, 2, 3])
    answer.begins_at(3)
    answer.record(1, [2, 3, 4, 5])
    answer.begins_at(4)
    answer.record(4, [5, 6])
    answer.record(2**31 - 9, [7])
    assert answer.tokens.tolist() == [START, 4, 5, 6, GAP, 7]
    answer.record(2**31 - 8, range(1000))
    assert answer.tokens[40:].tolist() == list(range(1000 - SUFFIX_TOKENS, 1000))


def test_the_oldest_answers_and_the_longest_resting_scope_make_room():
    recall = taught(*([n] * 4 for n in range(6)), tokens=20)
    assert held(recall.memory) == {1: [token for n in range(2, 6) for token in (START, n, n, n, n)]}
    for scope in (2, 1, 3):
        recall.learn(answer_of(recall, [scope] * 99, scope))
    assert list(held(recall.memory)) == [1, 3]
    assert held(recall.memory)[3] == [START, 3, 3, 3, 3]
    assert not len(recall.path(answer_of(recall, [2], scope=3), 1)), "the row was that of scope 2"
    assert held(taught([1, 1], [2, 2], [3, 3], max_answers=2).memory) == {1: [START, 2, 2, START, 3, 3]}


def test_without_the_library_it_is_refused():
    with native.using(native.LibraryChoice(None, "no compiler")), pytest.raises(UserError, match="no compiler"):
        taught()
