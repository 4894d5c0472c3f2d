"""Scored prompts hit the prefix cache. The target checks every KV entry that it reads, and counts its rows."""

import random
import tracemalloc

import pytest

from dspark.sampling.logprobs import TokenLogprob
from dspark_spark.engine.cache.index import CachedText
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.cache.score_cache import ScoreCache
from tests.support.cache_server import Server, words

pytestmark = pytest.mark.on_packed
SCORE = {"max_tokens": 1, "prompt_logprobs": 1}


def read_scores(reader):
    return [entry for delta in reader.deltas for entry in delta.prompt_logprobs]


def compute_cold(prompt, **params):
    return read_scores(Server(rollback=None, enable_prefix_caching=False).answer(prompt, **params))


def make_evaluation(question_count):
    """Return the prompts of questions that share their examples. Each has four choices of one token."""
    examples = words(300)
    questions = [[10 + number, *words(60)] for number in range(question_count)]
    return [[*examples, *question, choice] for question in questions for choice in range(5, 9)]


@pytest.mark.parametrize("slots", [1, 4])
def test_an_evaluation_computes_one_token_again_for_each_prompt(slots):
    server = Server(slots, rollback=None)
    prompts = make_evaluation(3)
    hits = [server.cached(prompt, **SCORE) for prompt in prompts]
    assert hits == [0, 360, 360, 360, 299, 360, 360, 360, 299, 360, 360, 360]


def test_prompts_that_arrive_together_share_their_prefill():
    server = Server(4, rollback=None)
    prompts = make_evaluation(3)
    readers = [server.ask(prompt, **SCORE) for prompt in prompts]
    server.finish(*readers)
    distinct_tokens = 300 + 3 * (61 + 4)
    assert server.inner.rows == distinct_tokens + len(prompts) - 1


@pytest.mark.parametrize(
    ("target", "hit"), [({"rollback": 24}, 352), ({"rollback": None, "cuts_anywhere": False}, 256)]
)
def test_other_targets_hit_where_they_can_cut(target, hit):
    server = Server(**target)
    assert [server.cached(prompt, **SCORE) for prompt in make_evaluation(1)] == [0, hit, hit, hit]


def test_a_hit_needs_logprobs_of_the_same_salt_with_enough_top_tokens():
    server, prompt = Server(rollback=None), words(100)
    server.answer(prompt)
    assert [server.cached(prompt, max_tokens=1, prompt_logprobs=top) for top in (1, 3, 0, 3)] == [0, 0, 99, 99]
    assert server.cached(prompt, cache_salt="other", **SCORE) == 0


def test_without_a_ram_tier_no_logprobs_are_kept():
    server, prompt = Server(rollback=None, memory=0), words(100)
    assert [server.cached(prompt, **SCORE) for _ in range(2)] == [0, 0]


def test_a_scored_prompt_hits_the_disk_tier(tmp_path):
    prompt = words(300)
    earlier = Server(1, rollback=None, files=PrefixFiles(tmp_path, 1 << 30, "weights"))
    earlier.answer(prompt)
    earlier.engine.stop()
    server = Server(1, rollback=None, files=PrefixFiles(tmp_path, 1 << 30, "weights"))
    try:
        cold = read_scores(server.answer(prompt, **SCORE))
        server.answer(words(40))
        ram_tier = server.engine.core.cache.ram_tier
        for text in list(ram_tier.buffers):
            ram_tier.remove(text)
        reader = server.answer(prompt, **SCORE)
    finally:
        server.engine.stop()
    assert (reader.last.cached_tokens, read_scores(reader)) == (288, cold)


@pytest.mark.parametrize("rollback", [None, 24])
@pytest.mark.parametrize(("memory", "kv_cache_tokens"), [(1 << 20, None), (200_000, 300), (3000, None)])
def test_random_traffic_gets_the_logprobs_of_a_cold_computation(rollback, memory, kv_cache_tokens):
    server = Server(3, memory, rollback, context=200, kv_cache_tokens=kv_cache_tokens, max_num_batched_tokens=32)
    dice = random.Random(memory)
    stems = [words(150) for _ in range(3)]
    asked = []
    for number in range(120):
        prompt = dice.choice(stems)[: dice.choice([20, 32, 33, 90, 150])] + dice.choices([5, 6], k=dice.randrange(4))
        params = {"max_tokens": dice.choice([0, 1, 1, 9]), "prompt_logprobs": dice.choice([None, 0, 1, 1, 2])}
        asked.append((params, server.ask(prompt, name=str(number), priority=dice.randrange(3), **params)))
        server.engine.cancel(str(dice.randrange(400)))
        server.turns(dice.randrange(1, 6))
        assert server.engine.core.cache.counts().saved_bytes <= memory
    server.finish(*(reader for _, reader in asked))
    for params, reader in asked:
        if reader.finish != "abort":
            assert read_scores(reader) == compute_cold(reader.prompt, **params)
    hits = sum(reader.last.cached_tokens for params, reader in asked if params["prompt_logprobs"] is not None)
    assert hits > 500 or memory == 3000


def test_the_counted_bytes_cover_the_memory_that_the_logprobs_take():
    text = CachedText(list(range(20_000)), 20_000)
    logprobs = [TokenLogprob(token, -0.5, 1, ((7, -0.25),)) for token in text.tokens[1:]]
    scores = ScoreCache(2_000_000)
    tracemalloc.start()
    for start in range(0, len(logprobs), 64):
        scores.store(text, 1 + start, logprobs[start : start + 64])
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 1_000_000 < taken_bytes <= scores.used_bytes <= 2_000_000
