"""Times the packed engine's passes beside those of another installation of dspark, in shuffled pairs.

`python -m tests.benchmarks.bench_two_builds OTHER/.venv/bin/python MODEL` runs each build in a process of its own.
Both compute the same tokens, so this resolves smaller differences than `dspark bench spec --against`, where other texts
and draft depths add noise. `DSPARK_MAX_CPU_ISA` limits each build that knows it.
"""

import argparse
import random
import subprocess
import sys
from contextlib import ExitStack

import numpy as np

PASSES = {"decoding": (1, 40), "verification": (4, 80), "prefill": (32, 30)}
"""The tokens of each kind of pass, and the number of its pairs."""
RESAMPLES = 1000
PROGRAM = """
import sys, time
from dspark.models.engines import register
from dspark.models.engines import engine as interface
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.source import open_target

Options = getattr(interface, "ModelEngineOptions", None) or interface.Options  # the other build may be 0.9
engine = register.choose(open_target(sys.argv[1]), Options(engine="packed", quantization=sys.argv[2]))
model = engine.load(256)
cache = model.new_cache(1, 256)
model.forward(cache, [Segment(0, 0, list(range(64)))], logit_rows=[63])
print(engine.kernels, flush=True)
for line in sys.stdin:
    tokens = list(range(int(line)))
    logit_rows = tokens[-4:]
    started_s = time.perf_counter()
    model.forward(cache, [Segment(0, 64, tokens)], logit_rows=logit_rows)
    elapsed_s = time.perf_counter() - started_s
    step_library.park_threads()
    print(elapsed_s, flush=True)
"""


def time_pass_s(process, token_count):
    print(token_count, file=process.stdin, flush=True)
    return float(process.stdout.readline())


def compare_passes(builds, token_count, pair_count):
    """Return this build's speed over the other's in each pair of passes."""
    ratios = []
    for _ in range(pair_count):
        seconds = {name: time_pass_s(builds[name], token_count) for name in random.sample(list(builds), 2)}
        ratios.append(seconds["other"] / seconds["this"])
    return ratios


def summarize(ratios):
    """Return the median of the ratios, and its standard error by the bootstrap."""
    resampled = np.random.default_rng(0).choice(ratios, (RESAMPLES, len(ratios)))
    return np.median(ratios), np.median(resampled, axis=1).std()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other_python")
    parser.add_argument("model")
    parser.add_argument("--quantization", default="none")
    options = parser.parse_args()
    with ExitStack() as stack:
        builds = {}
        for name, python in (("this", sys.executable), ("other", options.other_python)):
            command = [python, "-P", "-c", PROGRAM, options.model, options.quantization]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            builds[name] = stack.enter_context(process)
        for name, process in builds.items():
            print(f"{name} build: {process.stdout.readline().strip()}")
        for kind, (token_count, pair_count) in PASSES.items():
            median, standard_error = summarize(compare_passes(builds, token_count, pair_count))
            print(f"{kind} speed over the other build: {median:.3f} (standard error {standard_error:.3f})")


if __name__ == "__main__":
    main()
