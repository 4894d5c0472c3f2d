"""Every benchmark script runs at a tiny size, and prints its figures. No test here judges a speed."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
from copy import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity
from dspark.drafters import draft_model
from dspark.random_models import random_gguf
from dspark.random_models.published_sizes import MODELS
from dspark.targets.source import open_target
from dspark.training.request_file import read_request_file
from tests.benchmarks import bench_engines, embedding_work, wire
from tests.dspark.app.router.routers import private_network
from tests.e2e.embeddings.models import write_bert
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

NUMBER = r"[-+]?\d[\d,]*(?:\.\d+)?"
PROMPTS = {"English": ("Why is the sea salty?", "Name a river.")}


@pytest.fixture
def run_here(monkeypatch, capsys):
    """Return a function that runs a script in this process, with some of its constants replaced, for its output."""

    def run(name, *arguments, **constants):
        script = importlib.import_module(f"tests.benchmarks.bench_{name}")
        for constant, value in constants.items():
            monkeypatch.setattr(script, constant, value)
        monkeypatch.setattr(sys, "argv", [script.__file__, *map(str, arguments)])
        with patch.dict(os.environ):
            script.main()
        return capsys.readouterr().out

    return run


def run_program(name, *arguments):
    """Run a script as its docstring says, and return its output."""
    command = [sys.executable, "-m", f"tests.benchmarks.bench_{name}", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def read_figures(output, pattern):
    """Return the numbers that stand in the place of each `#` of a regular expression."""
    found = re.search(pattern.replace("#", f"({NUMBER})"), output, re.MULTILINE)
    assert found, output
    return [float(number.replace(",", "")) for number in found.groups()]


def write_target(folder, **sizes):
    from dspark.random_models import tiny_pair  # it imports torch

    return tiny_pair.write_target(folder, scale=0.04, **sizes)


def test_every_script_has_a_smoke_test():
    scripts = {file.stem.removeprefix("bench_") for file in Path(__file__).parent.glob("bench_*.py")}
    tested = re.findall(r'run_(?:here|program)\(\s*"(\w+)"', Path(__file__).read_text("utf-8"))
    assert scripts - {"embeddings_peer"} == set(tested)  # that script runs in the peers' own environment


def test_draft_model_pass(run_here, packed_pair):
    target = packed_pair.target
    sizes = json.loads((target / "config.json").read_text())
    output = run_here("draft_model", "pass", "--threads=1", QWEN3_0_6B=sizes, TOKENIZER_MODEL=str(target))
    assert read_figures(output, "^plain .* ratio to plain: # # #") == [1, 1, 1]
    assert min(read_figures(output, "^5 bits .* ratio to plain: # # #")) > 0


def test_draft_model_replay(run_here, packed_pair, tmp_path):
    options = ["--target", packed_pair.target, "--answers", tmp_path / "answers.json", "--threads=1"]
    constants = {"DRAFT_MODEL": packed_pair.target, "PROMPTS": PROMPTS, "ANSWER_TOKENS": 12}
    output = run_here("draft_model", "replay", *options, **constants)
    tokens, acceptance_length = read_figures(output, "^English +8 bits +# +#")
    assert tokens == 2 * 11
    assert acceptance_length > 1, "the target drafts for itself"


def test_draft_model_coverage(run_here, packed_pair, tmp_path):
    options = ["--target", packed_pair.target, "--answers", tmp_path / "answers.json", "--threads=1"]
    output = run_here("draft_model", "coverage", *options, COVERAGE_PROMPTS=PROMPTS, COVERAGE_ANSWER_TOKENS=12)
    tokens, missing_percent, mean_ids = read_figures(output, "^English +draft model +# +#% +#")
    assert tokens > 0
    assert missing_percent == 0, "a tiny vocabulary fits the shortlist"
    assert mean_ids > 0


def test_graph_replays(run_here):
    output = run_here("graph_replays", ANSWER_TOKENS=8)
    replay_percent, passes, tokens_per_pass = read_figures(output, "planner measures: #% of # passes replay, # tokens")
    assert 0 <= replay_percent < 100
    assert passes * tokens_per_pass == pytest.approx(4 * 8, abs=0.5)


def test_guesses(run_here, packed_pair, tmp_path, monkeypatch):
    table = draft_model.token_table.of_draft_model(open_target(str(packed_pair.target)))
    monkeypatch.setattr(draft_model, "PHRASES_TOKENIZER_HASH", table.digest)
    monkeypatch.setattr(draft_model, "_read_corpus", lambda size: np.arange(size, dtype=np.int32))
    options = ["--target", packed_pair.target, "--answers", tmp_path / "answers.json", "--threads=1"]
    output = run_here("guesses", *options, DRAFT_MODEL=packed_pair.target, PROMPTS=PROMPTS, ANSWER_TOKENS=12)
    rounds_length_and_drafts = read_figures(output, "^English +lookup +# +# +#")
    assert read_figures(output, "^English +n-grams +# +# +#") == rounds_length_and_drafts
    assert min(rounds_length_and_drafts) > 0


def test_isolation(run_here):
    output = run_here("isolation", BURSTS=(10,), WINDOW_S=0.2, HISTORY_MESSAGES=10, MAX_BODIES_PER_ROUTE=1)
    assert "Of 10 streams at once, 10 finish" in output
    assert read_figures(output, "event loop by # bodies: # s")[0] > 0
    assert read_figures(output, "rendering keeps # %")[0] > 0


@pytest.mark.skipif(
    not (shutil.which("qemu-x86_64") and shutil.which("x86_64-linux-gnu-gcc")), reason="needs qemu-user and GCC"
)
def test_kernel_model(run_here):
    """QEMU has neither AVX-512 nor VNNI, so this traces instructions that the processor lacks."""
    output = run_here("kernel_model", "vnni", "--kernels=Q8_0", "--rows=1,5", "--cores=zen4")
    (one_row,) = read_figures(output, "^Q8_0 +1 +#")
    (five_rows,) = read_figures(output, "^Q8_0 +5 +#")
    assert one_row > five_rows > 256 / 64, "one instruction multiplies 64 bytes"


def test_kv_cache_quality(run_here, tmp_path):
    model = write_target(tmp_path, head_dim=64, num_hidden_layers=2)
    output = run_here("kv_cache_quality", "--variants=channels-times-32", "--tokens=65", MODEL=str(model), LAYERS=2)
    assert "over 64 tokens" in output
    _, untransformed_divergence, _, divergence = read_figures(output, "^channels-times-32 +#% +# +#% +#")
    assert 0 <= divergence < untransformed_divergence


def test_long_chat(run_here, packed_pair):
    options = ["--speculative-config", packed_pair.speculative(draft_reach=128), "--prompts=2", "--history-tokens=200"]
    output = run_here("long_chat", packed_pair.target, *options, ANSWER_TOKENS=16)
    accepted_per_step, ratio = read_figures(output, "^short chat +# accepted drafts a step, ratio #")
    assert accepted_per_step > 0
    assert ratio == 1
    assert read_figures(output, "^long chat, only the last turn +# accepted")


def test_embeddings(run_here, tmp_path, monkeypatch):
    model = write_bert(tmp_path / "bert.gguf")
    monkeypatch.setattr(embedding_work, "pick_texts", lambda chooser, text_count, word_counts: ["a b"] * text_count)
    output = run_here("embeddings", "speed", model, "--threads=1", "--rounds=1", "--scale=0")
    assert read_figures(output, "^requests of about # tokens, 8 at a time")[0] > 0


def test_matmul_peak(run_here):
    output = run_here("matmul_peak", "Q8_0", OUTPUTS=256, INPUTS=256, REPETITIONS=3)
    assert read_figures(output, "^Q8_0 +#%")[0] > 0


@pytest.mark.slow
def test_page(run_here):
    with private_network():
        output = run_here("page", "--turns=20", STREAMED_TOKENS=20)
    assert read_figures(output, "^20 turns of .* shown after # ms")[0] > 0


def test_pipeline(packed_pair):
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("the stages take a core each")
    options = ["--servers", "alone", "stages", "--rows", "chat", "prefill", "--chats=1", "--chat-tokens=4"]
    options += ["--prompt-tokens=64", "--repetitions=1", "--", "--num-speculative-tokens=0"]
    with private_network():
        output = run_program("pipeline", "real", packed_pair.target, *options)
    for row in ("chat", "prefill"):
        assert read_figures(output, rf"^{row} .* stages +# \(.* busy .* busy ")


def test_pipeline_refuses_too_many_streams_before_it_starts_a_server(run_here):
    with private_network(), pytest.raises(SystemExit, match=r"needs 161 of \d+ questions"):
        run_here("pipeline", "real", "no-such-target", "--rows", "16-streams", "--repetitions=10")


def test_plugin_prefill(run_here):
    figures = json.loads(run_here("plugin_prefill", "--tokens=200", CHUNK=64, WIDTH=64))
    assert "growth_mib" in figures
    assert figures["chunk_alone.blocking_wall_ms"] > 0
    assert figures["chunk_beside_a_round.blocking_wall_ms"] > 0


def test_prefill_chunks(packed_pair):
    output = run_program("prefill_chunks", packed_pair.target, "--chunks", 16, 32, "--repetitions=2")
    for chunk_tokens in (16, 32):
        assert min(read_figures(output, f"^chunks of {chunk_tokens}: # tokens/s")) > 0


def test_router(run_here, packed_pair):
    with private_network():
        output = run_here("router", "capacity", "--target", packed_pair.target, "--mock-streams=2", MOCK_S=1)
    assert read_figures(output, r"2 streams of 20 tokens/s through one router \| #% of a core; the last ended # s late")


@pytest.mark.slow
def test_routing(run_here):
    output = run_here("routing", "ttft", "--rounds=1", "--seconds=1", "--before", sys.executable)
    assert min(read_figures(output, "^percentile 95 of TTFT: # s over # s is #")) > 0


def test_rope_limits(packed_pair):
    output = run_program("rope_limits", packed_pair.target, 0.001)
    assert min(read_figures(output, "^0.001 times the base: .*KL divergence # nats over # tokens")) > 0


def test_simulated_servers(run_here):
    output = run_here("simulated_servers", "equal-servers", SERVERS=3)
    tokens_per_step, spread, _ = read_figures(output, "^equal-servers +# +# +#")
    assert tokens_per_step > 1
    assert spread >= 1


def test_speedup_estimate(run_here, packed_pair):
    options = ["--target", packed_pair.target, "--drafter", packed_pair.drafter, "--seconds=0", "--", "--threads=1"]
    output = run_here("speedup_estimate", *options, WORKLOADS={"1 chat": (1, 0)}, ANSWER_TOKENS=16, CONTEXT_TOKENS=256)
    for drafter in ("good", "useless"):
        assert min(read_figures(output, f"^1 chat, {drafter} drafter: shown #, measured #")) > 0


def test_speedup_follows_link(run_here, packed_pair):
    options = ["--target", packed_pair.target, "--drafter", packed_pair.drafter, "--seconds=0.2"]
    output = run_here("speedup_follows_link", *options, ADDED_ROUND_TRIPS_MS=(0,), CAPACITY=ComparedCapacity(1, 256))
    assert read_figures(output, "^0 ms added: measured #x")[0] > 0


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_waiting_memory(run_here, packed_pair):
    model, request = str(packed_pair.target), ("/v1/completions", {"prompt": "a", "max_tokens": 1})
    tiny = {"LANGUAGE_MODEL": model, "KINDS": {"texts": (model, *request)}, "SMALL_REQUESTS": {model: request}}
    output = run_here("waiting_memory", REQUESTS=4, **tiny)
    assert read_figures(output, "^texts: # MiB at the peak, .* a small request is answered")[0] >= 0


def test_switching(run_here):
    output = run_here("switching", "repositories", "--rounds=1", REPOSITORY_COUNTS=[3])
    assert read_figures(output, r"^3 \| # \| # \| #$")


@pytest.fixture
def narrow_ternary_model(monkeypatch):
    """Shrink the model to the width of one block of its Hadamard rotation."""
    model = random_gguf.published_sizes_of("qwen3.8-27b", 4)
    sizes = {"embedding_length": 1024, "feed_forward_length": 1024, "attention.head_count": 4}
    sizes |= {"attention.head_count_kv": 1, "ssm.inner_size": 1024, "ssm.time_step_rank": 8, "ssm.group_count": 4}
    narrow = replace(model, vocab=512, metadata=model.metadata | sizes)
    monkeypatch.setattr(random_gguf, "published_sizes_of", lambda name, layers: narrow)


@pytest.fixture
def short_comparison(monkeypatch):
    monkeypatch.setattr(bench_engines, "PREFILL_TOKENS", 8)
    monkeypatch.setattr(bench_engines, "DECODING_REPETITIONS", 1)


@pytest.mark.usefixtures("short_comparison", "with_llama_cpp")
def test_engines(run_here, monkeypatch, tmp_path):
    model = MODELS["muse-glimmer-30b"]
    sizes = {"block_count": 4, "embedding_length": 256, "feed_forward_length": 256, "attention.head_count": 4}
    monkeypatch.setitem(MODELS, "narrow", replace(model, vocab=512, metadata=model.metadata | sizes))
    output = run_here("engines", "narrow", tmp_path / "narrow.gguf", "--repetitions=1")
    assert min(read_figures(output, "^correlation of the engines' logits: #")) > 0.99
    assert read_figures(output, "^prefill speed over llama.cpp: #")


def test_training_log(run_here, tmp_path):
    run_here("training", "log", tmp_path / "log.jsonl", "--requests=30")
    file = read_request_file(tmp_path / "log.jsonl", "--prompts")
    assert len(file.held_out) + len(file.others) == 30


def test_training_random_layers(packed_pair, tmp_path):
    sizes = ["--tokens=1000", "--blocks=320", "--max-answer=24", "--draft-vocab=96", "--no-phrases", "--threads=1"]
    run_program("training", "random-layers", "--target", packed_pair.target, "--output", tmp_path, *sizes)
    assert "random layers" in (tmp_path / "checkpoint" / "README.md").read_text()


def test_training_chat(run_here, packed_pair):
    options = ["--prompts=2", "--max-tokens=24", "--", "--threads=1", "--fixed-depth", "--draft-deadline-ms=60000"]
    output = run_here("training", "chat", packed_pair.target, packed_pair.drafter, *options)
    with_drafts, ratio = read_figures(output, ": acceptance length #, over the first #")
    assert with_drafts > ratio == 1
    assert read_figures(output, "^no drafts: acceptance length #") == [1]


def test_training_held_out(run_here, packed_pair, tmp_path):
    request = {"model": "m", "temperature": 0, "max_tokens": 24}
    lines = [json.dumps({**request, "messages": [{"role": "user", "content": f"Say {n}."}]}) for n in range(20)]
    (tmp_path / "log.jsonl").write_text("\n".join(lines))
    output = run_here("training", "held-out", tmp_path / "log.jsonl", packed_pair.target, packed_pair.drafter)
    request_count, acceptance_length = read_figures(output, ": # requests, acceptance length #")
    assert request_count == 2
    assert acceptance_length > 1


def test_ucx_proxy(run_here):
    output = run_here("ucx_proxy", "--rounds=4", CASES=wire.CASES[:1], WARM_UP_ROUNDS=1)
    direct_ms, _ = read_figures(output, r"\| 1 \| # \| # \(")
    assert direct_ms > 0


def test_grammars(run_here, tmp_path):
    write_target(tmp_path, max_position_embeddings=8192)
    constants = {"STREAM_COUNTS": (2,), "TOOL_COUNTS": (2,), "ANSWER_TOKENS": 8, "WORDS": ("e", "t")}
    options = [f"--target={tmp_path}", "--speculative-config", NO_DRAFTS, "--seconds=0", "--threads=1"]
    output = run_here("grammars", Path(sys.executable).with_name("dspark"), *options, **constants)
    for name in ("structured output", "tool calls"):
        assert min(read_figures(output, f"^{name}, 2 at once: this # and other # tokens/s, ratio #")) > 0
    assert min(read_figures(output, "^TTFT with 2 tools: this # and other # ms")) > 0
    assert min(read_figures(output, "^beside a slow grammar, this: # tokens/s")) > 0


def test_two_builds(run_here, packed_pair):
    passes = {"verification": (4, 2), "prefill": (16, 2)}
    output = run_here("two_builds", sys.executable, packed_pair.target, PASSES=passes)
    for kind in passes:
        assert min(read_figures(output, f"^{kind} speed over the other build: #")) > 0
