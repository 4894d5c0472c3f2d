"""`dspark bench long-context`: its prompts, its arithmetic, and a short run against a mock of llama-server."""

import json
import re
from copy import replace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench.record import Repetition
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.random_models import random_gguf
from tests.benchmarks import long_context, long_context_plot
from tests.benchmarks.llama_servers import LLAMA, Peer
from tests.support.stand_in_peer import stand_in

pytestmark = pytest.mark.system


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
    sent = [
        prompts.requests(case, repetition)[0].tokens
        for case, count in prompts.plan().items()
        for repetition in range(count)
    ]
    assert [len(tokens) for tokens in sent] == [20, 20, 200, 200, 200, 200, 400, 400, 400, 500, 500, 500]
    assert len({tokens[0] for tokens in sent[:4]}) == 4
    assert all(tokens[:-1] == sent[-1][: len(tokens) - 1] for tokens in sent[3:])
    assert sent[-2][-1] != sent[-1][-1]


def test_the_plot_shows_each_length_and_can_be_redrawn_from_its_figures(options, tmp_path):
    def repetitions(case, count, slowness):
        cached_tokens = case.prefill - 100
        answer = TimedCompletion(slowness, slowness, case.prefill, 1, cached_tokens)
        return [Repetition(0, slowness, 4000 / case.prefill / slowness, answers=[answer])] * count

    prompts = long_context._Excerpts(range(1000, 1400), options)
    measured = {
        case: {"dspark": repetitions(case, count, 1), "ik_llama.cpp": repetitions(case, count, 4)}
        for case, count in prompts.plan().items()
    }
    rows = long_context._summarize_cases(prompts, measured)
    assert list(rows) == ["decoding after 20", "prefill of 200", "prefill on to 500", "decoding after 500"]
    assert rows["prefill on to 500"]["cached_tokens"]["dspark"] == [300, 400]
    facts = {"model": "m.gguf", "peer": "ik_llama.cpp", "peer_version": "", "version": "1", "serve_arguments": []}
    result = facts | {"cores": 2, "processor": "Z80", "curves": long_context._curves(prompts, measured)}
    (tmp_path / "result.json").write_text(json.dumps(result), "utf-16")
    for source, picture in (("result.json", "one.svg"), ("figures.json", "two.svg")):
        files = [tmp_path / source, "--output", tmp_path / picture, "--figures", tmp_path / "figures.json"]
        CliRunner().invoke(app, ["bench", "plot", *map(str, files)], catch_exceptions=False)
    picture = (tmp_path / "one.svg").read_text("utf-8")
    assert picture == (tmp_path / "two.svg").read_text("utf-8")
    texts = re.findall(r"<!-- (.*?) -->", picture)
    assert {"m.gguf", "ik_llama.cpp", "200", "20", "10.0", "8.0", "50", "5.0", "2.5", "2.0", "25"} <= set(texts)
    (tmp_path / "result.json").write_text(json.dumps(result | {"curves": {"decoding": []}}))
    with pytest.raises(UserError, match=r"result\.json is not what"):
        long_context_plot.figures_in(tmp_path / "result.json")


def test_cached_tokens_do_not_count_as_prefill():
    def repetition(cached_tokens, seconds):
        return Repetition(0, seconds, answers=[TimedCompletion(seconds, seconds, 800, 1, cached_tokens)])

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
    real = random_gguf.published_sizes_of("qwen4-35b-a3b", 4, ngram_rows=1000)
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
    assert list(result["read_gb_s"]) == ["20", "200", "400", "500"]
    assert min(result["read_gb_s"].values()) > 0
    table = long_context.as_table(result)
    assert "reading memory, GB/s" in table
    assert "decoding after 500, tokens/s" in table
    assert "a round with 2 MTP drafts" in table
