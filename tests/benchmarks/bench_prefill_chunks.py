"""Measures the prefill speed of one prompt of real text in chunks of several sizes, in shuffled order.

    python -m tests.benchmarks.bench_prefill_chunks TARGET

Every layer does its whole work, so a few layers from `dspark bench random-model --layers` can stand for a large model.
"""

import argparse
import ctypes
import random
import time
from statistics import median

from dspark.bench.report import three_quartiles
from dspark.models.segments import Segment
from tests.benchmarks import packed_probes
from tests.benchmarks.timed_passes import PassTimer, Setup, tokens_from


def time_prompt(model, cache, prompt, chunk_tokens):
    """Return the seconds that the prompt takes, and the bytes of experts that its chunks read."""
    expert_bytes = ctypes.c_int64()
    packed_probes.count_expert_bytes(model, expert_bytes)
    last_layer = model.config.layers - 1  # without a tap, it would skip its FFN
    started_s = time.perf_counter()
    for start in range(0, len(prompt), chunk_tokens):
        chunk = prompt[start : start + chunk_tokens]
        segment = Segment(0, start, chunk, rollback_floor=start + len(chunk))
        model.forward(cache, [segment], tap_layers=[last_layer], logit_rows=())
    return time.perf_counter() - started_s, expert_bytes.value


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target")
    parser.add_argument("--chunks", type=int, nargs="+", default=[256, 512, 1024], help="the largest is the prompt")
    parser.add_argument("--quantization", default="none")
    parser.add_argument("--repetitions", type=int, default=7)
    options = parser.parse_args()

    timer = PassTimer.load(Setup(options.target, "auto", options.quantization, "auto", None, max(options.chunks)))
    prompt = tokens_from(timer.text, 0, max(options.chunks))
    cache = timer.model.new_cache(1, len(prompt))
    time_prompt(timer.model, cache, prompt, len(prompt))  # the first pass maps its scratch memory
    shuffler = random.Random(0)
    times_s = {chunk: [] for chunk in options.chunks}
    expert_bytes = {}
    for _ in range(options.repetitions):
        for chunk in shuffler.sample(options.chunks, len(options.chunks)):
            seconds, expert_bytes[chunk] = time_prompt(timer.model, cache, prompt, chunk)
            times_s[chunk].append(seconds)

    first_chunk = options.chunks[0]
    for chunk, seconds in times_s.items():
        quartiles = three_quartiles([first / this for first, this in zip(times_s[first_chunk], seconds, strict=True)])
        print(
            f"chunks of {chunk}: {len(prompt) / median(seconds):.0f} tokens/s, "
            f"{expert_bytes[chunk] / 1e9:.2f} GB of experts read; speed over {first_chunk}, quartiles: {quartiles}"
        )


if __name__ == "__main__":
    main()
