"""Measures the peak memory of `LLM.chat` for a batch of images: `python tests/benchmarks/bench_batch_memory.py 640`.

Each image is a different PNG of 1 MB, and each gets an answer. The model and its image encoder are tiny, so that the
images dominate. It needs llama.cpp. The interpreter that runs this file decides which release is measured.
"""

import argparse
import random
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
from PIL import Image

from dspark import LLM, SamplingParams
from dspark.random_models.tiny_vision import write_idefics_target, write_mmproj

SIDE_PIXELS = 577
SAMPLE_INTERVAL_S = 0.02
MIB = 1 << 20


def write_images(folder, count):
    paths = [folder / f"{number}.png" for number in range(count)]
    for seed, path in enumerate(paths):
        noise = random.Random(seed).randbytes(3 * SIDE_PIXELS**2)
        Image.frombytes("RGB", (SIDE_PIXELS, SIDE_PIXELS), noise).save(path, compress_level=0)
    return paths


def resident_mib():
    """Return the resident memory of this process, and that of the engine with its image processes."""
    caller = psutil.Process()
    engine_bytes = 0
    for child in caller.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            engine_bytes += child.memory_info().rss
    return caller.memory_info().rss // MIB, engine_bytes // MIB


def measure(folder, count, as_pil):
    model = write_idefics_target(folder / "model.gguf")
    mmproj = write_mmproj(folder / "mmproj.gguf")
    images = [Image.open(path) if as_pil else path for path in write_images(folder, count)]
    conversations = [[{"role": "user", "content": [{"type": "image", "image": image}]}] for image in images]
    with (
        LLM(model, mmproj=mmproj, threads=1, num_speculative_tokens=0, quiet=True) as llm,
        ThreadPoolExecutor() as pool,
    ):
        samples = [resident_mib()]
        batch = pool.submit(llm.chat, conversations, SamplingParams(max_tokens=1), use_tqdm=False)
        while not batch.done():
            time.sleep(SAMPLE_INTERVAL_S)
            samples.append(resident_mib())
    caller_mib, engine_mib = map(max, zip(*samples, strict=True))
    print(f"{len(batch.result())} answers; peak resident memory: caller {caller_mib} MiB, engine {engine_mib} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, help="the number of images")
    parser.add_argument("--pil", action="store_true", help="give opened PIL images instead of paths")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        measure(Path(scratch), arguments.count, arguments.pil)


if __name__ == "__main__":
    main()
