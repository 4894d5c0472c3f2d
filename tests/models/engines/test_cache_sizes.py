"""What caches take: for published models beside llama.cpp's own, and in a process beside their footprint.

`pytest -m slow -s tests/models/engines/test_cache_sizes.py` prints the figures.
"""

import multiprocessing
import re
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import psutil
import pytest

from dspark.models.engines import register
from dspark.models.engines.engine import Options
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.models.engines.llama_cpp.target import LlamaCppTarget
from dspark.models.segments import Segment
from dspark.random_models import published_sizes, random_gguf
from dspark.targets.source import open_target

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
    random_gguf.write(file, random_gguf.named(name, None), "Q4_K_M", print, hollow=True)
    hollow = library.Model(file, Setup(), headers_only=True)
    theirs = allocated(
        library.Context(hollow, 1, length, max_tokens=2048, max_outputs=1, window_only=True)
    )  # llama-server -np 1
    for engine in (register.choose(open_target(str(file)), Options(one, n_gpu_layers=0)) for one in ENGINES):
        stated = cache_bytes(engine.footprint(), 1, length)
        print(f"\n{name} on {engine.name}: {stated / MIB:.0f} MiB, {stated / theirs:.3f} of llama.cpp's own")
        assert 0.95 * theirs < stated < 1.05 * theirs
    ours = LlamaCppTarget(hollow, engine.description).new_cache(1, length).context
    assert allocated(ours) == pytest.approx(stated, rel=0.001)


def fill(file, name, slots, length):
    """Return how much a fresh process grows by loading the model and filling every slot, and the stated size."""
    engine, process = register.choose(open_target(file), Options(name, threads=1, n_gpu_layers=0)), psutil.Process()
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
    model, file = published_sizes._gemma4(6, 256, 256, 4, (4, 4)), tmp_path / "model.gguf"
    model = replace(model, vocab=50_000, metadata={**model.metadata, "attention.sliding_window": 256})
    random_gguf.write(file, model, "Q8_0", print)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        taken, stated = child.submit(fill, str(file), name, slots, 1536).result()
    print(f"\n{name}: {taken / MIB:.0f} MiB taken, {taken / stated:.3f} of its footprint")
    assert 0.85 * stated < taken < 1.05 * stated
