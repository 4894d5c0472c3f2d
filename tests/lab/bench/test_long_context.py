"""`dspark bench long-context`: its prompts, its arithmetic, and a short run against a mock of llama-server."""

import json
from dataclasses import replace

import pytest

from dspark.errors import UserError
from dspark.lab.bench import long_context
from dspark.lab.bench.llama_servers import LLAMA, Peer
from dspark.lab.bench.record import Repetition
from dspark.lab.bench.streamed_completions import Answer
from dspark.random_models import random_gguf
from tests.stand_in_peer import stand_in


@pytest.fixture
def options(tmp_path):
    (model := tmp_path / "model.gguf").touch()
    return long_context.LongContextOptions(
        Peer(LLAMA, str(stand_in(tmp_path))),
        model,
        peer_threads=1,
        short_tokens=20,
        prefill_tokens=200,
        long_tokens=500,
        max_tokens=4,
        repetitions=2,
        prefill_repetitions=2,
        serve_arguments=("--threads", "1"),
    )


def test_fresh_prompts_share_nothing_and_the_long_one_grows_from_the_last(options):
    prompts = long_context._Excerpts(range(1000, 1400), options)
    short, prefill, extension, long = (
        [prompts.requests(case, repetition)[0].tokens for repetition in range(count)]
        for case, count in prompts.plan().items()
    )
    assert [len(tokens) for tokens in (*short, *prefill, *extension, *long)] == [20, 20, 200, 200, 400, 500, 500, 500]
    assert len({tokens[0] for tokens in (*short, *prefill)}) == 4
    assert all(tokens[:499] == extension[-1][: min(499, len(tokens))] for tokens in (prefill[-1], *extension, *long))
    assert long[0][-1] != long[1][-1]


def test_cached_tokens_do_not_count_as_prefill():
    def repetition(cached_tokens, seconds):
        return Repetition(0, seconds, answers=[Answer(seconds, seconds, 800, 1, cached_tokens)])

    measured = {"dspark": [repetition(400, 1), repetition(400, 2)], "llama.cpp": [repetition(0, 8)] * 2}
    compared = long_context._compare_speeds(measured, long_context._prefill_rate)
    assert compared["tok_s"] == {"dspark": 300, "llama.cpp": 100}
    assert compared["ratio_quartiles"] == [2.5, 3, 3.5]


def test_sizes_that_make_no_sense_are_refused(options):
    with pytest.raises(UserError, match="--long 200: give more"):
        replace(options, long_tokens=200)
    with pytest.raises(UserError, match="no such file"):
        replace(options, model=options.model.with_name("other.gguf"))


@pytest.mark.slow
def test_a_run_fills_the_table_and_computes_the_long_prompt_once(options):
    real = random_gguf.named("qwen4-35b-a3b", 4, ngram_rows=1000)
    sizes = {"embedding_length": 512, "embedding_length_per_layer_input": 32, "expert_count": 16}
    small = replace(real, vocab=50_000, metadata=real.metadata | sizes)
    options.model.unlink()
    random_gguf.write(options.model, small, "Q4_K_M", print)
    result = json.loads(json.dumps(long_context.run(options, print)))
    short, prefill, extension, long = (case["cached_tokens"]["dspark"] for case in result["cases"].values())
    assert short == prefill == [0, 0]
    assert min(extension) > 150
    assert min(long) > 450
    assert result["memory"]["dspark"]["private_mib"] < result["memory"]["dspark"]["resident_mib"]
    table = long_context.as_table(result)
    assert "decoding after 500, tokens/s" in table
    assert "a round with 2 MTP drafts" in table
