"""Drafts that the verifier copies from a request's own text and from its prediction."""

import random
from copy import replace
from unittest.mock import Mock

import pytest

from dspark import native
from dspark.drafters.answers.memory import AnswerMemory
from dspark.drafters.answers.recall import AnswerRecall
from dspark.models.segments import Segment
from dspark.sampling.stopping_rules import StepCurve
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.pacing.backoff import UNTIMED_STEPS
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.engine.prompt_lookup import proposer as copiers
from dspark_spark.engine.prompt_lookup.choice import NoLookupBaseline, choose_depths_by_gain
from dspark_spark.engine.prompt_lookup.matches import TRUSTED_MATCH_TOKENS, SuffixAutomaton
from dspark_spark.engine.prompt_lookup.proposer import RETRY_ROUNDS, LookupDrafts, LookupProposer, PredictionCursor
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import LookupCounts, RoundRecord, ServerMetrics
from tests.support.rig import LENGTH, Rig, build_rig, plain_settings

PROMPT = [3, 14, 15, 92, 65, 35]
FILE = random.Random(1).sample(range(100, 1000), 200)


def longest_earlier(text, source):
    """Find by brute force the length of the longest suffix of `text` that occurs in `source`."""
    runs = (
        n for n in range(1, len(text) + 1) for end in range(n, len(source) + 1) if source[end - n : end] == text[-n:]
    )
    return max(runs, default=0)


@pytest.mark.parametrize("letters", [1, 2, 3, 8])
def test_the_match_is_the_longest_and_stands_where_it_is_said_to(letters):
    rng = random.Random(letters)
    for _ in range(8):
        source, other = ([rng.randrange(letters + more) for _ in range(40)] for more in (0, 1))
        index, state, length = SuffixAutomaton(), 0, 0
        for count, token in enumerate(source, start=1):
            end, matched = index.append(token)
            assert matched == longest_earlier(source[:count], source[: count - 1])
            assert end < count
            assert source[end - matched : end] == source[count - matched : count]
        for count, token in enumerate(other, start=1):
            state, length, end = index.follow(state, length, token)
            assert length == longest_earlier(other[:count], source)
            assert source[end - length : end] == other[count - length : count]


@pytest.mark.parametrize("text", [[7] * 20_000, [1, 2] * 10_000, [n.bit_count() % 2 for n in range(20_000)]])
def test_memory_grows_no_faster_than_the_text(text):
    index = SuffixAutomaton()
    for token in text:
        index.append(token)
    assert len(index._transitions) <= 2 * len(text)
    assert sum(map(len, index._transitions)) <= 3 * len(text)


def offered(prompt, answer, predicted=(), **settings):
    """The drafts that are offered before each token of the answer, and the prediction."""
    text, offers = list(prompt), []
    prediction = PredictionCursor(tuple(predicted), text, len(text)) if predicted else None
    copier = LookupProposer(PromptLookupSettings(**settings), text, len(text), prediction)
    for token in answer:
        offer = copier.offer(32)
        offers.append(list(offer.tokens) if offer else [])
        text.append(token)
    return offers, prediction


EDITS = {
    "replaced": [*FILE[:80], 1, 2, *FILE[83:]],
    "inserted": [*FILE[:80], 1, 2, 3, 4, *FILE[80:]],
    "deleted": [*FILE[:80], *FILE[110:]],
    "moved": [*FILE[120:], *FILE[:120]],
    "fenced": [1, 2, 3, *FILE],
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("source", ["prediction", "prompt"])
def test_a_copy_finds_its_place_again_after_a_difference(source, edit):
    answer = EDITS[edit]
    offers, _ = (
        offered([5], answer, FILE, searches_request_text=False)
        if source == "prediction"
        else offered([*FILE, 5], answer)
    )
    missed = [token for token, offer in zip(answer, offers, strict=True) if offer[:1] != [token] and token in FILE]
    assert len(missed) <= (2 if source == "prediction" else 4)
    assert offers[20] == answer[20:52]


def test_of_equal_matches_the_one_near_the_break_wins():
    line = [11, 12, 13]
    source = [*line, 50, *FILE[:40], *line, 51, *FILE[40:60], *FILE[60:180], *line, 52]
    offers, _ = offered([5], [*FILE[:39], 1, 11, 12, 13], source, searches_request_text=False)
    assert offers[-1][:2] == [13, 51]


@pytest.mark.parametrize(
    ("answer", "counts"),
    [
        (FILE, (200, 0)),
        (FILE[:2], (2, 198)),
        (EDITS["replaced"], (197, 3)),
        (EDITS["fenced"], (200, 0)),
        ([1, 2], (0, 200)),
        (FILE[:50] * 3, (50, 150)),
    ],
)
def test_a_prediction_counts_its_tokens_that_appeared(answer, counts):
    assert offered([5], answer, FILE)[1].counts() == counts


def test_the_end_of_an_answer_does_not_index_the_rest_of_a_long_prediction():
    predicted = FILE * 500
    prediction = PredictionCursor(predicted, [5, *FILE[:4]], 1)
    assert prediction.counts() == (4, len(predicted) - 4)
    assert prediction._index.length == copiers.MAX_INDEXED_TOKENS


def test_a_long_prediction_is_counted_without_drafts_too(packed, monkeypatch):
    monkeypatch.setattr(copiers, "MAX_INDEXED_TOKENS", 8)
    rig = copying(packed)
    ids = rig.answer(PROMPT, speculate=False, max_tokens=20).ids
    unused_id = min(set(range(256)) - set(ids))
    reader = rig.answer(PROMPT, speculate=False, max_tokens=20, prediction=(unused_id,) * 40 + tuple(ids))
    assert reader.last.stats.predicted == (20, 40)


def test_a_loop_goes_on_with_itself():
    assert offered([9, 1, 2, 3, 1, 2], [3], depth=7)[0] == [[3, 1, 2, 3, 1, 2, 3]]


def test_the_fields_of_the_config_bound_match_and_depth():
    prompt = [*FILE, *FILE[10:14]]
    assert offered(prompt, [0], min_match_tokens=4, depth=5)[0] == [FILE[14:19]]
    assert offered(prompt, [0], min_match_tokens=5)[0] == [[]]
    assert offered(prompt, [0], drafts_per_token=0.5)[0] == [FILE[14:16]]
    assert offered(prompt, [0], searches_request_text=False)[0] == [[]]
    chances = [
        list(
            LookupProposer(PromptLookupSettings(max_match_tokens=n), prompt, len(prompt), None).offer(32).probabilities
        )
        for n in (4, 32)
    ]
    assert len(set(chances[0])) == 1 < len(set(chances[1]))


def test_chances_follow_how_copies_have_fared_in_this_request():
    def chance(following):
        text = [1, 2, 3]
        copier = LookupProposer(PromptLookupSettings(), text, 3, None)
        for number in range(30):
            pair = 100 + 2 * number, 101 + 2 * number
            text += [*pair, 3000 + number, 1000 + number, *pair, following + number, 2000 + number]
        text += [1, 2]
        return next(copier.offer(1).probabilities)

    assert chance(3000) > 0.7 > 0.15 > chance(4000)


@pytest.mark.parametrize("seed", range(4))
def test_a_long_match_is_told_without_the_search_and_for_some_rounds_after_it(seed):
    rng, text, since, seen = random.Random(seed), [0], RETRY_ROUNDS + 1, set()
    copier = LookupProposer(PromptLookupSettings(), text, 1, None)
    for _ in range(40):
        text += rng.choices(range(3), k=rng.randint(1, 6))
        since = 0 if longest_earlier(text[-TRUSTED_MATCH_TOKENS:], text[:-1]) == TRUSTED_MATCH_TOKENS else since + 1
        assert copier.may_have_long_match() == (since <= RETRY_ROUNDS)
        seen.add(since <= RETRY_ROUNDS)
    assert seen == {False, True}


def test_a_long_text_is_hashed_by_parts(monkeypatch):
    monkeypatch.setattr(copiers, "MAX_HASHED_TOKENS", 90)
    copier = LookupProposer(PromptLookupSettings(), [*FILE, *FILE[-15:-9]], 206, None)
    assert [copier.may_have_long_match() for _ in range(3)] == [False, False, True]


def test_a_long_text_is_taken_in_by_parts(monkeypatch):
    monkeypatch.setattr(copiers, "MAX_INDEXED_TOKENS", 90)
    copier = LookupProposer(PromptLookupSettings(), [*FILE, *FILE[:9]], 209, None)
    assert [bool(copier.offer(4)) for _ in range(3)] == [False, False, True]


def plan(row_s, depth=0, expected=0.0, draft_s=0.0):
    curve = StepCurve({1: 1.0, 65: 1 + 64 * row_s})
    seconds = curve.seconds(1 + depth) + draft_s
    return NoLookupBaseline(curve, 1 + depth, 1 + expected, seconds, {0: (depth, expected)} if depth else {}, draft_s)


def depth(chance, *planned):
    return choose_depths_by_gain({0: LookupDrafts(range(32), iter([chance] * 32))}, plan(*planned)).get(0, 0)


def test_a_copy_is_as_deep_as_its_chances_and_the_cost_of_rows_justify():
    assert depth(0.99, 0.01) == 32
    assert 32 > depth(0.9, 0.01) > depth(0.9, 0.2) > depth(0.5, 0.2) > 0
    assert depth(0.9, 1.0) == depth(0.1, 0.0) == 0


def test_the_worker_keeps_the_rounds_in_which_it_promises_more():
    assert depth(0.5, 0.05, 4, 2.5, 0.3) == 0 < depth(0.5, 0.05)
    assert depth(0.95, 0.05, 4, 2.5, 0.3) > 4
    assert depth(0.5, 0.05, 4, 0.5, 0.3) > 0


@pytest.mark.parametrize(
    ("requests", "offers", "chance", "taken"), [(1, 1, 0.2, 1), (4, 1, 0.4, 0), (4, 4, 0.4, 4), (4, 1, 0.9, 1)]
)
def test_copies_for_several_requests_must_gain_more_than_a_trace(requests, offers, chance, taken):
    planned = DepthPlanner(4, 64, lambda rows: 1 + rows / 14).estimate_without_lookup({}, requests)
    assert (
        len(choose_depths_by_gain({slot: LookupDrafts([1], iter([chance])) for slot in range(offers)}, planned))
        == taken
    )


# -- in the engine ---------------------------------------------------------------------------------------------


def copying(parts, copies=None, **settings):
    """An engine without a link."""
    core = Engine(
        parts.model,
        parts.tokenizer,
        plain_settings(4, LENGTH, 32, **settings),
        lookup_settings=copies or PromptLookupSettings(),
    )
    return Rig(parts, EngineRunner(core, ServerMetrics(4)), None)


@pytest.mark.parametrize("params", [{}, {"temperature": 0.05, "seed": 3, "lane": "match"}], ids=["greedy", "seeded"])
@pytest.mark.parametrize("groups", [1, 2])
def test_copies_do_not_change_the_text(packed, params, groups):
    rig, few = copying(packed, request_groups=groups), {"allowed_token_ids": (4, 5, 6), "max_tokens": 90}
    alone = rig.answer(PROMPT, speculate=False, **few, **params)
    edited = (*alone.ids[:30], 9, 9, *alone.ids[35:])
    readers = [rig.ask(PROMPT, **few, **params), rig.ask(PROMPT, prediction=edited, **few, **params)]
    rig.finish(*readers)
    for reader in readers:
        assert reader.ids == alone.ids
        assert reader.last.stats.accepted > 0
    assert readers[1].last.stats.accepted < readers[1].last.stats.verified
    assert (alone.last.stats.lane, alone.last.stats.drafted) == ("none", 0)
    assert rig.total("spec_decode_num_copied_tokens_total") == rig.total("spec_decode_num_draft_tokens_total")
    rig.check_books()


def test_nothing_of_one_request_drafts_for_another(packed):
    rig = copying(packed, enable_prefix_caching=True)
    first, second = (rig.answer(PROMPT, max_tokens=60) for _ in range(2))
    assert first.last.stats == second.last.stats


def test_a_copy_ends_with_the_budget_and_the_context(packed):
    rig = copying(packed)
    for prompt, length in ((PROMPT, 11), ([n % 200 for n in range(LENGTH - 9)], 9)):
        alone = rig.answer(prompt, speculate=False, max_tokens=length)
        reader = rig.answer(
            prompt, max_tokens=length + 100 if length == 9 else length, prediction=(*alone.ids, 1, 2, 3)
        )
        assert (reader.ids, reader.finish, reader.last.stats.predicted) == (alone.ids, "length", (length, 3))
        assert reader.last.stats.accepted > 2


def test_a_prediction_outside_the_vocabulary_fails_its_request_alone(packed):
    rig = copying(packed)
    bad, good = rig.ask(PROMPT, prediction=(1, 288)), rig.ask(PROMPT)
    rig.finish(bad, good)
    assert (bad.finish, good.finish) == ("error", "length")


def test_a_prediction_takes_rounds_from_a_drafter_that_reads_taps_and_gives_them_back(packed):
    rig = build_rig(packed, copies=replace(PromptLookupSettings(), searches_request_text=False))
    alone = rig.answer(PROMPT, speculate=False, max_tokens=90)
    reader = rig.answer(PROMPT, max_tokens=90, prediction=tuple(alone.ids[:50]))
    assert reader.ids == alone.ids
    copied = tuple(rig.total(f"spec_decode_num_{which}copied_tokens_total") for which in ("", "accepted_"))
    assert reader.last.stats.copied == copied
    assert 25 < copied[1] <= copied[0] < reader.last.stats.verified
    assert rig.wire.worker.counters.rounds > 3
    assert (rig.labelled("proposal_discards_total"), rig.labelled("wire_drops_total")) == ({}, {})
    rig.check_idle()


def test_accepted_copies_do_not_hide_a_drafter_that_is_never_right():
    metrics = ServerMetrics(4)
    for _ in range(70):
        metrics.record_round(
            RoundRecord(verified_drafts=2, accepted_per_position=(1,), lookups=LookupCounts(1, 1, 1, 1))
        )
    assert "zero_acceptance" in metrics.alarms.raised


def paused_rig(packed, monkeypatch, row_s=0.0):
    """A rig with adaptive depth, a switch for its worker's drafts, and a count of the looks for copies."""
    drafts, looks = Mock(return_value=False), []
    begin, offer = DepthPlanner.begin_step, LookupProposer.offer

    def begin_or_rest(self, decoding, lanes):
        begin(self, decoding, lanes)
        self._load.account.pause_steps_left = int(not drafts())
        return drafts()

    monkeypatch.setattr(DepthPlanner, "begin_step", begin_or_rest)
    monkeypatch.setattr(DepthPlanner, "record_timing", lambda _self, _turn: None)  # this machine's times decide nothing
    monkeypatch.setattr(LookupProposer, "offer", lambda self, limit: looks.append(1) or offer(self, limit))
    settings = plain_settings(4, LENGTH, 32, adaptive_depth=True)
    copies = replace(PromptLookupSettings(), searches_request_text=False)
    return (
        build_rig(packed, settings=settings, copies=copies, pass_seconds=lambda rows: 0.01 + row_s * (rows - 1)),
        drafts,
        looks,
    )


@pytest.mark.parametrize(("row_s", "wanted_looks"), [(0.001, 60), (0.004, 10)])
def test_a_rest_looks_for_copies_rarely_where_rows_are_expensive(packed, monkeypatch, row_s, wanted_looks):
    rig, _, looks = paused_rig(packed, monkeypatch, row_s)
    alone = rig.answer(PROMPT, speculate=False, max_tokens=61)
    unused = next(token for token in range(100, 200) if token not in alone.ids)
    assert rig.answer(PROMPT, max_tokens=61, prediction=(unused,)).ids == alone.ids
    assert len(looks) == pytest.approx(wanted_looks, abs=2)
    reader = rig.answer(PROMPT, max_tokens=61, prediction=tuple(alone.ids))
    assert reader.ids == alone.ids
    assert reader.last.stats.target_only_steps <= UNTIMED_STEPS + 1


@pytest.mark.parametrize("rest", range(2, 2 * UNTIMED_STEPS + 4))
def test_a_rest_of_any_length_loses_no_taps(packed, monkeypatch, rest):
    rig, drafts, _ = paused_rig(packed, monkeypatch)
    rig.ask(PROMPT, max_tokens=rest + 1)  # ends with taps put aside, which the next request in its slot must not get
    rig.turns(rest + 2)
    rig.ask(PROMPT[::-1], max_tokens=60)
    rig.turns(rest)
    drafts.return_value = True
    rig.turns(1)
    (sequence,) = rig.engine.core.scheduler.sequences()
    model, known = packed.model, sequence.tokens[:-1]
    layers = rig.engine.core.drafter.config.target_layer_ids
    wanted = model.forward(model.new_cache(1, LENGTH), [Segment(0, 0, known)], tap_layers=layers).taps
    assert sequence.counters.drafted > 0
    assert rig.labelled("proposal_discards_total") == {}
    assert bytes(sequence.lease.raw_taps(0)) == wanted.tobytes()


@pytest.mark.skipif(native.choice().library is None, reason="it needs the compiled library")
def test_a_short_copy_from_earlier_answers_is_worth_expensive_rows_and_a_long_one_a_workers_round():
    recall = AnswerRecall(AnswerMemory(scopes=1, tokens=1024), 999)

    def copier(*answer):
        made = LookupProposer(PromptLookupSettings(), [900, *answer], 1, None)
        made.recall_from(recall, 1)
        return made

    for ending in range(8):
        copier(1, 2, 3, 4, 100 + ending, *range(10, 30)).finish()
    short, long, unknown = copier(1, 2), copier(1, 2, 3, 4, 5, *range(10, 16)), copier(1, 2, 500)
    assert [
        (one.may_have_long_match(), one.may_have_long_match(has_worker=True)) for one in (short, long, unknown)
    ] == [
        (True, False),
        (True, True),
        (False, False),
    ]
    assert (short.offer(2).tokens, long.offer(5).tokens, unknown.offer(5)) == ([3, 4], [16, 17, 18, 19, 20], None)
    assert copier(*range(40, 60), *range(40, 58), 10).offer(1).tokens == [11]
    assert copier(*range(40, 60), 10, 77, *range(40, 60), 10).offer(1).tokens == [77], "its own text is surer"
