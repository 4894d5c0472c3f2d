"""What caches take: for published models beside llama.cpp's own, and in a process beside their footprint.

`pytest -m slow -s tests/dspark/models/engines/test_cache_sizes.py` prints the figures.
"""

import multiprocessing
import re
from concurrent.futures import ProcessPoolExecutor
from copy import replace
from pathlib import Path

import psutil
import pytest

from dspark.app.serving import model_setup, process_setup, standalone, verifier_setup
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.engines.llama_cpp.target import LlamaCppTarget
from dspark.models.segments import Segment
from dspark.random_models import published_sizes, random_gguf
from dspark.startup.memory_use import GIB, MemoryAmount
from dspark.startup.plan import make_plan
from dspark.startup.settings import DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.source import open_target
from dspark_spark.engine.api import GenerateRequest, SamplingParams

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_llama_cpp")]
ENGINES, MIB = ("packed", "llama.cpp"), 1 << 20


def cache_bytes(footprint, slots, length):
    return slots * (length * footprint.position_bytes + footprint.slot_bytes) + footprint.spare_bytes


def allocated(context):
    found = (re.match(r"llama_kv_cache: size = +([\d.]+) MiB", line) for _, line in context.init_log)
    return MIB * sum(float(one[1]) for one in found if one)


@pytest.mark.parametrize("name", ["gemma-4-31b", "gpt-oss-20b"])
def test_one_request_of_32k_takes_no_more_than_in_llama_cpp(tmp_path, name):
    file, length = tmp_path / "model.gguf", 1 << 15
    random_gguf.write(file, random_gguf.published_sizes_of(name, None), "Q4_K_M", print, hollow=True)
    hollow = library.LlamaWeights(file, LlamaLoadSettings(), headers_only=True)
    theirs = allocated(
        library.LlamaContext(hollow, 1, length, max_tokens=2048, max_outputs=1, window_only=True)
    )  # llama-server -np 1
    for engine in (register.choose(open_target(str(file)), ModelEngineOptions(one, n_gpu_layers=0)) for one in ENGINES):
        stated = cache_bytes(engine.footprint(), 1, length)
        print(f"\n{name} on {engine.name}: {stated / MIB:.0f} MiB, {stated / theirs:.3f} of llama.cpp's own")
        assert 0.95 * theirs < stated < 1.05 * theirs
    ours = LlamaCppTarget(hollow, engine.description).new_cache(1, length).context
    assert allocated(ours) == pytest.approx(stated, rel=0.001)


def write_small_gemma(folder, layers, window):
    """Write a model whose KV cache is much larger than its weights."""
    model = published_sizes._gemma4(layers, 256, 256, 4, (4, 4))
    model = replace(model, vocab=50_000, metadata={**model.metadata, "attention.sliding_window": window})
    random_gguf.write(folder / "model.gguf", model, "Q8_0", print)
    return str(folder / "model.gguf")


def in_fresh_process(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        return child.submit(function, *arguments).result()


def fill(file, name, slots, length):
    """Return how much a fresh process grows by loading the model and filling every slot, and the stated size."""
    engine, process = (
        register.choose(open_target(file), ModelEngineOptions(name, threads=1, n_gpu_layers=0)),
        psutil.Process(),
    )
    footprint, before = engine.footprint(), process.memory_info().rss
    model = engine.load(length)
    cache, shared = model.new_cache(slots, length), length - model.description.rollback

    def run(slot, begin, end):
        for start in range(begin, end, 256):
            model.forward(cache, [Segment(slot, start, range(start, min(start + 256, end)))], logit_rows=[0])

    run(0, 0, shared)
    rows, state = model.save_kv(cache, 0, shared), model.save_state(cache, 0, shared)
    for slot in range(slots):
        model.restore_kv(cache, rows, slot, shared)
        model.restore_state(cache, state, slot)
        run(slot, shared, length)
    del rows, state
    return process.memory_info().rss - before, footprint.weight_bytes + cache_bytes(footprint, slots, length)


@pytest.mark.parametrize(("name", "slots"), [("packed", 24), ("llama.cpp", 100)])
def test_a_full_cache_takes_what_its_footprint_says(tmp_path, name, slots):
    """Many slots make the fixed costs negligible, which tests the sizes of a token and of a slot."""
    taken, stated = in_fresh_process(fill, write_small_gemma(tmp_path, layers=6, window=256), name, slots, 1536)
    print(f"\n{name}: {taken / MIB:.0f} MiB taken, {taken / stated:.3f} of its footprint")
    assert 0.85 * stated < taken < 1.05 * stated


def serve_on_one_slot(file, engine_name):
    """Return how much a fresh process grows at its peak by serving unrelated prompts, and how much the plan says."""
    options = ModelOptions(
        file, engine=engine_name, threads=1, n_gpu_layers=0, slots=1, max_context=1280, prefix_cache_gib=0.125
    )
    process_setup.prepare(options)
    pair = standalone.open_pair(options, '{"num_speculative_tokens": 0}')
    plan = make_plan(pair.engine.footprint(), MemoryAmount(64 * GIB), options)
    settings = verifier_setup.spark_settings(
        model_setup.fit(options, pair), VerifierOptions(decoding=DecodingOptions())
    )
    before = psutil.Process().memory_info().rss
    runner = verifier_setup.load_spark(pair, settings).engine
    deltas = []
    for number in range(3):
        prompt = tuple(range(1000 + number, 1000 + number + options.max_context - 2))
        runner.submit(
            GenerateRequest(str(number), prompt, SamplingParams(max_tokens=2, ignore_eos=True)), deltas.append
        )
        while runner.step():
            pass
        assert deltas[-1].finish_reason == "length"
    peak_kib = int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1])
    return 1024 * peak_kib - before, plan.peak_usage.host_bytes + plan.prefix_cache_gib * GIB


@pytest.mark.parametrize("engine_name", ENGINES)
def test_a_server_with_one_slot_takes_what_its_plan_says(tmp_path, engine_name):
    """With one slot, nothing dilutes the fixed costs: spare cells, saved states, compute buffers and the tokenizer."""
    file = write_small_gemma(tmp_path, layers=12, window=512)
    taken, planned = in_fresh_process(serve_on_one_slot, file, engine_name)
    print(f"\n{engine_name}: {taken / MIB:.0f} MiB taken at the peak, {planned / MIB:.0f} MiB planned")
    # The plan leaves buffers and tokenizer to its margin. Here they take 30 to 40 MiB, and a saved state takes 20.
    assert planned < taken < planned + 48 * MIB
