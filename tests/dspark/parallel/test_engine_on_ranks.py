"""An engine over a group makes the tokens of an engine alone."""

from contextlib import contextmanager
from copy import replace
from unittest.mock import patch

import pytest

from dspark.errors import GroupBrokenError
from dspark.parallel.heartbeats import STOPPED
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_spark.chat.reasoning import MarkerReasoningParser, MarkerState, Phase, RequestReasoning
from dspark_spark.chat.reasoning_budget import make_reasoning_budget
from dspark_spark.ranks import group_target, rank
from dspark_spark.ranks.rank import TensorParallelRank
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN, PENALTIES, XTC
from tests.dspark.parallel.threads import last_to_finish, leading
from tests.support.rig import build_rig, load_parts, plain_settings

pytestmark = pytest.mark.system

REQUESTS = [
    {},
    {"temperature": 0.3},
    {"temperature": 0.1, "top_k": 20, "top_p": 0.9, "min_p": 0.01},
    {"temperature": 0.05, "top_p": 0.6, "lane": "match"},
    PENALTIES,
    {"temperature": 0.2, **PENALTIES},
    {"temperature": 0.2, "grammar": ODD_THEN_EVEN},
    {"temperature": 1.0, "allowed_token_ids": (240, 241), "speculate": False},
]


@pytest.fixture(scope="module")
def parts(tiny_pair):
    return load_parts(tiny_pair.target, tiny_pair.drafter)


@contextmanager
def on_ranks(pair, parts, size=2, sampler="vocabulary"):
    source = open_target(str(pair.target))

    def load(positions, share):
        return load_for_serving(source, device="cpu", dtype="fp32", max_positions=positions, share=share)[0]

    with leading(size, lambda group: group_target.follow(group, source.config, sampler, load)) as group:
        yield replace(parts, model=group_target.lead(group, source.config, sampler, load, 512))


def answers(parts, requests):
    rig = build_rig(parts, deadline_ms=600_000)
    readers = [rig.ask(range(n, 250, 6), seed=n, max_tokens=16, **fields) for n, fields in enumerate(requests)]
    rig.finish(*readers)
    return [(reader.ids, reader.last.error, reader.last.refused, reader.last.stats) for reader in readers]


@pytest.mark.expensive_except("2-vocabulary-block")
@pytest.mark.parametrize(
    ("size", "sampler", "method"),
    [(2, "vocabulary", "block"), (3, "vocabulary", "standard"), (2, "requests", "block"), (2, "replicated", "block")],
)
def test_same_tokens_and_acceptance_without_moving_a_row(tiny_pair, parts, size, sampler, method):
    parts = replace(parts, drafter=replace(parts.drafter, rejection_sample_method=method))
    wanted = answers(parts, REQUESTS)
    assert all(len(ids) == 16 for ids, *_ in wanted)
    assert 0 < wanted[1][3].accepted < wanted[1][3].verified
    with on_ranks(tiny_pair, parts, size, sampler) as split, patch.object(TensorParallelRank, "fetch", None):
        assert answers(split, REQUESTS) == wanted


@pytest.mark.parametrize("sampler", ["vocabulary", "requests"])
def test_a_request_with_nothing_left_fails_alone_as_on_one_rank(tiny_pair, parts, sampler):
    dead_end = {"allowed_token_ids": (200,), "bad_words": ((200, 200, 200),)}
    requests = [dead_end, {"temperature": 1.0, **dead_end}, {}]
    wanted = answers(parts, requests)
    assert [refused for _, _, refused, _ in wanted] == [True, True, False]
    with on_ranks(tiny_pair, parts, sampler=sampler) as split:
        assert answers(split, requests) == wanted


def test_a_thought_ends_at_its_budget_as_on_one_rank_without_drafts(tiny_pair, parts):
    budget = {
        "token_forcer": make_reasoning_budget(
            RequestReasoning(MarkerReasoningParser(parts.tokenizer), MarkerState(Phase.REASONING)), 4, False
        )
    }
    requests = [budget, {"temperature": 0.3, "lane": "match", **budget}]
    wanted = [ids for ids, *_ in answers(parts, [{"speculate": False, **fields} for fields in requests])]
    assert [parts.tokenizer.decode(ids[4:13]) for ids in wanted] == ["\n</think>"] * 2
    with on_ranks(tiny_pair, parts) as split, patch.object(TensorParallelRank, "fetch", None):
        assert [ids for ids, *_ in answers(split, requests)] == wanted


@pytest.mark.parametrize("sampler", ["vocabulary", "requests"])
def test_logprobs_prefix_cache_and_preemption(tiny_pair, parts, sampler):
    def story(parts):
        settings = plain_settings(2, 160, 16, enable_prefix_caching=True, kv_cache_tokens=160)
        rig = build_rig(parts, settings=settings, deadline_ms=600_000)
        readers = [rig.ask(range(50), logprobs=2, prompt_logprobs=1, max_tokens=40)]
        rig.turns(5)
        readers.append(rig.ask([*range(40), 7], logprobs=2))  # the first one runs, so its rows are copied
        rig.turns(2)
        readers.append(rig.ask(range(100, 220), priority=-1, max_tokens=4))
        rig.finish(*readers)
        assert readers[1].last.cached_tokens == 32
        assert rig.total("num_preemptions_total") > 0
        scores = [e.logprob for r in readers for delta in r.deltas for e in (*delta.prompt_logprobs, *delta.logprobs)]
        return [reader.ids for reader in readers], scores

    ids, scores = story(parts)
    with on_ranks(tiny_pair, parts, sampler=sampler) as split:
        assert story(split) == (ids, pytest.approx(scores, abs=1e-4))


def test_each_rank_saves_its_share_of_a_prefix_and_drops_it(tiny_pair, parts):
    with on_ranks(tiny_pair, parts) as split:
        settings = plain_settings(1, 160, 16, enable_prefix_caching=True, prefix_cache_gib=0.01)
        rig = build_rig(split, settings=settings, deadline_ms=600_000)
        readers = [rig.answer(range(first, first + 40), logprobs=2, max_tokens=3) for first in (0, 100) * 3]
    assert [reader.last.cached_tokens for reader in readers] == [0, 0, 32, 32, 32, 32]
    scores = [[entry for delta in reader.deltas for entry in delta.logprobs] for reader in readers]
    assert scores == scores[:2] * 3
    assert len(split.model._rank.saved) == 2  # of five, and the last but one goes with the next save
    assert rig.total("prefix_cache_saved_bytes") >= 32 * parts.model.description.position_bytes


def test_a_rank_that_still_computes_when_rank_0_stops_has_not_failed(tiny_pair, parts, monkeypatch):
    monkeypatch.setattr(
        TensorParallelRank, "forward", last_to_finish(TensorParallelRank.forward, lambda rank: rank.group)
    )
    with on_ranks(tiny_pair, parts) as split:
        heartbeats = split.model._rank.group.heartbeats
    assert heartbeats.reason == STOPPED


def test_a_token_outside_the_vocabulary_ends_the_group(tiny_pair, parts, monkeypatch):
    monkeypatch.setattr(rank._LocalLogits, "find_peaks", lambda self: [(0, 10**6, 1.0)])
    with pytest.raises(GroupBrokenError, match="outside the vocabulary"), on_ranks(tiny_pair, parts):
        pass


def test_the_samplers_of_llama_cpp_give_the_text_of_one_rank_without_drafts(tiny_pair, parts):
    requests = [DRY, *(fields | {"lane": "match"} for fields in (DRY | {"temperature": 0.5}, XTC, DRY | XTC))]
    wanted = answers(parts, [fields | {"speculate": False} for fields in requests])
    with on_ranks(tiny_pair, parts) as split:
        found = answers(split, requests)
    assert [ids for ids, *_ in found] == [ids for ids, *_ in wanted]
    assert all(len(ids) == 16 and stats.verified for ids, _, _, stats in found)


def test_the_ban_after_an_unclosed_thought_begins_as_on_one_rank(tiny_pair, parts):
    parser = MarkerReasoningParser(parts.tokenizer)
    [(free, *_)] = answers(parts, [{"speculate": False}])
    parser.eos_ids = free[3:4]
    asked = {"token_forcer": make_reasoning_budget(RequestReasoning(parser, MarkerState(Phase.REASONING)), None, False)}
    [(wanted, *_)] = answers(parts, [{"speculate": False, **asked}])
    assert "\n</think>" in parts.tokenizer.decode(wanted)
    with on_ranks(tiny_pair, parts) as split:
        assert [ids for ids, *_ in answers(split, [asked])] == [wanted]
